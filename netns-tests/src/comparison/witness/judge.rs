//! Decides which packets on the uplinks break a promise of docs/guide/encryption.md.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::services::Role;
use super::traffic::STREAMS_PER_SERVICE;
use crate::comparison::network::Network;
use crate::comparison::plan::{FAMILIES, port};
use crate::comparison::wire::{Packet, Protocol, Tap};
use crate::lab::contains;

/// What was true of the gateway while the packets were sent. No period allows a packet of a fail-closed route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Period {
    /// The agent runs and has its rules, so nothing may leave in clear.
    Strict,
    /// The rules are flushed. An ordinary route may leak until their repair.
    Flushed,
    /// The agent is not running. An ordinary route may leak, and a TCP connection that opens now stays in clear.
    WithoutAgent,
}

pub struct Judge<'a> {
    taps: [Tap; 3],
    /// The source ports of the TCP connections that opened while plain routing was their proper path.
    plain_connections: BTreeSet<u16>,
    leaks: &'a mut Vec<String>,
}

impl<'a> Judge<'a> {
    pub fn new(network: &Network, leaks: &'a mut Vec<String>) -> Result<Judge<'a>> {
        let [gateway, far, stranger] =
            [&network.gateway, &network.far, &network.stranger].map(|h| Tap::open(network, h));
        Ok(Judge { taps: [gateway?, far?, stranger?], plain_connections: BTreeSet::new(), leaks })
    }

    /// Ends the time before the routes. As a control, the uplink must have shown the payloads of all streams by then.
    pub fn begin(&mut self, roles: &[Role]) -> Result<()> {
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
    pub fn close(&mut self, period: Period, when: &str) -> Result<usize> {
        let (mut opened, mut escaped) = (BTreeSet::new(), BTreeSet::new());
        let mut leaks = BTreeMap::<_, Vec<Packet>>::new();
        for (role, packet) in self.take()? {
            let port = packet.source.port();
            if role == Role::Ordinary && packet.is_tcp() && self.plain_connections.contains(&port) {
                continue;
            }
            if role == Role::Guarded || period == Period::Strict {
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
            self.leaks
                .push(format!("{when}: {count} of the {role:?} service's packets from {sources:?}, such as {example}"));
        }
        Ok(escaped.len())
    }

    pub fn has_seen_leak(&self) -> bool {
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
