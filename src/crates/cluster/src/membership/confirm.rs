//! Commit-confirm (compose.md §5). A peer saves the state of its services before they are changed, and reverts the
//! change unless it is confirmed in time.

use super::{Author, Ledger, LedgerView, stored_options, write_service};
use crate::gossip::RevocationStatus;
use arctic_core::model::{
    ClientId, Code, Refused, Service, ServiceBody, ServiceId, ServiceOptions, ServiceRecord, UnixTime,
};
use serde::{Deserialize, Serialize};

/// The number of route ids that are skipped when a deleted service is restored from its saved state. The service may
/// have gained routes after its state was saved, and the ids of those routes must not be reused.
const ROUTE_IDS_SKIPPED: u32 = 1000;

/// A change to services that is reverted unless the operator confirms it by a deadline, with the saved state to restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingConfirm {
    /// The id of a change to services that is reverted unless it is confirmed. The id is the same on every peer that
    /// the change affects.
    pub id: String,
    /// The client id of the credential with which the unconfirmed change to services was made, or `None` if the
    /// recovery token was used.
    pub client_id: Option<ClientId>,
    pub created_at: UnixTime,
    pub deadline: UnixTime,
    pub kept: Vec<Kept>,
}

/// The state of one service before an unconfirmed change, which is saved so that the change can be reverted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The service id or name that the request for the unconfirmed change used.
    pub named: String,
    /// The service as it was before the unconfirmed change, or `None` if no service had this name.
    pub was: Option<KeptService>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptService {
    pub id: ServiceId,
    pub body: ServiceBody,
}

impl PendingConfirm {
    /// Adds the saved state of further services to this unconfirmed change. A service that is already saved keeps its
    /// earlier state.
    pub fn add(&mut self, more: Vec<Kept>) {
        let id_of = |kept: &Kept| kept.was.as_ref().map(|was| was.id);
        for new in more {
            let same = |old: &Kept| old.named == new.named || (new.was.is_some() && id_of(old) == id_of(&new));
            if !self.kept.iter().any(same) {
                self.kept.push(new);
            }
        }
    }
}

/// Returns the current state of this peer's services with these ids or names, so that a change to them can be reverted.
/// For a name that no service has, the result records that the service did not exist.
pub fn keep_services<L: LedgerView>(ledger: &L, author: &Author, named: &[String]) -> Result<Vec<Kept>, Refused> {
    let services = ledger.services().map_err(Into::into)?;
    named.iter().map(|name| keep(&services, author, name)).collect()
}

fn keep(services: &[Service], author: &Author, named: &str) -> Result<Kept, Refused> {
    let id: Option<ServiceId> = named.parse().ok();
    let own = |s: &&Service| s.body.source_peer_id == author.peer_id;
    let found = match id {
        Some(id) => {
            let service = services.iter().find(|s| s.id == id);
            let service =
                service.ok_or_else(|| Refused::new(Code::NotFound, format!("service `{named}` not found")))?;
            if !own(&service) {
                let text = format!(
                    "this agent cannot make a change to service `{named}` revertible, because another peer owns \
                     the service"
                );
                return Err(Refused::new(Code::Conflict, text)
                    .with_hint("send the request to the service's source peer with the X-Arctic-Target-Peer header"));
            }
            Some(service)
        }
        // A service with this name on another peer is ignored, because it may be about to move here.
        None => services.iter().filter(own).find(|s| s.body.name.eq_ignore_ascii_case(named)),
    };
    let was = found.map(|s| KeptService { id: s.id, body: s.body.clone() });
    Ok(Kept { named: named.to_owned(), was })
}

/// Returns a service to its saved state, and returns whether anything had to be written. If `options` is `None`, the service
/// keeps its current options.
///
/// Target peers that were removed from the cluster in the meantime are not restored, nor is a service that has no other
/// target peer. Route ids are never reused.
pub fn restore_service<L: Ledger>(
    ledger: &L,
    author: &Author,
    was: &KeptService,
    options: Option<&ServiceOptions>,
    now: UnixTime,
) -> Result<bool, L::Error> {
    let revocations = ledger.revocations()?;
    let mut removed = was.body.targets().filter(|peer| revocations.standing(*peer, None) == RevocationStatus::Revoked);
    let Some(body) = removed.try_fold(was.body.clone(), ServiceBody::without_target) else { return Ok(false) };
    let (current, stored) = (ledger.service(was.id)?, stored_options(ledger, author.peer_id, was.id)?);
    let (used, updated_at) = match &current {
        Some(current) => (current.body.next_route_id, current.body.updated_at),
        None => (was.body.next_route_id.saturating_add(ROUTE_IDS_SKIPPED), now),
    };
    let (body, options) =
        (ServiceBody { next_route_id: body.next_route_id.max(used), updated_at, ..body }, options.unwrap_or(&stored));
    if current.is_some_and(|current| current.body == body) && *options == stored {
        return Ok(false);
    }
    let restored = ServiceRecord::new(was.id, ServiceBody { updated_at: now, ..body }, options.clone());
    write_service(ledger, author, restored).map(|_| true)
}

/// Returns the services that were created under a name which an unconfirmed change has saved.
pub fn created_services<L: LedgerView>(
    ledger: &L,
    author: &Author,
    pending: &PendingConfirm,
) -> Result<Vec<ServiceId>, L::Error> {
    let took_a_name = |s: &Service| {
        let has_name = |kept: &Kept| {
            let own_name = kept.was.as_ref().map_or(&kept.named, |was| &was.body.name);
            s.body.name.eq_ignore_ascii_case(own_name)
        };
        s.body.source_peer_id == author.peer_id
            && s.body.created_at >= pending.created_at
            && pending.kept.iter().any(has_name)
            && !pending.kept.iter().any(|kept| kept.was.as_ref().is_some_and(|was| was.id == s.id))
    };
    Ok(ledger.services()?.into_iter().filter(took_a_name).map(|service| service.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{self, PeerRow, tests::memory::MemoryLedger};
    use arctic_core::model::{PeerId, Rng, Route, SigningKey};
    use arctic_core::wire::record::kind;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const BEFORE: UnixTime = UnixTime::from_secs(1_000);
    const NOW: UnixTime = UnixTime::from_secs(2_000);
    const LATER: UnixTime = UnixTime::from_secs(3_000);

    fn owner() -> (MemoryLedger, Author, Rng) {
        let mut rng = Rng::from_seed([1; 32]);
        let author = Author { peer_id: PeerId::mint(BEFORE, &mut rng), key: SigningKey::from_seed([1; 32]) };
        let ledger = MemoryLedger::default();
        ledger.put_peer(&PeerRow::trusted(author.peer_id, author.key.public(), vec![], BEFORE)).unwrap();
        (ledger, author, rng)
    }

    fn put(ledger: &MemoryLedger, author: &Author, id: ServiceId, body: &ServiceBody) {
        ledger.put_own(author, kind::SERVICE, &id.to_string(), body).unwrap();
    }

    fn begin(ledger: &MemoryLedger, author: &Author, named: &[&str]) -> PendingConfirm {
        let named: Vec<String> = named.iter().map(|name| (*name).to_owned()).collect();
        let kept = keep_services(ledger, author, &named).unwrap();
        PendingConfirm { id: "cfm_1".into(), client_id: None, created_at: NOW, deadline: LATER, kept }
    }

    /// Returns the services by id, for comparison before and after a revert. The update time and the next route id are
    /// reset, because a revert does not restore them.
    fn state(ledger: &MemoryLedger) -> BTreeMap<ServiceId, ServiceBody> {
        let plain = |body: ServiceBody| ServiceBody { next_route_id: 0, updated_at: BEFORE, ..body };
        ledger.services().unwrap().into_iter().map(|s| (s.id, plain(s.body))).collect()
    }

    proptest! {
        /// Reverting restores the named services whatever was done to them, and reverting a second time changes
        /// nothing.
        #[test]
        fn a_rollback_restores_the_named_services_after_any_changes(seed in any::<[u8; 32]>()) {
            let (ledger, author, _) = owner();
            let mut rng = Rng::from_seed(seed);
            let names = ["a", "b", "c"];
            for name in names.iter().take(rng.below(4) as usize) {
                let id = ServiceId::mint(BEFORE, &mut rng);
                put(&ledger, &author, id, &ServiceBody::plain(name, author.peer_id, author.peer_id, BEFORE));
            }
            let before = state(&ledger);
            let pending = begin(&ledger, &author, &names);
            for _ in 0..rng.below(8) {
                let services = ledger.services().unwrap();
                let at = rng.below(4) as usize;
                match (services.get(at), rng.below(4)) {
                    (None, _) => {
                        let name = names[rng.below(3) as usize];
                        let body = ServiceBody::plain(name, author.peer_id, author.peer_id, NOW);
                        if !services.iter().any(|s| s.body.name == name) {
                            put(&ledger, &author, ServiceId::mint(NOW, &mut rng), &body);
                        }
                    }
                    (Some(s), 0) => drop(ledger.delete_own(&author, kind::SERVICE, &s.id.to_string()).unwrap()),
                    (Some(s), 1) => {
                        let name = names[rng.below(3) as usize];
                        if !services.iter().any(|s| s.body.name == name) {
                            put(&ledger, &author, s.id, &ServiceBody { name: name.into(), ..s.body.clone() });
                        }
                    }
                    (Some(s), _) => {
                        let mut body = s.body.clone();
                        let id = body.next_route_id;
                        let dest_cidr = format!("10.{id}.0.0/16").parse().ok();
                        let priority = 100;
                        body.routes.push(Route { id, source_cidr: None, dest_cidr, priority, version: 1, created_at: NOW, ports: Default::default(),});
                        body.next_route_id += 1;
                        put(&ledger, &author, s.id, &body);
                    }
                }
            }
            let used: BTreeMap<_, _> =
                ledger.services().unwrap().into_iter().map(|s| (s.id, s.body.next_route_id)).collect();
            revert(&ledger, &author, &pending);
            prop_assert_eq!(&state(&ledger), &before);
            for service in ledger.services().unwrap() {
                let highest = used.get(&service.id).copied().unwrap_or(0);
                prop_assert!(service.body.next_route_id >= highest, "a route id must not be reused");
            }
            revert(&ledger, &author, &pending);
            prop_assert_eq!(state(&ledger), before);
        }
    }

    #[test]
    fn a_rollback_uses_the_first_saved_state_and_ignores_other_services() {
        let (ledger, author, mut rng) = owner();
        let (a, other) = (ServiceId::mint(BEFORE, &mut rng), ServiceId::mint(BEFORE, &mut rng));
        let plain = |name: &str, at| ServiceBody::plain(name, author.peer_id, author.peer_id, at);
        put(&ledger, &author, a, &plain("a", BEFORE));
        put(&ledger, &author, other, &plain("other", BEFORE));
        let mut pending = begin(&ledger, &author, &["A", "fresh"]);
        put(&ledger, &author, a, &ServiceBody { bandwidth_limit_mbps: 5, ..plain("a", BEFORE) });
        pending.add(begin(&ledger, &author, &[&a.to_string(), "other"]).kept);
        assert_eq!(pending.kept.len(), 3, "only the first state of each service is saved");
        put(&ledger, &author, other, &plain("fresh", BEFORE));
        put(&ledger, &author, ServiceId::mint(NOW, &mut rng), &plain("unnamed", NOW));
        revert(&ledger, &author, &pending);
        let names: Vec<(String, u32)> =
            ledger.services().unwrap().into_iter().map(|s| (s.body.name, s.body.bandwidth_limit_mbps)).collect();
        let mut names = names;
        names.sort();
        assert_eq!(names, [("a".into(), 0), ("other".into(), 0), ("unnamed".into(), 0)]);
        let unknown = "svc_01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned();
        assert_eq!(keep_services(&ledger, &author, &[unknown]).unwrap_err().code, Code::NotFound);
    }

    #[test]
    fn a_rollback_does_not_restore_a_service_whose_target_was_removed() {
        let (ledger, author, mut rng) = owner();
        let mut target = |name: &str, seed: u8| {
            let (peer, id) = (PeerId::mint(BEFORE, &mut rng), ServiceId::mint(BEFORE, &mut rng));
            let key = SigningKey::from_seed([seed; 32]).public();
            ledger.put_peer(&PeerRow::trusted(peer, key, vec![], BEFORE)).unwrap();
            put(&ledger, &author, id, &ServiceBody::plain(name, author.peer_id, peer, BEFORE));
            peer
        };
        let removed = target("to-removed", 2);
        target("to-member", 3);
        let pending = begin(&ledger, &author, &["to-removed", "to-member"]);
        for service in ledger.services().unwrap() {
            let body = ServiceBody { bandwidth_limit_mbps: 5, ..service.body };
            put(&ledger, &author, service.id, &body);
        }
        membership::remove_peer(&ledger, &author, removed, NOW).unwrap();
        let restored = revert(&ledger, &author, &pending);
        let left: Vec<(String, u32)> =
            ledger.services().unwrap().into_iter().map(|s| (s.body.name, s.body.bandwidth_limit_mbps)).collect();
        assert_eq!((left, restored), (vec![("to-member".into(), 0)], 1));
    }

    /// Restores the saved services and deletes the new ones. Returns how many were restored.
    fn revert<L: Ledger<Error: std::fmt::Debug>>(ledger: &L, author: &Author, pending: &PendingConfirm) -> usize {
        let saved = pending.kept.iter().filter_map(|kept| kept.was.as_ref());
        let restored = saved.filter(|was| restore_service(ledger, author, was, None, LATER).unwrap()).count();
        for id in created_services(ledger, author, pending).unwrap() {
            ledger.delete_own(author, kind::SERVICE, &id.to_string()).unwrap();
        }
        restored
    }
}
