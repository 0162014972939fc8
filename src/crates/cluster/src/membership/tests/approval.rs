//! Tests how peers agree on the admission mode, and which hosts each mode admits.

use super::*;
use crate::gossip;
use AdmissionMode::{Approval, License};
use arctic_core::wire::record::AdmissionMode;

/// Creates `count` agents, of which the first `members` form a cluster.
fn cluster(members: usize, count: usize) -> World {
    let world = World::of(count);
    (1..members).for_each(|n| world.add(0, n).unwrap());
    world.gossip();
    world
}

fn set(agent: &Agent, mode: AdmissionMode) {
    set_admission_mode(&agent.ledger, &agent.author, mode, None, NOW).unwrap();
}

fn modes(agents: &[Agent]) -> Vec<AdmissionMode> {
    agents.iter().map(|agent| admission_mode(&agent.ledger).unwrap()).collect()
}

#[test]
fn any_member_can_change_the_mode_and_approval_wins_a_race() {
    let world = cluster(3, 3);
    assert_eq!(modes(&world.agents), [License; 3]);
    for (n, mode) in [(0, Approval), (1, License), (0, Approval), (0, License), (2, Approval), (0, License)] {
        set(&world.agents[n], mode);
        world.gossip();
        assert_eq!(modes(&world.agents), [mode; 3]);
    }
    set(&world.agents[1], Approval);
    set(&world.agents[2], License);
    world.gossip();
    assert_eq!(modes(&world.agents), [Approval; 3]);
}

#[test]
fn a_new_peer_does_not_bring_its_own_license_mode_into_the_cluster() {
    let world = cluster(2, 3);
    set(&world.agents[0], Approval);
    (0..5).for_each(|_| set(&world.agents[2], License));
    world.add(0, 2).unwrap();
    world.gossip();
    assert_eq!(modes(&world.agents), [Approval; 3]);
    assert!(world.agents[1].trusts(&world.agents[2]), "a voucher admits the new peer at the other member");
}

#[test]
fn the_mode_outlives_the_member_that_set_it() {
    for mode in [Approval, License] {
        let world = cluster(2, 2);
        let [stays, leaves] = [0, 1].map(|n| &world.agents[n]);
        set(stays, if mode == Approval { License } else { Approval });
        world.gossip();
        set(leaves, mode);
        leave(&leaves.ledger, &leaves.author, NOW).unwrap();
        world.take(stays, leaves);
        let owned = stays.ledger.records_since(leaves.id(), 0).unwrap().into_iter().map(|record| record.key);
        let void = owned.filter(|key| key.kind != kind::REVOCATION).collect();
        Member::commit(&stays.ledger, stays.own(), &gossip::Event::Revoked { peer: leaves.id(), void }, NOW).unwrap();
        assert_eq!(mode_change(&stays.ledger).unwrap().map(|c| (c.by, c.body.mode)), Some((stays.id(), mode)));
    }
}

#[test]
fn a_removed_peers_record_does_not_reopen_the_cluster() {
    let world = cluster(2, 2);
    let [stays, goes] = [0, 1].map(|n| &world.agents[n]);
    set_admission_mode(&stays.ledger, &stays.author, Approval, Some("goes".to_owned()), NOW).unwrap();
    world.gossip();
    set(goes, License);
    world.take(stays, goes);
    assert_eq!(admission_mode(&stays.ledger).unwrap(), License);
    remove_peer(&stays.ledger, &stays.author, goes.id(), NOW).unwrap();
    let void = stays.ledger.records_since(goes.id(), 0).unwrap().into_iter().map(|record| record.key).collect();
    Member::commit(&stays.ledger, stays.own(), &gossip::Event::Revoked { peer: goes.id(), void }, NOW).unwrap();
    assert_eq!(admission_mode(&stays.ledger).unwrap(), Approval);
}

#[test]
fn an_approval_is_for_one_key_and_ends_when_it_is_used_or_expires() {
    let world = cluster(1, 4);
    let member = &world.agents[0];
    set(member, Approval);
    for n in [1, 2] {
        approve_key(&member.ledger, &member.author, world.agents[n].author.key.public(), false, NOW).unwrap();
    }
    assert_eq!(world.add(3, 0), Err(Reason::AwaitingApproval));
    world.add(1, 0).unwrap();
    let live = || member.ledger.records_of(kind::APPROVAL).unwrap().iter().filter(|record| !record.deleted).count();
    assert_eq!(live(), 1);
    Member::tend_records(&member.ledger, member.own(), NOW.plus(APPROVAL_LIFETIME)).unwrap();
    assert_eq!(world.add(2, 0), Err(Reason::AwaitingApproval));
}

#[test]
fn a_voucher_for_an_id_does_not_admit_another_key() {
    let world = cluster(1, 2);
    let (member, stranger) = (&world.agents[0], &world.agents[1]);
    set(member, Approval);
    let other_key = SigningKey::from_seed([77; 32]).public();
    let voucher = handshake::issue_voucher(&member.handshake_context().local, stranger.id(), other_key, vec![], NOW);
    member.ledger.put_own(&member.author, kind::VOUCHER, &stranger.id().to_string(), &voucher).unwrap();
    assert_eq!(world.add(1, 0), Err(Reason::AwaitingApproval));
}

#[test]
fn admits_a_host_that_a_member_vouched_for_even_if_the_voucher_has_expired() {
    let world = cluster(2, 3);
    let [member, issuer, newcomer] = [0, 1, 2].map(|n| &world.agents[n]);
    set(member, Approval);
    let (local, key) = (issuer.handshake_context().local, newcomer.author.key.public());
    let voucher = handshake::issue_voucher(&local, newcomer.id(), key, vec![], UnixTime::default());
    issuer.ledger.put_own(&issuer.author, kind::VOUCHER, &newcomer.id().to_string(), &voucher).unwrap();
    assert_eq!(world.add(2, 0), Err(Reason::AwaitingApproval));
    world.take(member, issuer);
    world.add(2, 0).unwrap();
}

#[test]
fn a_handshake_that_began_before_the_mode_changed_is_not_stored() {
    let world = cluster(1, 2);
    let proven = world.prove(1, 0, Purpose::Add).unwrap();
    set(&world.agents[0], Approval);
    assert_eq!(world.agents[0].accept(proven.answered, true).unwrap_err().text, Reason::AwaitingApproval.text());
    assert!(!world.agents[0].trusts(&world.agents[1]));
}

#[test]
fn a_license_proof_is_valid_only_for_its_terms_and_its_handshake() {
    use handshake::LicenseCheck;
    let world = World::of(1);
    let (roots, document) = (&world.agents[0].roots, world.agents[0].entitlement.document.as_value());
    let mut proof = roots.prove(document, b"session").unwrap();
    assert_eq!(roots.verify_proof(&proof, b"session"), roots.verify(document));
    assert!(roots.verify(&proof).is_err() && roots.verify_proof(&proof, b"another session").is_err());
    proof["max_nodes"] = (MAX_NODES + 1).into();
    assert!(roots.verify_proof(&proof, b"session").is_err());
}
