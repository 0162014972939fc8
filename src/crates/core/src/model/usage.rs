//! What the traffic with a peer has used of the network (operations.md §4).

use super::PeerId;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::{AddAssign, Sub},
};

const UDP_HEADER_BYTES: u64 = 8;

/// Counts of the traffic with one peer. The bytes are those of whole IP packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// The packets whose loss this host would have noticed.
    pub packets_observed: u64,
    pub packets_lost: u64,
}

pub type UsageByPeer = BTreeMap<PeerId, Usage>;

impl Usage {
    pub fn count_sent(&mut self, to: SocketAddr, datagram_bytes: usize) {
        self.bytes_sent += packet_bytes(to, datagram_bytes);
    }

    pub fn count_received(&mut self, from: SocketAddr, datagram_bytes: usize) {
        self.bytes_received += packet_bytes(from, datagram_bytes);
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, more: Self) {
        self.bytes_sent += more.bytes_sent;
        self.bytes_received += more.bytes_received;
        self.packets_observed += more.packets_observed;
        self.packets_lost += more.packets_lost;
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            bytes_sent: self.bytes_sent - earlier.bytes_sent,
            bytes_received: self.bytes_received - earlier.bytes_received,
            packets_observed: self.packets_observed - earlier.packets_observed,
            packets_lost: self.packets_lost - earlier.packets_lost,
        }
    }
}

pub fn ip_header_bytes(remote: IpAddr) -> u64 {
    if remote.to_canonical().is_ipv4() { 20 } else { 40 }
}

/// Returns the size of a UDP datagram with its IP and UDP headers. A datagram for a loopback address counts as 0, because its
/// bytes are counted by the connection that carries it off the host.
fn packet_bytes(remote: SocketAddr, datagram_bytes: usize) -> u64 {
    if remote.ip().to_canonical().is_loopback() {
        return 0;
    }
    ip_header_bytes(remote.ip()) + UDP_HEADER_BYTES + datagram_bytes as u64
}

/// Turns a transport's running totals of packets and losses into increments. A transport lowers its total of losses when
/// a packet turns out to be only late. An increment cannot be taken back, so the next loss is left out instead.
#[derive(Debug, Clone, Copy, Default)]
pub struct LossTotals {
    observed: u64,
    lost: u64,
}

impl LossTotals {
    pub fn advance(&mut self, observed: u64, lost: u64) -> Usage {
        let before = *self;
        *self = Self { observed: observed.max(before.observed), lost: lost.max(before.lost) };
        Usage {
            packets_observed: self.observed - before.observed,
            packets_lost: self.lost - before.lost,
            ..Usage::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_counts_with_its_headers_unless_it_stays_on_the_host() {
        for (to, bytes) in [
            ("192.0.2.1:9", 128),
            ("[::ffff:192.0.2.1]:9", 128),
            ("[2001:db8::1]:9", 148),
            ("127.0.0.1:9", 0),
            ("[::ffff:127.0.0.1]:9", 0),
        ] {
            let mut usage = Usage::default();
            usage.count_sent(to.parse().unwrap(), 100);
            assert_eq!(usage.bytes_sent, bytes, "{to}");
        }
    }

    #[test]
    fn a_loss_that_was_taken_back_is_not_counted_twice() {
        let mut totals = LossTotals::default();
        let steps = [(10, 2), (20, 0), (30, 2), (40, 3)].map(|(observed, lost)| totals.advance(observed, lost));
        assert_eq!(steps.map(|step| (step.packets_observed, step.packets_lost)), [(10, 2), (10, 0), (10, 0), (10, 1)]);
    }
}
