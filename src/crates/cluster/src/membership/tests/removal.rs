use super::*;
use arctic_core::wire::record::{RecordKey, RevocationBody, RevocationReason};

fn voucher(of: &Agent, about: &Agent) -> RecordKey {
    RecordKey { kind: kind::VOUCHER.into(), id: about.id().to_string(), owner: of.id() }
}

#[test]
fn withdrawing_trust_drops_the_voucher_and_the_peers_records_except_revocations() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(1, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let revocation = remove_peer(&one.ledger, &one.author, two.id(), NOW).unwrap().unwrap();
    world.take(zero, one);
    assert!(withdraw_trust(&zero.ledger, &zero.author, one.id()).unwrap());
    assert!(!zero.trusts(one));
    assert!(zero.ledger.record(&voucher(zero, one)).unwrap().is_some_and(|word| word.deleted));
    let left: Vec<_> = zero.ledger.records_since(one.id(), 0).unwrap().into_iter().map(|record| record.key).collect();
    assert_eq!(left, [revocation.key]);
    assert!(!withdraw_trust(&zero.ledger, &zero.author, one.id()).unwrap());
}

#[test]
fn forgetting_a_peers_records_spares_the_one_that_a_new_handshake_has_brought() {
    let world = World::of(2);
    world.add(0, 1).unwrap();
    world.gossip();
    let [zero, one] = &world.agents[..] else { unreachable!() };
    let owned = || zero.ledger.records_since(one.id(), 0).unwrap().into_iter();
    let gone = owned().map(|record| (record.key, record.version)).collect();
    Member::commit(&zero.ledger, zero.own(), &crate::gossip::Event::Forgotten(gone), NOW).unwrap();
    assert_eq!(owned().map(|record| record.key.kind).collect::<Vec<_>>(), [kind::PEER]);
}

#[test]
fn every_member_withdraws_its_voucher_for_a_removed_peer() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let is_withdrawn =
        |agent: &Agent| agent.ledger.record(&voucher(agent, one)).unwrap().is_some_and(|word| word.deleted);
    let earlier = zero.ledger.record(&voucher(zero, one)).unwrap().unwrap();
    let removal = remove_peer(&two.ledger, &two.author, one.id(), NOW).unwrap().unwrap();
    assert!(is_withdrawn(two));
    merge_records(&zero.ledger, &zero.author, &[removal]).unwrap();
    peer_was_revoked(&zero.ledger, &zero.author, one.id(), &[]).unwrap();
    assert!(is_withdrawn(zero));
    // The voucher returns from a database that was lost.
    zero.ledger.forget_record(&earlier.key).unwrap();
    merge_records(&zero.ledger, &zero.author, &[earlier]).unwrap();
    assert!(is_withdrawn(zero));
}

#[test]
fn a_removed_agent_keeps_the_records_of_peers_that_reject_it() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let removal = remove_peer(&two.ledger, &two.author, one.id(), NOW).unwrap().unwrap();
    merge_records(&one.ledger, &one.author, &[removal]).unwrap();
    let held = one.ledger.records_since(zero.id(), 0).unwrap();
    assert!(withdraw_trust(&one.ledger, &one.author, zero.id()).unwrap());
    assert_eq!(one.ledger.records_since(zero.id(), 0).unwrap(), held);
}

#[test]
fn a_peer_whose_readmission_is_invalid_learns_why_it_is_not_trusted() {
    // n0 removes n1, n2 readmits n1, and n0 removes n2 before it has met n1 again. n2's readmission is now invalid.
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let first = remove_peer(&zero.ledger, &zero.author, one.id(), NOW).unwrap().unwrap();
    merge_records(&two.ledger, &two.author, std::slice::from_ref(&first)).unwrap();
    world.add(2, 1).unwrap();
    world.take(zero, two);
    world.take(one, two);
    assert!(one.trusts(zero) && !zero.trusts(one));
    assert_eq!(zero.ledger.revoked_identities().unwrap(), [].into());
    let second = remove_peer(&zero.ledger, &zero.author, two.id(), NOW).unwrap().unwrap();
    let told = grounds(&zero.ledger, one.id()).unwrap();
    assert_eq!(told, [first, second.clone()]);
    assert_eq!(take_grounds(&one.ledger, &one.author, &told).unwrap().last(), Some(&second));
    assert!(one.ledger.revoked_identities().unwrap().contains(&(one.id(), one.author.key.public())));
    assert_eq!(
        take_grounds(&one.ledger, &one.author, &told).unwrap(),
        [],
        "revocations that are already stored are not returned again"
    );
}

/// Returns a world in which n0 has removed n1, n2 has readmitted it, and n0 trusts it again. n3 is not a member.
fn after_a_readmission() -> World {
    let world = World::of(4);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    world.gossip();
    let [zero, one, two, _] = &world.agents[..] else { unreachable!() };

    remove_peer(&zero.ledger, &zero.author, one.id(), NOW).unwrap().unwrap();
    world.take(two, zero);
    world.add(2, 1).unwrap();
    world.gossip();
    assert!(zero.trusts(one));
    world
}

#[test]
fn a_new_member_accepts_a_readmitted_peer_without_meeting_the_member_that_readmitted_it() {
    let world = after_a_readmission();
    let [zero, _, two, three] = &world.agents[..] else { unreachable!() };
    world.add(0, 3).unwrap();
    world.take(three, zero);

    assert!(!three.trusts(two));
    assert_eq!(three.ledger.revoked_identities().unwrap(), [].into());
}

#[test]
fn a_readmitted_peer_stays_when_the_member_that_readmitted_it_is_removed() {
    let world = after_a_readmission();
    let [zero, _, two, _] = &world.agents[..] else { unreachable!() };
    remove_peer(&zero.ledger, &zero.author, two.id(), NOW).unwrap().unwrap();

    assert_eq!(zero.ledger.revoked_identities().unwrap(), [(two.id(), two.author.key.public())].into());
}

#[test]
fn maintenance_repeats_a_readmission_from_before_an_upgrade_once() {
    let world = after_a_readmission();
    let [zero, one, ..] = &world.agents[..] else { unreachable!() };
    let own = RecordKey { kind: kind::READMISSION.into(), id: one.id().to_string(), owner: zero.id() };
    zero.ledger.forget_record(&own).unwrap();

    let tend = || {
        Member::tend_records(&zero.ledger, zero.own(), NOW).unwrap();
        zero.ledger.record(&own).unwrap().expect("the readmission is repeated")
    };
    assert_eq!(tend(), tend());
}

#[test]
fn a_revocation_of_a_peer_that_is_still_trusted_is_not_cancelled_by_a_repetition() {
    let world = after_a_readmission();
    let [zero, one, two, _] = &world.agents[..] else { unreachable!() };
    remove_peer(&two.ledger, &two.author, one.id(), NOW).unwrap().unwrap();
    world.take(zero, two);
    assert!(zero.trusts(one));

    Member::tend_records(&zero.ledger, zero.own(), NOW).unwrap();
    assert_eq!(zero.ledger.revoked_identities().unwrap(), [(one.id(), one.author.key.public())].into());
}

#[test]
fn accepts_revocations_in_a_refusal_only_if_valid_and_from_trusted_peers() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    let [zero, one, stranger] = &world.agents[..] else { unreachable!() };
    let body = RevocationBody {
        peer_id: Some(one.id()),
        public_key: Some(one.author.key.public()),
        client_id: None,
        reason: RevocationReason::Deleted,
        revoked_at: NOW,
    };
    let id = one.id().to_string();
    let of_stranger = stranger.ledger.put_own(&stranger.author, kind::REVOCATION, &id, &body).unwrap();
    let mut forged = zero.ledger.put_own(&zero.author, kind::REVOCATION, &id, &body).unwrap();
    forged.version += 1;
    let other_subject = zero.ledger.put_own(&zero.author, kind::REVOCATION, &stranger.id().to_string(), &body).unwrap();
    let before = one.ledger.all_records().unwrap();
    assert_eq!(take_grounds(&one.ledger, &one.author, &[of_stranger, forged, other_subject]).unwrap(), []);
    assert_eq!(one.ledger.all_records().unwrap(), before);
}

#[test]
fn a_candidate_is_forgotten_when_its_revocation_arrives() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(1, 2).unwrap();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let met = PeerRow { trusted: false, ..PeerRow::trusted(two.id(), two.author.key.public(), Vec::new(), NOW) };
    zero.ledger.put_peer(&met).unwrap();
    let revocation = remove_peer(&one.ledger, &one.author, two.id(), NOW).unwrap().unwrap();
    merge_records(&zero.ledger, &zero.author, &[revocation]).unwrap();
    assert_eq!(zero.ledger.peer(two.id()).unwrap(), None);
}

#[test]
fn a_service_loses_a_removed_target_and_is_deleted_with_its_last_target() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(0, 2).unwrap();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let id = ServiceId::mint(NOW, &mut Rng::from_seed([7; 32]));
    let body = ServiceBody { fallback_peer_ids: vec![two.id()], ..ServiceBody::plain("s", zero.id(), one.id(), NOW) };
    let written = zero.ledger.put_own(&zero.author, kind::SERVICE, &id.to_string(), &body).unwrap();
    let targets = || {
        let services = zero.ledger.services().unwrap();
        services.iter().flat_map(|s| s.body.targets().collect::<Vec<_>>()).collect::<Vec<_>>()
    };
    remove_peer(&zero.ledger, &zero.author, one.id(), NOW).unwrap();
    assert_eq!(targets(), [two.id()]);
    // The service's original version returns from a database that was lost.
    zero.ledger.forget_record(&written.key).unwrap();
    merge_records(&zero.ledger, &zero.author, &[written]).unwrap();
    assert_eq!(targets(), [two.id()]);
    remove_peer(&zero.ledger, &zero.author, two.id(), NOW).unwrap();
    assert_eq!(targets(), []);
}
