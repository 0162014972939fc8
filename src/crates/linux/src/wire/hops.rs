//! What the packets have shown about the ways between this host's addresses and those of its peers.

use arctic_core::wire::ip::checksum;
use arctic_host::kernel::Mac;
use std::{collections::BTreeMap, net::IpAddr};

/// The most pairs of addresses that are remembered. Each is learned again from its next packet.
const PAIRS_MAX: usize = 1 << 16;
const V4_HOP_LIMIT: usize = 8;
const V6_HOP_LIMIT: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pair {
    pub remote: IpAddr,
    pub local: IpAddr,
}

/// Where the kernel sends a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NextHop {
    pub uplink: u32,
    /// It is `None` on an interface without Ethernet.
    pub mac: Option<Mac>,
}

#[derive(Default)]
pub(super) struct Hops {
    leaving: BTreeMap<Pair, NextHop>,
    /// The uplink by which the last probe has come.
    arriving: BTreeMap<Pair, u32>,
    /// The number of routers between this host and each address.
    pub routers: BTreeMap<IpAddr, u8>,
}

fn note<T>(known: &mut BTreeMap<Pair, T>, pair: Pair, value: T) {
    if known.len() >= PAIRS_MAX {
        known.clear();
    }
    known.insert(pair, value);
}

impl Hops {
    pub(super) fn note_leaving(&mut self, pair: Pair, hop: NextHop) {
        note(&mut self.leaving, pair, hop);
    }

    pub(super) fn note_probe(&mut self, pair: Pair, uplink: u32) {
        note(&mut self.arriving, pair, uplink);
    }

    /// Returns the next hop of a pair, or else that of another of this host's addresses towards the same remote one.
    pub(super) fn next_hop(&self, pair: Pair) -> Option<NextHop> {
        let first = Pair { remote: pair.remote, local: IpAddr::from([0; 4]) };
        let of_other = || self.leaving.range(first..).next().filter(|(other, _)| other.remote == pair.remote);
        self.leaving.get(&pair).or_else(|| Some(of_other()?.1)).copied()
    }

    /// Returns the uplink on which a pair's packets must arrive. Without a probe, they are replies, and return the way they went.
    pub(super) fn arrival(&self, pair: Pair) -> Option<u32> {
        self.arriving.get(&pair).copied().or_else(|| Some(self.next_hop(pair)?.uplink))
    }
}

/// Lowers the hop limit in a whole IP header as that many routers would, but lets the packet arrive.
pub(super) fn pass_routers(header: &mut [u8], routers: u8) {
    let is_v4 = header[0] >> 4 == 4;
    let hop_limit = &mut header[if is_v4 { V4_HOP_LIMIT } else { V6_HOP_LIMIT }];
    *hop_limit = hop_limit.saturating_sub(routers).max(1);

    if is_v4 {
        header[10..12].fill(0);
        let sum = checksum(header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
    }
}
