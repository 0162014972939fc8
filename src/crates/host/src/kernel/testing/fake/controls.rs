//! Lets tests inspect the fake kernel's routing lock and conntrack table, and slow it down.

use super::FakeKernel;
use crate::kernel::{RoutingLock, TrackedFlow, UplinkFacts};
use arctic_core::wire::ip::TCP;
use std::{net::IpAddr, time::Duration};

impl FakeKernel {
    pub fn routing_lock(&self) -> RoutingLock {
        self.state().routing_lock.clone()
    }

    pub fn set_uplinks(&self, uplinks: Vec<UplinkFacts>) {
        self.state().uplinks = uplinks;
    }

    /// Tracks a client's TCP connection from `port` that has taken plain routing.
    pub fn open_plain_connection(&self, port: u16, dest: IpAddr) {
        let source = [192, 0, 2, 1].into();
        self.state().flows.push(TrackedFlow {
            protocol: TCP,
            source,
            dest,
            ports: Some((port, 443)),
            is_masqueraded: false,
            mark: 0,
            is_proxied: false,
        });
    }

    /// Returns the source ports of the connections that are still on plain routing.
    pub fn plain_connections(&self) -> Vec<u16> {
        self.state().flows.iter().filter(|flow| flow.mark == 0).filter_map(|flow| Some(flow.ports?.0)).collect()
    }

    pub fn set_flows_unreadable(&self, are_unreadable: bool) {
        self.state().are_flows_unreadable = are_unreadable;
    }

    /// Simulates a host on which other programs' state takes `delay` to read.
    pub fn delay_reads(&self, delay: Duration) {
        self.state().read_delay = delay;
    }
}
