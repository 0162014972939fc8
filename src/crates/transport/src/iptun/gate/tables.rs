//! Keeps the gate's tables in step with conntrack, and passes them from one process to the next.

use super::{Gate, remember, select, server_of};
use crate::iptun::{
    aliases::{Owner, is_alias},
    flows::{FLOW_IDLE, Flow, FlowKey},
    packet::Part,
};
use arctic_core::model::{Mono, PeerId};
use std::{cmp::Reverse, collections::BTreeSet, net::IpAddr, time::Duration};

/// How long an alias stays with its client after its last packet, even if conntrack has no entry for it.
const ALIAS_IDLE: Duration = Duration::from_secs(30);
/// How long a peer is reported after one of its clients was refused an alias.
const REPORTED_FOR: Duration = Duration::from_secs(300);
/// Flows that have been idle for longer are not passed on. It is the longest default timeout of conntrack for UDP.
const RECENT: Duration = Duration::from_secs(180);

/// A flow that began before this process did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inherited {
    /// The flow of a local client.
    Local(FlowKey),
    /// The flow of a remote client, which has an alias or has kept its address. Conntrack does not know the peer.
    Remote(FlowKey, Option<PeerId>),
}

#[derive(Default)]
pub(super) struct Upkeep {
    /// Whether the driver reports conntrack's entries. Otherwise aliases expire by time alone.
    knows_conntrack: bool,
    expired_at: Mono,
    /// The inherited flows that match no service yet. A process starts before it knows its services.
    inherited: Vec<Inherited>,
    inherited_at: Mono,
}

/// The driver's access to the tables of a gate. Unlike the gate, it is not part of the public library.
pub struct Tables<'a>(pub &'a mut Gate);

impl Tables<'_> {
    /// Takes over the aliases and flows of an earlier process. Conntrack may still have entries for further aliases,
    /// which the driver could not read, and a new client with such an alias would get another client's replies. New
    /// aliases are therefore numbered from `random` on, which makes that unlikely.
    pub fn inherit(&mut self, aliases: &[(u16, Owner)], flows: Vec<Inherited>, random: u16, now: Mono) {
        aliases.iter().for_each(|(number, owner)| _ = self.0.aliases.claim(*number, Some(*owner), now));
        self.0.aliases.last = random;
        self.0.upkeep.inherited = flows;
        self.0.upkeep.inherited_at = now;
    }

    /// Resumes the inherited flows that match a service. Call this after each [`Gate::follow`].
    pub fn resume(&mut self, now: Mono) {
        let flows = std::mem::take(&mut self.0.upkeep.inherited);
        if now - self.0.upkeep.inherited_at < RECENT {
            self.0.upkeep.inherited = flows.into_iter().filter(|flow| self.0.resume(*flow, now).is_none()).collect();
        }
    }

    /// Returns whether the gate carries TCP, whose flows need [`Self::keep_open`].
    pub fn carries_tcp(&self) -> bool {
        self.0.forwarding.carries_tcp_packets
    }

    /// Renews the flows of the TCP connections that conntrack still knows. Such a connection may be idle for days, and its
    /// server may be the first to send again.
    pub fn keep_open(&mut self, connections: &[Inherited], now: Mono) {
        connections.iter().for_each(|flow| _ = self.0.resume(*flow, now));
    }

    /// Returns whether [`Self::handle_conntrack`] could free an alias.
    pub fn has_idle_aliases(&self, now: Mono) -> bool {
        self.0.aliases.has_idle(ALIAS_IDLE, now)
    }

    /// Reserves the alias numbers that conntrack has entries for (`tracked`), and frees the other idle aliases. `asked_at` is a
    /// time before conntrack was listed, so an alias that has been used since then does not count as idle.
    pub fn handle_conntrack(&mut self, tracked: &BTreeSet<u16>, asked_at: Mono) {
        self.0.upkeep.knows_conntrack = true;
        tracked.iter().for_each(|number| _ = self.0.aliases.claim(*number, None, asked_at));
        self.0.expire_aliases(tracked, ALIAS_IDLE, asked_at);
    }

    /// Returns the peers whose clients have recently been refused an alias.
    pub fn refused_peers(&mut self, now: Mono) -> Vec<PeerId> {
        let Gate { aliases, forwarding, .. } = self.0;
        aliases.refused.retain(|peer, at| now - *at < REPORTED_FOR && forwarding.peers.contains_key(peer));
        aliases.refused.keys().copied().collect()
    }

    pub fn owner(&self, alias: IpAddr) -> Option<Owner> {
        self.0.aliases.owner(alias)
    }

    pub fn owners(&self) -> impl Iterator<Item = (u16, Owner)> {
        self.0.aliases.owners()
    }

    /// Returns the recent flows that use no alias, beginning with the one that had the latest packet.
    pub fn recent_flows(&self, now: Mono) -> Vec<Inherited> {
        let local = self.0.local_flows.iter().map(|(key, _, used)| (used, Inherited::Local(key)));
        let kept = self.0.kept.flows.iter().map(|(key, flow, used)| (used, Inherited::Remote(key, Some(flow.peer))));
        let mut flows: Vec<_> = local.chain(kept).filter(|(used, _)| now - *used < RECENT).collect();
        flows.sort_by_key(|(used, _)| Reverse(*used));
        flows.into_iter().map(|(_, flow)| flow).collect()
    }
}

impl Gate {
    /// Enters an inherited flow in its table, or renews it there. Returns `None` if it matches no service.
    fn resume(&mut self, inherited: Inherited, now: Mono) -> Option<()> {
        let forwarding = &self.forwarding;
        let service_for = |peer, client, key| forwarding.tunnel_service(peer, self.local, client, server_of(key));
        let (key, peer, client, service, flows) = match inherited {
            Inherited::Local(key) => {
                let route = select(forwarding, key.client, server_of(key))?;
                (key, route.target, key.client, route.service, &mut self.local_flows)
            }
            Inherited::Remote(key, _) if is_alias(key.client) => {
                let Owner { peer, client } = self.aliases.owner(key.client)?;
                (key, peer, client, service_for(peer, client, key).ok()?, self.peer_flows.entry(peer).or_default())
            }
            Inherited::Remote(key, peer) => {
                let by_route = || {
                    let peer = forwarding.select(key.server, key.client, None)?.target;
                    forwarding.keeps_address(peer, key.client, key.server).then_some(peer)
                };
                let peer = peer.or_else(by_route)?;
                (key, peer, key.client, service_for(peer, key.client, key).ok()?, &mut self.kept.flows)
            }
        };
        if flows.get(&key, now).is_none() {
            // No snapshot has the number 0, so the next packet is checked against the routes and the policy.
            remember(flows, key, Flow { peer, service, client, snapshot: 0 }, Part::Whole, now);
        }
        Some(())
    }

    /// Lets aliases expire if the driver cannot tell which ones conntrack still uses.
    pub(super) fn expire_aliases_by_time(&mut self, now: Mono) {
        if !self.upkeep.knows_conntrack && now - self.upkeep.expired_at >= ALIAS_IDLE {
            self.upkeep.expired_at = now;
            self.expire_aliases(&BTreeSet::new(), FLOW_IDLE, now);
        }
    }

    fn expire_aliases(&mut self, tracked: &BTreeSet<u16>, idle: Duration, now: Mono) {
        if self.aliases.expire(tracked, idle, now) {
            // The next owner of an alias must not find flows that the policy allowed for the previous one.
            let is_current = |key: &FlowKey| !is_alias(key.client) || self.aliases.owner(key.client).is_some();
            self.peer_flows.values_mut().for_each(|flows| flows.retain(is_current));
            self.upkeep.inherited.retain(|(Inherited::Local(key) | Inherited::Remote(key, _))| is_current(key));
            self.last = None;
        }
    }
}
