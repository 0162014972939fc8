//! One Internet connection of a host: its modem's NAT, its queue and its faults.

use crate::{
    path::{Path, Verdict},
    provider::Provider,
    world::{mono, ns},
};
use arctic_core::model::{Mono, Rng, UplinkRole};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

/// The size of the IPv4 and UDP headers.
pub(crate) const HEADERS_BYTES: usize = 28;
const NAT_TIMEOUT: Duration = Duration::from_secs(30);
const QUEUE_MAX: Duration = Duration::from_millis(150);
/// Every modem leases the same address.
const LEASED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 8, 100));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    None,
    /// It keeps the host's port and admits only replies. A packet that arrives unasked takes that port for its sender,
    /// as on a Linux router without a firewall.
    KeepsPort,
    /// It keeps the host's port, and its firewall drops a packet that arrives unasked.
    Firewalled,
    /// It gives each destination another port.
    Random,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Good,
    Dead,
    /// Packets leave, but none arrive.
    Deaf,
    BlocksUdp,
    /// A captive portal, which here returns each datagram to its sender.
    Portal,
}

pub struct Line {
    pub public: IpAddr,
    /// A further address of a host without a NAT, such as that of a gateway's LAN interface.
    pub alias: Option<IpAddr>,
    pub nat: Nat,
    pub role: UplinkRole,
    pub delay: Duration,
    pub bits_per_second: u64,
    pub loss_percent: u64,
    pub condition: Condition,
    /// The delay of outbound packets with a DSCP, if the router lets them pass its queue.
    pub expedited_delay: Option<Duration>,
    /// The network that inbound packets cross before they reach the line.
    pub(crate) provider: Option<Provider>,
    /// The size of all IP packets that have left and arrived.
    pub bytes: u64,
    /// The payload of other people's connections that has left and arrived.
    pub other_bytes: [u64; 2],
    /// The host's port for each public port and remote address, if there is one, and the time of the last packet.
    flows: BTreeMap<(u16, SocketAddr), (Option<u16>, Mono)>,
    /// The flows from the host whose NAT entry is stale, with the time of their last packet.
    stale: BTreeMap<(u16, SocketAddr), Mono>,
    free_at: [Mono; 2],
    /// The models of the outbound and the inbound direction, which replace the delay, the rate and the loss above.
    paths: Option<Box<[Path; 2]>>,
}

impl Line {
    pub fn new(nat: Nat, role: UplinkRole, delay_ms: u64) -> Self {
        Self {
            public: LEASED,
            alias: None,
            nat,
            role,
            delay: Duration::from_millis(delay_ms),
            bits_per_second: 6_000_000,
            loss_percent: 0,
            condition: Condition::Good,
            expedited_delay: None,
            provider: None,
            bytes: 0,
            other_bytes: [0; 2],
            flows: BTreeMap::new(),
            stale: BTreeMap::new(),
            free_at: Default::default(),
            paths: None,
        }
    }

    /// Returns a line that follows a link model. It carries no TCP, whose model here knows neither rate nor loss.
    pub(crate) fn over(nat: Nat, role: UplinkRole, paths: [Path; 2]) -> Self {
        Self { paths: Some(Box::new(paths)), ..Self::new(nat, role, 0) }
    }

    pub(crate) fn path(&mut self, is_inbound: bool) -> &mut Path {
        &mut self.paths.as_mut().expect("the line follows a link model")[usize::from(is_inbound)]
    }

    /// Returns the address of the host's interface.
    pub fn address(&self) -> IpAddr {
        if self.nat == Nat::None { self.public } else { LEASED }
    }

    pub fn carries_tcp(&self) -> bool {
        self.paths.is_none() && matches!(self.condition, Condition::Good | Condition::BlocksUdp)
    }

    /// Empties the NAT's table. With `keeps_entries`, it goes on translating the known flows to an address that is gone.
    pub fn forget_flows(&mut self, keeps_entries: bool) {
        let flows = std::mem::take(&mut self.flows).into_iter().filter(|_| keeps_entries);
        self.stale.extend(flows.filter_map(|((_, remote), (port, at))| Some(((port?, remote), at))));
    }

    /// Returns when a packet has crossed the line in one direction, unless it is lost.
    pub fn cross(&mut self, now: Mono, is_inbound: bool, bytes: usize, rng: &mut Rng) -> Option<Mono> {
        let bytes = (bytes + HEADERS_BYTES) as u64;
        let passes = self.condition == Condition::Good || (self.condition == Condition::Deaf && !is_inbound);
        self.bytes += if passes || !is_inbound { bytes } else { 0 };
        if passes && self.paths.is_some() {
            let Verdict::Deliver { at_ns } = self.path(is_inbound).offer(ns(now), bytes as usize) else { return None };
            return Some(mono(at_ns));
        }
        let free_at = &mut self.free_at[usize::from(is_inbound)];
        if !passes || *free_at - now > QUEUE_MAX || rng.below(100) < self.loss_percent {
            return None;
        }
        *free_at = now.max(*free_at) + Duration::from_micros(bytes * 8_000_000 / self.bits_per_second);
        Some(*free_at + self.delay)
    }

    /// Returns the public address of a packet from the host.
    pub fn translate_out(&mut self, now: Mono, port: u16, remote: SocketAddr, rng: &mut Rng) -> Option<SocketAddr> {
        if self.nat == Nat::None {
            return Some((self.public, port).into());
        }
        if let Some(at) = self.stale.get_mut(&(port, remote)).filter(|at| now - **at < NAT_TIMEOUT) {
            *at = now;
            return None;
        }
        self.flows.retain(|_, (_, at)| now - *at < NAT_TIMEOUT);
        let known = self.flows.iter().find(|((_, to), (from, _))| (*from, *to) == (Some(port), remote));
        let outer = match known {
            Some(((outer, _), _)) => *outer,
            None if self.nat != Nat::Random && !self.flows.contains_key(&(port, remote)) => port,
            None => 20_000 + rng.below(30_000) as u16,
        };
        self.flows.insert((outer, remote), (Some(port), now));
        Some((self.public, outer).into())
    }

    /// Returns the host's port for a packet from outside.
    pub fn translate_in(&mut self, now: Mono, outer: u16, remote: SocketAddr) -> Option<u16> {
        if self.nat == Nat::None {
            return Some(outer);
        }
        let port =
            self.flows.get(&(outer, remote)).filter(|(_, at)| now - *at < NAT_TIMEOUT).and_then(|(port, _)| *port);
        if port.is_some() || self.nat != Nat::Firewalled {
            self.flows.insert((outer, remote), (port, now));
        }
        port
    }
}
