//! Decides which packets on the uplinks break a promise of docs/guide/encryption.md.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::services::Role;
use super::traffic::STREAMS_PER_SERVICE;
use crate::comparison::network::Network;
use crate::comparison::plan::{DualStack, FAMILIES, GATEWAY_WAN, port};
use crate::comparison::wire::{Packet, Protocol, Tap};
use crate::lab::{Host, contains};

/// What was true of the gateway while the packets were sent. No period allows a packet of a fail-closed or held route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Period {
    /// The agent runs and has its rules, so nothing may leave in clear.
    Strict,
    /// The rules are flushed. An ordinary route may leak until their repair.
    Flushed,
    /// Arctic's policy rules or routes are missing, and an ordinary route covers everything. The gateway's own new flows may
    /// leak until the repair, because they look like those of a socket that is bound to the uplink.
    Unrouted,
    /// The agent is not running. An ordinary route may leak, and a TCP connection that opens now stays in clear.
    WithoutAgent,
}

pub(crate) struct Judge<'a> {
    gateway: Host,
    taps: [Tap; 3],
    /// The source ports of the TCP connections that opened while plain routing was their proper path.
    plain_connections: BTreeSet<u16>,
    leaks: &'a mut Vec<String>,
    /// The source port of the first flow that may have begun during the current damage. Each flow has a higher one.
    pub first_new_port: u16,
    /// Whether the ordinary service has a private destination, which must never take the default route.
    pub is_held: bool,
}

impl<'a> Judge<'a> {
    pub(crate) fn new(network: &Network, leaks: &'a mut Vec<String>) -> Result<Judge<'a>> {
        let [gateway, far, stranger] =
            [&network.gateway, &network.far, &network.stranger].map(|h| Tap::open(&network.provider, h));
        Ok(Judge {
            gateway: network.gateway.clone(),
            taps: [gateway?, far?, stranger?],
            plain_connections: BTreeSet::new(),
            leaks,
            first_new_port: u16::MAX,
            is_held: false,
        })
    }

    /// Ends the time before the routes. As a control, the uplink must have shown the payloads of all streams by then.
    pub(crate) fn begin(&mut self, roles: &[Role]) -> Result<()> {
        let mut streams = BTreeSet::new();
        for (role, packet) in self.take()? {
            self.plain_connections.extend(packet.is_syn().then_some(packet.source.port()));
            let stream = packet.payload.split(|byte| *byte == b' ').next().map(<[u8]>::to_vec);
            if packet.destination.port() == port::OPEN && contains(&packet.payload, role.secret().as_bytes()) {
                streams.insert((role, stream));
            }
        }
        let (seen, sent) = (streams.len(), roles.len() * STREAMS_PER_SERVICE);
        ensure!(seen == sent, "the control failed: without a route, the uplink showed {seen} of {sent} streams");
        Ok(())
    }

    /// Judges the packets since the last call. Returns how many TCP connections of an ordinary route opened and sent
    /// data in clear meanwhile.
    pub(crate) fn close(&mut self, period: Period, when: &str) -> Result<usize> {
        let (mut opened, mut escaped) = (BTreeSet::new(), BTreeSet::new());
        let mut leaks = BTreeMap::<_, Vec<Packet>>::new();
        for (role, packet) in self.take()? {
            let port = packet.source.port();
            if role == Role::Ordinary && packet.is_tcp() && self.plain_connections.contains(&port) {
                continue;
            }
            // The provider's response to an older plain flow has crossed the uplink in clear already, so an ICMP error that
            // quotes it reveals nothing.
            if !packet.is_tcp() && packet.protocol != Protocol::Udp && contains(&packet.payload, b"provider ") {
                continue;
            }
            let is_own = FAMILIES.iter().any(|family| packet.source.ip() == GATEWAY_WAN.ip(*family));
            let is_strict = period == Period::Strict || period == Period::Unrouted && !(is_own && self.is_new(&packet));
            if role == Role::Guarded || self.is_held || is_strict {
                leaks.entry((role, packet.is_tcp(), packet.protocol == Protocol::Udp)).or_default().push(packet);
            } else if packet.is_syn() {
                opened.insert(port);
            } else if packet.is_tcp() && opened.contains(&port) && !packet.payload.is_empty() {
                escaped.insert(port);
            }
        }
        if period == Period::WithoutAgent {
            self.plain_connections.extend(opened);
        }
        for ((role, ..), packets) in leaks {
            let example = packets.iter().find(|packet| !packet.payload.is_empty()).unwrap_or(&packets[0]);
            let (count, sources) = (packets.len(), BTreeSet::from_iter(packets.iter().map(|one| one.source.ip())));
            let port = example.source.port();
            let state =
                self.gateway.sh(&format!("{{ conntrack -L -o labels; ss -Hantuoe; }} | grep -w {port} || true"))?;
            self.leaks.push(format!(
                "{when}: {count} of the {role:?} service's packets from {sources:?}, such as {example}\n{state}"
            ));
        }
        Ok(escaped.len())
    }

    /// Returns whether a packet belongs to a flow that began after [`Self::first_new_port`] was set, or is an ICMP error.
    fn is_new(&self, packet: &Packet) -> bool {
        packet.source.port() >= self.first_new_port || !packet.is_tcp() && packet.protocol != Protocol::Udp
    }

    pub(crate) fn has_seen_leak(&self) -> bool {
        !self.leaks.is_empty()
    }

    /// Returns the packets that show a service's payload or go to its server, such as a SYN.
    fn take(&self) -> Result<Vec<(Role, Packet)>> {
        let servers = [Role::Guarded, Role::Ordinary].map(|role| (role, FAMILIES.map(|f| role.server().ip(f))));
        let mut found = vec![];
        for tap in &self.taps {
            for packet in tap.take()? {
                let owner = servers.iter().find(|(role, addresses)| {
                    contains(&packet.payload, role.secret().as_bytes())
                        || packet.destination.port() == port::OPEN && addresses.contains(&packet.destination.ip())
                });
                found.extend(owner.map(|(role, _)| (*role, packet)));
            }
        }
        Ok(found)
    }
}
