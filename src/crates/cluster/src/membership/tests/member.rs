//! Tests membership decisions and their follow-up actions, as the agent and the simulator run them.

use super::*;
use crate::gossip::Event;
use arctic_core::{
    model::{Code, PeerStatus},
    wire::record::{CredentialBody, RecordKey},
};

fn start(agent: &Agent) -> Member {
    let facts = facts(&agent.ledger, agent.own(), "instance", NOW).unwrap();
    Member::start(&agent.ledger, &agent.author, facts, Rng::from_seed([3; 32]), MONO).unwrap()
}

fn commit(agent: &Agent, event: &Event) -> Vec<FollowUp> {
    Member::commit(&agent.ledger, agent.own(), event, NOW).unwrap()
}

#[test]
fn a_gossip_event_stays_at_the_head_of_the_queue_until_it_is_committed() {
    let world = World::of(2);
    world.add(0, 1).unwrap();
    let [zero, one] = &world.agents[..] else { unreachable!() };
    let mut member = start(zero);
    remove_peer(&one.ledger, &one.author, zero.id(), NOW).unwrap().unwrap();
    let removal = one.ledger.records_of(kind::REVOCATION).unwrap();
    let steps = Member::take_refusal(&zero.ledger, zero.own(), one.id(), &removal).unwrap();
    assert_eq!(steps, [FollowUp::Trust(removal)]);
    member.follow(&zero.ledger, steps, MONO).unwrap();
    let event = member.next_event().unwrap();
    assert!(matches!(&*event, Event::Revoked { peer, .. } if *peer == zero.id()), "{event:?}");
    assert!(member.is_ahead() && member.next_event() == Some(event.clone()));
    let steps = commit(zero, &event);
    member.follow(&zero.ledger, steps, MONO).unwrap();
    member.committed();
    assert!(!member.is_ahead() && member.next_event() != Some(event));
    assert!(!zero.trusts(one) && member.gossip.peer_view(one.id()).is_none());
}

#[test]
fn a_refusal_without_a_valid_revocation_triggers_a_new_handshake() {
    let world = World::of(2);
    world.add(0, 1).unwrap();
    let [zero, one] = &world.agents[..] else { unreachable!() };
    let mut member = start(zero);
    let steps = Member::take_refusal(&zero.ledger, zero.own(), one.id(), &[]).unwrap();
    assert!(member.follow(&zero.ledger, steps.clone(), MONO).unwrap(), "a handshake is due");
    assert_eq!(member.attempts.take_due(9, MONO).len(), 1);
    assert!(!member.follow(&zero.ledger, steps, MONO).unwrap(), "only one handshake runs at a time");
}

#[test]
fn merging_a_revocation_deletes_the_revoked_local_credential() {
    let world = World::of(2);
    world.add(0, 1).unwrap();
    let [zero, one] = &world.agents[..] else { unreachable!() };
    let credential = zero.ledger.records_of(kind::CREDENTIAL).unwrap().remove(0);
    let client = credential.body_as::<CredentialBody>().unwrap().client_id;
    revoke_credential(&one.ledger, &one.author, zero.id(), client, NOW).unwrap();
    commit(zero, &Event::Merge(one.ledger.records_of(kind::REVOCATION).unwrap()));
    assert!(zero.ledger.record(&credential.key).unwrap().unwrap().deleted);
}

#[test]
fn withdrawing_the_last_voucher_drops_the_candidate_and_its_handshake() {
    let world = World::of(3);
    world.add(0, 1).unwrap();
    world.add(1, 2).unwrap();
    let [zero, one, two] = &world.agents[..] else { unreachable!() };
    let word = RecordKey { kind: kind::VOUCHER.into(), id: two.id().to_string(), owner: one.id() };
    let record = one.ledger.record(&word).unwrap().unwrap();
    let mut member = start(zero);
    assert_eq!(commit(zero, &Event::Merge(vec![record.clone()])), []);
    let steps = commit(zero, &Event::Vouched(Box::new(record.body_as().unwrap())));
    assert!(matches!(&steps[..], [FollowUp::Vouched(peer, _)] if *peer == two.id()));
    assert!(member.follow(&zero.ledger, steps, MONO).unwrap());
    let proven = world.prove(0, 2, Purpose::Join).unwrap().initiated;
    let withdrawn = one.ledger.delete_own(&one.author, kind::VOUCHER, &word.id).unwrap();
    let steps = commit(zero, &Event::Merge(vec![withdrawn]));
    member.follow(&zero.ledger, steps, MONO).unwrap();
    assert!(zero.ledger.peer(two.id()).unwrap().is_none());
    assert_eq!(member.attempts.status(two.id()), PeerStatus::Discovered);
    let late = Acceptance { accepted: proven, begun: By::Agent, now: NOW };
    let refused = Member::accept(&zero.ledger, zero.own(), &late).unwrap_err();
    assert_eq!(refused.code, Code::HandshakeFailed);
    let added = Acceptance { begun: By::Operator(None), ..late };
    Member::accept(&zero.ledger, zero.own(), &added).unwrap();
    assert!(zero.trusts(two));
}
