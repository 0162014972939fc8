//! Lets the agent read what the data plane's TCP flows wait for.
//!
//! The data plane offers its [`WaitObserver`] through the [`UsageMeter`] that it shares with the agent, because the
//! other interfaces between them are released and cannot grow.

use super::{FlowEnds, Handshakes, UsageMeter};
use arctic_core::model::{PeerId, ServiceId, lock};
use arctic_waits::{Record, WaitTimes};
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

/// What this agent has observed of one TCP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedFlow {
    /// The same number as in [`super::Flow`].
    pub number: u64,
    pub ends: FlowEnds,
    /// The peer at the other end of the flow.
    pub peer: PeerId,
    /// The time since the flow was opened. It tells apart flows that have used the same ports.
    pub age: Duration,
    pub is_open: bool,
    pub record: Record,
}

pub trait WaitObserver: Send + Sync {
    /// Returns the open and ended TCP flows whose client and destination are wanted.
    fn observed_flows(&self, is_wanted: &dyn Fn(&FlowEnds) -> bool) -> Vec<ObservedFlow>;
    /// Returns the sum over all TCP flows of each service since the data plane started.
    fn waits_by_service(&self) -> BTreeMap<ServiceId, WaitTimes>;
    /// Returns the record of the TCP handshakes for which the proxy has waited.
    fn handshakes(&self) -> Arc<Handshakes>;
}

pub fn offer_wait_observer(meter: &UsageMeter, observer: Weak<dyn WaitObserver>) {
    *lock(&meter.wait_observer) = Some(observer);
}

/// Returns the observer of the running data plane, if there is one.
pub fn wait_observer(meter: &UsageMeter) -> Option<Arc<dyn WaitObserver>> {
    lock(&meter.wait_observer).as_ref()?.upgrade()
}
