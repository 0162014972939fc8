//! Lets a measurement keep a session on its UDP ports.
//!
//! The data plane offers its [`PortHolder`] through the [`UsageMeter`], because the released traits cannot grow.

use super::UsageMeter;
use arctic_core::model::{PeerId, lock};
use std::sync::{Arc, Weak};

pub trait PortHolder: Send + Sync {
    /// Keeps the session with a peer from trying other ports for the next two seconds.
    fn hold_ports(&self, peer: PeerId);
}

pub fn offer_port_holder(meter: &UsageMeter, holder: Weak<dyn PortHolder>) {
    *lock(&meter.port_holder) = Some(holder);
}

/// Returns the holder of the running data plane, if there is one.
pub fn port_holder(meter: &UsageMeter) -> Option<Arc<dyn PortHolder>> {
    lock(&meter.port_holder).as_ref()?.upgrade()
}
