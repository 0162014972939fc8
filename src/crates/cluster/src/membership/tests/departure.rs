use super::*;
use crate::gossip::RevocationStatus;
use arctic_core::{
    model::{ServiceBody, ServiceId},
    wire::record::DepartureBody,
};

/// A test cluster that the agent n0 has left. Its announcement has reached the agent n1, and there is one service in
/// each direction between them.
struct Left {
    world: World,
    departure: Departure,
    from_it: ServiceId,
    to_it: ServiceId,
}

fn service(source: &Agent, target: &Agent) -> ServiceId {
    let id = ServiceId::mint(NOW, &mut source.rng.borrow_mut());
    let body = ServiceBody::plain("db", source.id(), target.id(), NOW);
    source.ledger.put_own(&source.author, kind::SERVICE, &id.to_string(), &body).unwrap();
    id
}

fn left() -> Left {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    let [zero, one, _] = &world.agents[..] else { unreachable!() };
    let (from_it, to_it) = (service(zero, one), service(one, zero));
    world.gossip();
    let departure = leave(&zero.ledger, &zero.author, NOW).unwrap().unwrap();
    merge_records(&one.ledger, &one.author, std::slice::from_ref(&departure.revocation)).unwrap();
    assert!(peer_was_revoked(&one.ledger, &one.author, zero.id(), &void(one, zero)).unwrap());
    Left { world, departure, from_it, to_it }
}

/// Returns the keys of the records that gossip would discard at the agent `here` because their owner, `of`, has left
/// the cluster.
fn void(here: &Agent, of: &Agent) -> Vec<arctic_core::wire::record::RecordKey> {
    let records = here.ledger.all_records().unwrap().into_iter().map(|r| r.key);
    records.filter(|key| key.owner == of.id() && !RevocationStatus::Left.keeps(&key.kind)).collect()
}

// accepts: 000-61
#[test]
fn the_announcement_is_signed_and_travels_in_the_revocation() {
    let Left { world, departure, .. } = left();
    let [zero, one, _] = &world.agents[..] else { unreachable!() };
    let held = one.ledger.record(&departure.revocation.key).unwrap().unwrap();
    let body: DepartureBody = held.body_as().unwrap();
    assert_eq!(body.announcement, departure.announcement);
    assert!(body.announcement.verify() && body.announcement.public_key == zero.author.key.public());
    assert_eq!((body.announcement.version, body.announcement.cluster_id), (held.version, zero.cluster().cluster_id));
}

// accepts: 000-62, 000-63, 000-64
#[test]
fn services_of_a_departed_peer_stay_listed_until_deleted_manually() {
    let Left { world, from_it, to_it, .. } = left();
    let [zero, one, _] = &world.agents[..] else { unreachable!() };
    assert!(one.ledger.peer(zero.id()).unwrap().is_none());
    let listed = |agent: &Agent| agent.ledger.services().unwrap().iter().map(|s| s.id).collect::<Vec<_>>();
    let mut both = vec![from_it, to_it];
    both.sort();
    assert_eq!(listed(one), both);
    let tombstone = delete_service_of_departed(&one.ledger, &one.author, zero.id(), from_it).unwrap().unwrap();
    assert_eq!((tombstone.deleted_by(), listed(one)), (Some(one.id()), vec![to_it]));
    assert!(delete_service_of_departed(&one.ledger, &one.author, zero.id(), from_it).unwrap().is_none());
    assert!(
        delete_service_of_departed(&one.ledger, &one.author, one.id(), to_it).unwrap().is_none(),
        "the service's owner has not left"
    );
}

#[test]
fn a_departed_peer_needs_an_operator_to_return_and_writes_higher_versions() {
    let Left { world, departure, .. } = left();
    let [zero, one, _] = &world.agents[..] else { unreachable!() };
    // Simulate a cleared database: the peer bootstraps again and keeps only its version counter.
    for row in zero.ledger.peers().unwrap() {
        zero.ledger.forget_peer(row.peer_id).unwrap();
    }
    for record in zero.ledger.all_records().unwrap() {
        zero.ledger.forget_record(&record.key).unwrap();
    }
    let mut rng = Rng::from_seed([42; 32]);
    let settings = OwnSettings {
        endpoints: vec!["n0".parse().unwrap()],
        data_ports: DataPorts::default(),
        api_access: ApiAccess::Public,
    };
    let words = BootstrapNames { name: "n0".into(), description: String::new() };
    let secret = Secret::mint(&mut rng);
    let birth =
        BootstrapRecords::new(&zero.author, words, settings, &zero.entitlement.document, &secret, NOW, &mut rng);
    birth.write(&zero.ledger, &zero.author).unwrap();
    assert_eq!(world.prove(0, 1, Purpose::Add).err(), Some(Reason::Revoked));
    let Proven { initiated, answered } = world.prove(1, 0, Purpose::Add).unwrap();
    zero.accept(answered, true).unwrap();
    one.accept(initiated, false).unwrap();
    assert!(one.trusts(zero) && zero.trusts(one));
    assert_eq!(one.ledger.revocations().unwrap().standing(zero.id(), None), RevocationStatus::Clear);
    let again = leave(&zero.ledger, &zero.author, NOW).unwrap().unwrap();
    assert!(again.revocation.version > departure.revocation.version);
    merge_records(&one.ledger, &one.author, &[again.revocation]).unwrap();
    assert_eq!(one.ledger.revocations().unwrap().standing(zero.id(), None), RevocationStatus::Left);
}

#[test]
fn a_recovered_service_is_deleted_if_its_target_was_already_removed() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let (to_removed, to_other) = (service(one, two), service(one, zero));
    let lost = one.ledger.all_records().unwrap();
    for id in [to_removed, to_other] {
        let key = lost.iter().find(|r| r.key.id == id.to_string()).unwrap().key.clone();
        one.ledger.forget_record(&key).unwrap();
    }
    let revocation = remove_peer(&zero.ledger, &zero.author, two.id(), NOW).unwrap().unwrap();
    merge_records(&one.ledger, &one.author, std::slice::from_ref(&revocation)).unwrap();
    assert!(peer_was_revoked(&one.ledger, &one.author, two.id(), &[]).unwrap());
    let mut come_back = lost;
    come_back.retain(|r| r.key.kind == kind::SERVICE && r.key.owner == one.id());
    merge_records(&one.ledger, &one.author, &come_back).unwrap();
    let listed = || one.ledger.services().unwrap().iter().map(|s| s.id).collect::<Vec<_>>();
    assert_eq!(listed(), [to_other]);
    let tombstone = one.ledger.records_of(kind::SERVICE).unwrap().into_iter().find(|r| r.deleted).unwrap();
    assert!(
        come_back.iter().all(|record| record.version < tombstone.version),
        "the tombstone supersedes the recovered record on all peers"
    );
}

#[test]
fn a_recovered_service_is_deleted_when_its_unknown_target_is_removed() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let (_to_removed, to_other) = (service(one, two), service(one, zero));
    // The database is new, except for the records that other peers returned.
    one.ledger.forget_peer(two.id()).unwrap();
    let revocation = remove_peer(&zero.ledger, &zero.author, two.id(), NOW).unwrap().unwrap();
    merge_records(&one.ledger, &one.author, &[revocation]).unwrap();
    assert_eq!(one.ledger.services().unwrap().iter().map(|s| s.id).collect::<Vec<_>>(), [to_other]);
}

#[test]
fn a_service_with_another_target_continues_without_the_departed_target() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(1, 2).unwrap();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let id = service(one, zero);
    let body = one.ledger.service(id).unwrap().unwrap().body;
    let both = ServiceBody { fallback_peer_ids: vec![two.id()], ..body };
    one.ledger.put_own(&one.author, kind::SERVICE, &id.to_string(), &both).unwrap();
    let departure = leave(&zero.ledger, &zero.author, NOW).unwrap().unwrap();
    merge_records(&one.ledger, &one.author, std::slice::from_ref(&departure.revocation)).unwrap();
    peer_was_revoked(&one.ledger, &one.author, zero.id(), &void(one, zero)).unwrap();
    let left = one.ledger.service(id).unwrap().unwrap().body;
    assert_eq!(left.targets().collect::<Vec<_>>(), [two.id()]);
}
