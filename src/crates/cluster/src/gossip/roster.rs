//! The roster, in which an anchor tells its followers about the peers that it hears (docs/internals/gossip.md).

use super::{Gossip, anchors::LATE_AFTER};
use arctic_core::{
    model::{CollectMap, Mono, PeerId, UnixTime},
    wire::gossip::{Digests, Facts},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
    time::Duration,
};

/// The shortest time between two rounds of heartbeats that announce a change of the roster.
pub(super) const ANNOUNCE_PAUSE: Duration = Duration::from_secs(2);

/// What an anchor knows at first hand about one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// The peer's last heartbeat, without its time.
    pub facts: Facts,
    pub has_stopped: bool,
    pub has_two_copies: bool,
    /// Whether the anchor can connect to the peer.
    pub is_dialable: bool,
}

impl Sighting {
    /// Returns whether a heartbeat differs from this sighting's only in its time.
    fn has_facts(&self, heard: &Facts) -> bool {
        let Facts { instance, starts, time: _, version, endpoints, license_state } = &self.facts;
        (instance, starts, version, endpoints, license_state)
            == (&heard.instance, &heard.starts, &heard.version, &heard.endpoints, &heard.license_state)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub version: u64,
    /// Whether `peers` holds only the changes since the version that the follower has named.
    pub is_partial: bool,
    /// The value is `None` for a peer that has fallen silent. A peer that the anchor has not heard since it started is not
    /// listed.
    pub peers: BTreeMap<PeerId, Option<Sighting>>,
    /// The digests of the anchor, and of all peers that `lagging` does not list.
    pub digests: Digests,
    pub lagging: BTreeMap<PeerId, Digests>,
}

impl Roster {
    pub const PATH: &str = "/v1/gossip/roster";
}

/// The HTTP header on each heartbeat and its response, which tells a follower when to fetch its anchor's roster again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RosterNote {
    /// The version of the sender's roster, or 0 if the receiver does not follow the sender.
    pub version: u64,
    /// Whether the receiver is one of the sender's anchors.
    pub follows: bool,
}

impl RosterNote {
    pub const HEADER: &str = "x-arctic-roster";
}

impl fmt::Display for RosterNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.version, if self.follows { " follows" } else { "" })
    }
}

impl FromStr for RosterNote {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split(' ');
        Ok(Self { version: words.next().unwrap_or_default().parse()?, follows: words.any(|word| word == "follows") })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct OwnRoster {
    pub followers: BTreeSet<PeerId>,
    /// Each process starts its versions at a random number, so that it can tell when a follower names one from before a restart.
    first_version: u64,
    pub version: u64,
    /// Each sighting with the version in which it last changed.
    peers: BTreeMap<PeerId, (u64, Option<Sighting>)>,
    digests: Option<Digests>,
    lagging: BTreeMap<PeerId, Digests>,
    has_news: bool,
    quiet_until: Mono,
    /// Until this time, which `handle_sync` sets, this agent starts gossip comparisons even with its followers.
    pub compares_until: Mono,
}

impl Gossip {
    /// Returns whether this anchor waits for its follower `peer` to start gossip comparisons. Only the follower knows which
    /// records it cannot accept yet.
    pub(super) fn leaves_comparisons_to(&self, peer: PeerId) -> bool {
        self.fleet_size().is_some()
            && self.now >= self.roster.compares_until
            && self.roster.followers.contains(&peer)
            && !self.anchors.chosen.contains_key(&peer)
    }

    /// Returns this agent's roster for a follower that has the version `known`.
    pub fn serve_roster(&mut self, follower: PeerId, known: u64, now: Mono) -> Roster {
        self.now = now;
        self.roster.followers.insert(follower);
        self.update_roster();
        let OwnRoster { first_version, version, ref peers, ref lagging, .. } = self.roster;
        let is_partial = (first_version..=version).contains(&known);
        let changed = peers.iter().filter(|(_, (changed_in, _))| !is_partial || *changed_in > known);
        let peers = changed.map(|(peer, (_, sighting))| (*peer, sighting.clone())).collect_map();
        Roster { version, is_partial, peers, digests: self.index.digests(), lagging: lagging.clone() }
    }

    /// Updates the roster, and sends the followers a heartbeat if a peer has come or gone. Other changes wait for a regular one.
    pub(super) fn announce_roster(&mut self) {
        let followers = BTreeSet::from_iter(self.roster.followers.iter().copied().filter(|peer| self.hears(*peer)));
        if !followers.is_empty() {
            self.update_roster();
        }
        if self.now >= self.roster.quiet_until && std::mem::take(&mut self.roster.has_news) {
            self.roster.quiet_until = self.now + ANNOUNCE_PAUSE;
            followers.iter().for_each(|peer| self.schedule_heartbeat_now(*peer, self.now));
        }
        self.roster.followers = followers;
    }

    pub(super) fn update_roster(&mut self) {
        if self.roster.version == 0 {
            self.roster.first_version = 1 + self.rng.below(1 << 48);
            self.roster.version = self.roster.first_version;
        }
        let (roster, digests, mut lagging) = (&mut self.roster, self.index.digests(), BTreeMap::new());
        let next = roster.version + 1;
        let unheard = roster.peers.keys().filter(|peer| self.links.get(peer).and_then(|link| link.heard()).is_none());
        let mut sightings = Vec::from_iter(unheard.map(|peer| (*peer, None)));
        for link in self.links.values() {
            let (peer, Some(heard)) = (link.peer(), link.heard()) else { continue };
            if self.now - heard.at >= LATE_AFTER {
                sightings.push((peer, None));
                continue;
            }
            let theirs = link.digests().map(|theirs| **theirs);
            lagging.extend(theirs.filter(|theirs| *theirs != digests).map(|theirs| (peer, theirs)));
            let (has_stopped, has_two_copies) = (link.has_stopped(), self.copies.are_two(peer, self.now));
            let is_dialable = self.anchors.can_dial.get(&peer) == Some(&true);
            // This runs after every input, so it copies only the heartbeats that have changed.
            let is_listed = roster.peers.get(&peer).and_then(|(_, listed)| listed.as_ref()).is_some_and(|old| {
                (old.has_stopped, old.has_two_copies, old.is_dialable) == (has_stopped, has_two_copies, is_dialable)
                    && old.has_facts(&heard.facts)
            });
            if !is_listed {
                let facts = Facts { time: UnixTime::default(), ..heard.facts.clone() };
                sightings.push((peer, Some(Sighting { facts, has_stopped, has_two_copies, is_dialable })));
            }
        }
        for (peer, sighting) in sightings {
            if roster.peers.get(&peer).is_none_or(|(_, listed)| *listed != sighting) {
                let presence = |sighting: &Sighting| (sighting.facts.instance.clone(), sighting.has_stopped);
                let (new, old) = (sighting.as_ref().map(presence), roster.peers.insert(peer, (next, sighting)));
                roster.has_news |= new != old.and_then(|(_, old)| old.as_ref().map(presence));
                roster.version = next;
            }
        }
        if (roster.digests, &roster.lagging) != (Some(digests), &lagging) {
            (roster.version, roster.digests, roster.lagging) = (next, Some(digests), lagging);
        }
    }
}
