//! Watches both uplinks for packets that Arctic should have carried.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail, ensure};

use super::flow::{Probe, Sender};
use super::generator::{ClosedPort, Settings};
use super::network::Network;
use super::pair::Pair;
use super::plan::{SIDES, other, port};
use super::probes::{in_both_directions, probes};
use crate::comparison::client::Kind::Udp;
use crate::comparison::client::Persistence;
use crate::comparison::pair::in_parallel;
use crate::comparison::plan::{DualStack, FAMILIES};
use crate::comparison::wire::{Packet, Protocol, Tap};
use crate::deadline::SHORT;
use crate::lab::contains;

/// A fragment after the first has no ports, but a probe's padding.
const PADDING: &[u8] = b"xxxxxxxxxxxxxxxx";
/// One fault sends many packets, so a report shows only the first few kinds.
const REPORTED_MAX: usize = 6;

pub(crate) struct Uplinks {
    taps: [Tap; 2],
    /// What each server offers, and its private address behind NAT.
    addresses: [BTreeSet<IpAddr>; 2],
    /// Datagrams that together use each offered address in both directions.
    samples: Vec<Probe>,
    /// Where the provider drops new flows, and whether of TCP. Arctic leaves those to the wire.
    closed: BTreeSet<(SocketAddr, bool)>,
}

impl Uplinks {
    pub(crate) fn watch(network: &Network, settings: &Settings) -> Result<Uplinks> {
        let [london, tokyo] = network.sites.each_ref().map(|site| Tap::open(&site.provider, &site.server));
        let addresses = settings.servers.each_ref().map(|server| {
            let all = server.uplink_addresses().into_iter().chain([server.public]);
            all.flat_map(|address| FAMILIES.map(|family| address.ip(family))).collect()
        });
        let samples = in_both_directions(settings, |from, to| {
            let offered = [to.public].into_iter().chain(to.second_address);
            offered.flat_map(|address| probes(&[Udp], &[Sender::Server(from.side)], address, &[port::OPEN])).collect()
        });
        let place = |closed: &ClosedPort| {
            ((settings.servers[closed.side].public.ip(closed.family), closed.port).into(), closed.is_tcp)
        };
        let closed = settings.closed_at_provider.iter().map(place).collect();
        Ok(Uplinks { taps: [london?, tokyo?], addresses, samples, closed })
    }

    /// From now on, Arctic must also carry the address of this side that the probe goes to.
    pub(crate) fn add_address(&mut self, side: usize, probe: Probe) {
        self.addresses[side].insert(probe.to.ip(probe.family));
        self.samples.push(probe);
    }

    /// Returns the addresses of a server that the other one must list.
    pub(crate) fn offered_by(&self, side: usize) -> impl Iterator<Item = IpAddr> {
        let to_side = self.samples.iter().filter(move |probe| probe.from == Sender::Server(other(side)));
        to_side.map(|probe| probe.to.ip(probe.family))
    }

    /// Returns the packets between offered addresses since the last call, except those that belong on the wire.
    fn take_clear(&self) -> Result<Vec<Packet>> {
        let mut clear = vec![];
        for side in SIDES {
            let is_offered = |packet: &Packet| {
                self.addresses[side].contains(&packet.source.ip())
                    && self.addresses[other(side)].contains(&packet.destination.ip())
                    && !self.closed.contains(&(packet.destination, packet.is_tcp()))
            };
            let packets = self.taps[side].take()?.into_iter().filter(is_offered);
            clear.extend(
                packets
                    .filter(|packet| !packet.is_neighbour_discovery() && !packet.is_probe && !is_arctics_own(packet)),
            );
        }
        Ok(clear)
    }

    /// Shows that the taps would notice a leak. The probes must have been sent by plain routing.
    pub(crate) fn require_traffic_in_clear(&self) -> Result<()> {
        let clear = self.take_clear()?;
        for addresses in &self.addresses {
            ensure!(clear.iter().any(|packet| addresses.contains(&packet.source.ip())), "a tap sees no plain traffic");
        }
        Ok(())
    }

    /// Reports what has left in clear since the last check, unless all belongs on the wire.
    pub(crate) fn check(&self, pair: &Pair) -> Result<()> {
        let mut clear = self.take_clear()?;
        if pair.settings.path.reason_for_wire().is_some() {
            ensure!(!clear.is_empty(), "nothing has taken the wire");
            return Ok(());
        }
        let total = clear.len();

        let mut seen = BTreeSet::new();
        clear.retain(|packet| seen.insert((packet.is_tcp(), packet.source.port().min(packet.destination.port()))));
        for packet in clear.iter().take(REPORTED_MAX) {
            pair.report(format!("one of {total} packets in clear: {packet}"));
        }
        Ok(())
    }

    /// Waits until a datagram to each offered address gets its response, and nothing has left in clear meanwhile.
    pub(crate) fn wait_until_carried(&self, pair: &Pair) {
        pair.expect(|| {
            self.take_clear()?;
            in_parallel(pair.flows(&self.samples)?, |[_, mut flow]| {
                let outcome = flow.ask(Persistence::DespiteDrops, || SHORT)?;
                ensure!(outcome.is_answered(), "Arctic does not carry {}: {outcome:?}", flow.probe);
                Ok(())
            })?;
            match self.take_clear()?.first() {
                Some(packet) => bail!("traffic stays in clear: {packet}"),
                None => Ok(()),
            }
        });
    }
}

/// Arctic uses only TCP and UDP, and never a port of the probes. An ICMP error and a datagram of VXLAN count as
/// the packet that they contain.
fn is_arctics_own(packet: &Packet) -> bool {
    if let Some(quoted) = packet.quoted() {
        return is_arctics_own(&quoted);
    }
    if packet.destination.port() == port::VXLAN {
        return packet.inside_vxlan().is_some_and(|inner| is_arctics_own(&inner));
    }

    let has_port_of_probes =
        [packet.source, packet.destination].iter().any(|end| port::OF_PROBES.contains(&end.port()));
    !matches!(packet.protocol, Protocol::Other(_)) && !has_port_of_probes && !contains(&packet.payload, PADDING)
}
