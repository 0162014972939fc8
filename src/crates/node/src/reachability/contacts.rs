//! Gossip decides with which peers this host stays in contact. This module tells the links and the sessions which connections to
//! keep open as a result, and chooses the members that may act as relays.

use super::Reachability;
use arctic_cluster::{
    gossip::{Contact, HEARTBEAT_INTERVAL},
    membership::Detour,
};
use arctic_core::model::{OrderBy, Path, PeerId, lock};
use arctic_host::env::Upkeep;
use std::{collections::BTreeMap, time::Duration};

/// To reach a silent peer, the possible relays are tried in rotation, one per heartbeat interval. A rotation lasts at least this
/// many intervals, so that a few relays are not asked constantly.
const RELAY_TURNS_MIN: usize = 6;
/// The most administrators that a relayed session compares besides its own relays.
const COMPARED_RELAYS_MAX: usize = 8;

pub(super) fn upkeep_of(contact: Contact) -> Upkeep {
    match contact {
        Contact::Anchor => Upkeep::Relay,
        Contact::Kept => Upkeep::Ready,
        _ => Upkeep::OnDemand,
    }
}

impl Reachability {
    pub fn contact(&self, peer: PeerId) -> Contact {
        lock(&self.contacts).get(&peer).copied().unwrap_or_default()
    }

    /// Returns whether this host knows only from its anchors that a peer is alive. Diagnostics do not probe such peers.
    pub(crate) fn is_left_to_anchors(&self, peer: PeerId) -> bool {
        matches!(self.contact(peer), Contact::Reported { .. })
            && self.links.get(peer).is_none_or(|link| link.read(|state| state.machine.is_idle()))
    }

    /// Returns an anchor to blame when `peer` is unreachable. Returns `None` if this host can dial `peer` or any healthy member,
    /// or if `peer` can dial this host.
    pub(crate) fn missing_anchor(&self, peer: PeerId) -> Option<PeerId> {
        let is_dialled = self.links.get(peer).is_some_and(|link| link.read(|state| state.machine.is_dialled_by_peer()));
        if is_dialled || self.links.is_dialled_from_outside() {
            return None;
        }
        let mut dialable = self.links.can_dial();
        dialable.retain(|_, can_dial| *can_dial);
        let has_way = dialable.keys().any(|other| *other == peer || self.member.is_healthy(*other));
        dialable.into_keys().find(|other| !has_way && self.contact(*other) == Contact::Anchor)
    }

    pub(crate) fn set_contacts(&self, contacts: BTreeMap<PeerId, Contact>) {
        if *lock(&self.contacts) == contacts {
            return;
        }
        let before = std::mem::replace(&mut *lock(&self.contacts), contacts.clone());
        let was = |peer: &PeerId| before.get(peer).copied().unwrap_or_default();
        let has_new_upkeep = contacts.iter().any(|(peer, contact)| upkeep_of(*contact) != upkeep_of(was(peer)));
        for (peer, contact) in &contacts {
            if (has_new_upkeep || *contact != was(peer)) && self.links.get(*peer).is_some() {
                self.link(*peer);
            }
        }
        let Some(engines) = self.engines.questions() else { return };
        if has_new_upkeep {
            engines.on_upkeep_changed();
        }
        // A session may have stopped probing a peer that did not respond. When gossip finds the peer alive, it must probe again.
        let is_missed = |contact| matches!(contact, Contact::Unknown | Contact::Silent);
        let returned = contacts.iter().filter(|(peer, contact)| is_missed(was(peer)) && !is_missed(**contact));
        returned
            .filter(|(peer, _)| engines.session(**peer).is_some_and(|session| session.silent_for.is_some()))
            .for_each(|(peer, _)| engines.watch_paths(*peer));
    }

    /// Returns the relay that carries the session with `peer`, and the shortest RTT through it.
    pub(super) fn session_relay(&self, peer: PeerId) -> Option<(PeerId, Duration)> {
        let best = *self.engines.questions()?.session(peer)?.preferred()?;
        if let Path::Relayed { relay } = best.path { Some((relay, best.min_round_trip)) } else { None }
    }

    /// Returns the nearest healthy administrators that accept connections, except for `peer`, in the order of their ids.
    pub(super) fn public_administrators(&self, peer: PeerId) -> Vec<PeerId> {
        let contacts = lock(&self.contacts).clone();
        let administrators = contacts.into_iter().filter(|(id, _)| *id != peer && !id.is_restricted());
        let mut found = Vec::from_iter(administrators.filter_map(|(id, contact)| {
            let known = self.links.get(id).map(|link| link.read(|s| (s.machine.can_dial(), s.machine.distance())));
            let (can_dial, distance) = known.unwrap_or_default();
            let is_public = can_dial.unwrap_or(contact == Contact::Reported { is_closed: false });
            (is_public && self.member.is_healthy(id)).then_some((distance.unwrap_or(Duration::MAX), id))
        }));
        found.sort();
        found.truncate(COMPARED_RELAYS_MAX);
        found.order_by_key(|(_, id)| *id);
        found.into_iter().map(|(_, id)| id).collect()
    }

    /// Keeps the channel to a relay open although it is no anchor, because it cannot connect to this host by itself.
    pub(super) fn stay_connected_to(&self, relay: PeerId) {
        let is_needed = !relay.is_restricted() && !self.contact(relay).is_kept();
        if let Some(link) = self.links.get(relay).filter(|_| is_needed) {
            link.update(|state, now| state.machine.handle_open_flows(now));
        }
    }

    /// Returns the healthy members that may relay to `peer`. The relay in use comes first, and the rest follow by increasing RTT.
    pub(super) fn possible_relays(&self, peer: PeerId) -> Vec<PeerId> {
        let (contacts, in_use) = (lock(&self.contacts).clone(), self.view(peer).detour);
        let is_missed = matches!(contacts.get(&peer), Some(Contact::Unknown | Contact::Silent));
        let is_idle = self.links.get(peer).is_some_and(|link| link.read(|state| state.machine.is_idle()));
        let fits = |relay: Contact| match contacts.get(&peer) {
            Some(Contact::Reported { .. }) => relay == Contact::Anchor,
            // Anchors report every peer that they can reach, so they are not asked to relay to an idle peer that none reports.
            _ => relay.is_direct() && !(is_missed && is_idle && relay == Contact::Anchor),
        };
        let mut relays: Vec<_> = (contacts.iter())
            .filter(|(id, contact)| **id != peer && fits(**contact) && self.member.is_healthy(**id))
            .map(|(id, _)| (*id, self.view(*id)))
            .filter(|(_, view)| !matches!(view.detour, Some(Detour::Relay(_))))
            .map(|(id, view)| (in_use != Some(Detour::Relay(id)), view.round_trip.unwrap_or(Duration::MAX), id))
            .collect();
        if is_idle && contacts.get(&peer) == Some(&Contact::Silent) {
            // A member that accepts no connections cannot reach a peer that accepts none either.
            if self.links.get(peer).and_then(|link| link.read(|state| state.machine.can_dial())) != Some(true) {
                relays.retain(|(.., id)| self.view(*id).detour != Some(Detour::Reverse));
            }
            let turn = (self.clock.mono().since_start().as_secs() / HEARTBEAT_INTERVAL.as_secs()) as usize;
            relays = Vec::from_iter(relays.get(turn % relays.len().max(RELAY_TURNS_MIN)).copied());
        }
        relays.sort();
        relays.into_iter().map(|(.., id)| id).collect()
    }
}
