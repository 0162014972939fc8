//! Sends a firewall probe for the check of a new route.

use crate::firewall::{Firewall, probe::Probe};
use arctic_host::env::{BoxFuture, DeliveryProber};
use std::net::{IpAddr, SocketAddr};

impl DeliveryProber for Firewall {
    fn send_probe(&self, client: Option<IpAddr>, dest: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.judge(Probe::syn(client, 0, dest, false)).await;
        })
    }
}
