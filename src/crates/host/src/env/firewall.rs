//! Lets the agent send the probe with which the proxy asks a target peer's firewall, without opening a connection.

use super::{BoxFuture, UsageMeter};
use arctic_core::model::lock;
use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
};

pub trait DeliveryProber: Send + Sync {
    /// Sends the SYN of a test connection through the firewall until that accepts or rejects it. The firewall sees an alias if
    /// there is no `client`.
    fn send_probe(&self, client: Option<IpAddr>, dest: SocketAddr) -> BoxFuture<'_, ()>;
}

pub fn offer_delivery_prober(meter: &UsageMeter, prober: Weak<dyn DeliveryProber>) {
    *lock(&meter.delivery_prober) = Some(prober);
}

pub fn delivery_prober(meter: &UsageMeter) -> Option<Arc<dyn DeliveryProber>> {
    lock(&meter.delivery_prober).as_ref()?.upgrade()
}
