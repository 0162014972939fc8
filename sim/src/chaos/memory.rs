//! Remembers the API responses that the simulated operator received, and derives from them which services, routes and
//! peers must exist at the end of a run.

use super::{errands::Errand, inspection::destinations};
use arctic_core::wire::record::{RecordKey, kind};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Whether a service, route or peer is expected to exist. An API request that got no response may take effect at any
/// later time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Must,
    MustNot,
    /// The service, route or peer may or may not exist yet, because the API request that adds it got no response. Once
    /// it has been seen, it must stay.
    Adding,
    /// The service, route or peer may or may not still exist, because the API request that deletes it got no response.
    /// Once it has gone, it must not return.
    Deleting,
    /// The simulator accepts both the presence and the absence of the service, route or peer. Either the only database
    /// that held it was lost, or the outcomes of both its addition and its deletion are unknown.
    Maybe,
}

/// The outcome of an API write request, as far as the simulated operator can know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    Acknowledged,
    Refused,
    Unknown,
}

#[derive(Debug, Clone)]
pub(super) struct RouteMemory {
    pub presence: Presence,
    pub id: Option<u64>,
}

#[derive(Debug, Clone)]
pub(super) struct ServiceMemory {
    /// The service's id, or `None` if no API response has contained the id yet.
    pub id: Option<String>,
    /// The host name of the service's source peer.
    pub source: String,
    /// The host name of the service's target peer.
    pub target: String,
    pub presence: Presence,
    /// The service's routes, by destination CIDR.
    pub routes: BTreeMap<String, RouteMemory>,
}

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// The services that the operator has tried to create, by name.
    pub services: BTreeMap<String, ServiceMemory>,
    /// The host that the operator removed and may have readmitted, and whether it is expected to be a member.
    pub removed: Option<(String, Presence)>,
    /// The services from or to the host that was removed from the cluster, each with whether it was expected to exist
    /// before the removal.
    before_removal: BTreeMap<String, Presence>,
    /// The host to which the simulated operator's current API write request is in flight.
    pub in_flight: Option<String>,
    /// The number of times that a fault has wiped a host's database or restored an old backup. If it changes during an
    /// API write, the write may be lost although it was acknowledged.
    pub losses: u32,
    /// The hosts that lost their database and must be bootstrapped again.
    pub to_bootstrap: BTreeSet<String>,
    /// The hosts whose database was restored from an old backup, and that have not yet caught up by gossip. The
    /// simulated operator sends them no writes.
    pub recovering: BTreeSet<String>,
    pub acknowledged: u64,
    /// The errands (API requests injected as faults) that have yet to run, each with the host to send it to.
    pub errands: VecDeque<(String, Errand)>,
    /// The number of errands (API requests injected as faults) that had an effect, by fault name.
    pub fired: BTreeMap<&'static str, u64>,
    /// The access tokens of credentials that were deleted during the run. At the end, every member must reject them.
    pub dead_tokens: Vec<String>,
    /// The invariant violations that the operator observed while faults were active.
    pub seen: Vec<String>,
    next: u32,
}

impl Presence {
    fn after_addition(outcome: WriteOutcome) -> Self {
        match outcome {
            WriteOutcome::Acknowledged => Self::Must,
            WriteOutcome::Refused => Self::MustNot,
            WriteOutcome::Unknown => Self::Adding,
        }
    }

    fn after_deletion(self, outcome: WriteOutcome) -> Self {
        match (outcome, self) {
            (WriteOutcome::Refused, before) | (_, before @ Self::MustNot) => before,
            (_, Self::Adding | Self::Maybe) => Self::Maybe,
            (WriteOutcome::Unknown, _) => Self::Deleting,
            (WriteOutcome::Acknowledged, _) => Self::MustNot,
        }
    }

    /// Returns the updated expectation for a service or route, once its source peer has reported whether it is
    /// `present`. The report settles an addition or deletion that got no response.
    fn after_observation(self, present: bool) -> Self {
        match (self, present) {
            (Self::Adding, true) => Self::Must,
            (Self::Deleting, false) => Self::MustNot,
            (before, _) => before,
        }
    }

    /// Returns whether observing that a service, route or peer is `present`, or is absent, contradicts what the
    /// simulated operator expects.
    pub(crate) fn denies(self, present: bool) -> bool {
        matches!((self, present), (Self::Must, false) | (Self::MustNot, true))
    }
}

impl Memory {
    pub(crate) fn next_number(&mut self) -> u32 {
        self.next += 1;
        self.next
    }

    pub(crate) fn created(
        &mut self,
        name: String,
        source: String,
        target: String,
        id: Option<String>,
        outcome: WriteOutcome,
    ) {
        self.count(outcome);
        let presence = Presence::after_addition(outcome);
        let service = ServiceMemory { id, source, target, presence, routes: BTreeMap::new() };
        self.services.insert(name, service);
    }

    pub(crate) fn deleted(&mut self, name: &str, outcome: WriteOutcome) {
        self.count(outcome);
        self.change(name, |s| s.presence = s.presence.after_deletion(outcome));
    }

    pub(crate) fn route_added(&mut self, name: &str, dest: String, id: Option<u64>, outcome: WriteOutcome) {
        self.count(outcome);
        let presence = Presence::after_addition(outcome);
        self.change(name, |s| {
            s.routes.insert(dest, RouteMemory { presence, id });
        });
    }

    pub(crate) fn route_deleted(&mut self, name: &str, dest: &str, outcome: WriteOutcome) {
        self.count(outcome);
        self.change(name, |s| {
            if let Some(route) = s.routes.get_mut(dest) {
                route.presence = route.presence.after_deletion(outcome);
            }
        });
    }

    /// Records the removal of a peer, which also deletes every service from or to that peer.
    pub(crate) fn peer_removed(&mut self, host: &str, outcome: WriteOutcome) {
        self.count(outcome);
        let presence = Presence::Must.after_deletion(outcome);
        if outcome != WriteOutcome::Refused {
            self.removed = Some((host.to_owned(), presence));
            let involved = self.services.iter().filter(|(_, s)| s.source == host || s.target == host);
            self.before_removal = involved.map(|(name, s)| (name.clone(), s.presence)).collect();
            self.involving(host, |s| s.presence = s.presence.after_deletion(outcome));
        }
    }

    /// Updates the operator's expectations after a request to readmit the removed peer `host`. Services from `host`
    /// come back. A service to `host` stays deleted if its source peer learned of the removal before the readmission
    /// (cluster.md §8).
    pub(crate) fn peer_readmitted(&mut self, host: &str, outcome: WriteOutcome) {
        self.count(outcome);
        let Some((_, member)) = self.removed.as_mut().filter(|(removed, _)| removed == host) else { return };
        *member = match (outcome, *member) {
            (WriteOutcome::Refused, _) => return,
            (WriteOutcome::Acknowledged, Presence::MustNot) => Presence::Must,
            (WriteOutcome::Unknown, Presence::MustNot) => Presence::Adding,
            // The removal may still be in flight.
            _ => Presence::Maybe,
        };
        let member = *member;
        for (name, before) in std::mem::take(&mut self.before_removal) {
            self.change(&name, |s| {
                s.presence = match (before, member) {
                    (Presence::MustNot, _) => before,
                    (Presence::Must | Presence::Deleting, _) if s.target == host => Presence::Deleting,
                    (_, Presence::Must) if s.source == host => before,
                    (Presence::Must, Presence::Adding) => Presence::Adding,
                    _ => Presence::Maybe,
                }
            });
        }
    }

    /// Updates which services and routes are expected to exist, from the services that their source peer `owner` lists.
    /// The list is ignored unless `owner` is known to be a member, because the cluster does not store a removed peer's
    /// services.
    pub(crate) fn seen_at(&mut self, owner: &str, listed: &BTreeMap<String, Value>) {
        if self.is_member(owner) != Some(true) {
            return;
        }
        for (name, service) in self.services.iter_mut().filter(|(_, service)| service.source == owner) {
            let found = listed.get(name);
            service.presence = service.presence.after_observation(found.is_some());
            let Some(found) = found else { continue };
            let dests: BTreeSet<&str> = destinations(found).collect();
            for (dest, route) in &mut service.routes {
                route.presence = route.presence.after_observation(dests.contains(dest.as_str()));
            }
        }
    }

    /// Notes that a host lost the only copy of `record`, so what the record describes may or may not exist from now on.
    pub(crate) fn lost(&mut self, record: &RecordKey) {
        if let Some((_, presence)) = self.removed.as_mut().filter(|_| is_about_membership(&record.kind)) {
            *presence = Presence::Maybe;
        }
        let of_id = |s: &&mut ServiceMemory| s.id.as_ref() == Some(&record.id);
        for service in self.services.values_mut().filter(of_id) {
            service.presence = Presence::Maybe;
            service.routes.values_mut().for_each(|r| r.presence = Presence::Maybe);
        }
    }

    /// Gives up the expectations of each service whose change a host reports in its `events` to have undone.
    pub(crate) fn note_undone(&mut self, events: &str) {
        let is_named = |name: &str| {
            events
                .lines()
                .any(|line| line.contains("change.reverted") && line.contains(&format!("the service {name}\"")))
        };
        for (_, service) in self.services.iter_mut().filter(|(name, _)| is_named(name)) {
            service.presence = Presence::Maybe;
            service.routes.values_mut().for_each(|r| r.presence = Presence::Maybe);
        }
    }

    /// Returns whether the host is a member of the cluster, or `None` if the simulated operator cannot know.
    pub(crate) fn is_member(&self, host: &str) -> Option<bool> {
        match &self.removed {
            Some((removed, presence)) if removed == host => match presence {
                Presence::MustNot => Some(false),
                Presence::Must => Some(true),
                Presence::Adding | Presence::Deleting | Presence::Maybe => None,
            },
            _ => Some(true),
        }
    }

    fn involving(&mut self, host: &str, f: impl Fn(&mut ServiceMemory)) {
        self.services.values_mut().filter(|s| s.source == host || s.target == host).for_each(f);
    }

    fn change(&mut self, name: &str, f: impl FnOnce(&mut ServiceMemory)) {
        if let Some(service) = self.services.get_mut(name) {
            f(service);
        }
    }

    fn count(&mut self, outcome: WriteOutcome) {
        self.acknowledged += u64::from(outcome == WriteOutcome::Acknowledged);
    }
}

fn is_about_membership(record_kind: &str) -> bool {
    matches!(record_kind, kind::REVOCATION | kind::READMISSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory() -> Memory {
        let mut memory = Memory::default();
        for (name, source, target) in [("from", "n3", "n1"), ("to", "n1", "n3"), ("gone", "n3", "n2")] {
            memory.created(name.into(), source.into(), target.into(), None, WriteOutcome::Acknowledged);
        }
        memory.deleted("gone", WriteOutcome::Acknowledged);
        memory
    }

    fn presences(memory: &Memory) -> [Presence; 3] {
        ["from", "gone", "to"].map(|name| memory.services[name].presence)
    }

    #[test]
    fn removal_deletes_a_hosts_services_and_readmission_restores_those_it_owns() {
        use Presence::{Deleting, Must, MustNot};
        let mut memory = memory();
        memory.peer_removed("n3", WriteOutcome::Acknowledged);
        assert_eq!((presences(&memory), memory.is_member("n3")), ([MustNot; 3], Some(false)));
        memory.peer_readmitted("n3", WriteOutcome::Refused);
        assert_eq!((presences(&memory), memory.is_member("n3")), ([MustNot; 3], Some(false)));
        memory.peer_readmitted("n3", WriteOutcome::Acknowledged);
        assert_eq!((presences(&memory), memory.is_member("n3")), ([Must, MustNot, Deleting], Some(true)));
        memory.seen_at("n1", &BTreeMap::new());
        assert_eq!(presences(&memory), [Must, MustNot, MustNot]);
    }

    #[test]
    fn an_unanswered_write_is_uncertain_until_the_owner_lists_its_services() {
        use Presence::{Adding, Deleting, Maybe, Must, MustNot};
        let mut memory = memory();
        memory.peer_removed("n3", WriteOutcome::Unknown);
        assert_eq!((presences(&memory), memory.is_member("n3")), ([Deleting, MustNot, Deleting], None));
        memory.peer_readmitted("n3", WriteOutcome::Acknowledged);
        assert_eq!((presences(&memory), memory.is_member("n3")), ([Maybe, MustNot, Deleting], None));
        memory.seen_at("n1", &BTreeMap::new());
        assert_eq!(presences(&memory), [Maybe, MustNot, MustNot]);
        memory.created("new".into(), "n1".into(), "n2".into(), None, WriteOutcome::Unknown);
        memory.seen_at("n2", &BTreeMap::from([("new".to_owned(), Value::Null)]));
        assert_eq!(memory.services["new"].presence, Adding, "only the owner's list removes the uncertainty");
        memory.seen_at("n1", &BTreeMap::from([("new".to_owned(), Value::Null)]));
        assert_eq!(memory.services["new"].presence, Must);
    }
}
