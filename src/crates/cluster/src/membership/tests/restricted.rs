//! Tests that a restricted member takes no other member's key, and keeps no host from recovering.

use super::*;
use arctic_core::model::X25519Public;

/// Gives agent `n` an empty database and bootstraps it with its old key.
fn bootstrap_again(world: &mut World, n: usize, id: fn(PeerId) -> PeerId) {
    let author = Author { peer_id: id(world.agents[n].id()), ..world.agents[n].author.clone() };
    world.agents[n] = world.bootstrap(n, author, MAX_NODES, &mut Rng::from_seed([100 + n as u8; 32]));
}

/// Creates the administrators 0, 1 and 4 and the restricted members 2 and 3, which have not met yet.
fn hosts() -> World {
    let mut world = World::of(5);
    [2, 3].into_iter().for_each(|n| bootstrap_again(&mut world, n, PeerId::restricted));
    world
}

/// Makes a cluster of all hosts but the last.
fn join(world: &World) {
    for n in 1..4 {
        let (first, key) = (&world.agents[0], world.agents[n].author.key.public());
        approve_key(&first.ledger, &first.author, key, true, NOW).unwrap();
        world.add(n, 0).unwrap();
    }
    world.gossip();
}

fn peer_record(agent: &Agent) -> Record {
    agent.handshake_context().local.record
}

/// Writes an agent's `peer` record without the proof of its X25519 key.
fn drop_proof(agent: &Agent) {
    let body = agent.ledger.peer(agent.id()).unwrap().unwrap().body;
    agent.ledger.put_own(&agent.author, kind::PEER, &agent.id().to_string(), &body).unwrap();
}

fn copy_key(thief: &Agent, victim: &Agent) {
    let mut body = peer_record(thief).body;
    for field in ["x25519_key", "x25519_proof"] {
        body[field] = peer_record(victim).body[field].clone();
    }
    thief.ledger.put_own(&thief.author, kind::PEER, &thief.id().to_string(), &body).unwrap();
}

fn holders(at: &Agent, key: X25519Public) -> Vec<PeerId> {
    let peers = at.ledger.trusted_peers().unwrap().into_iter();
    peers.filter(|peer| peer.body.as_ref().unwrap().x25519_key == key).map(|peer| peer.peer_id).collect()
}

#[test]
fn a_copied_x25519_key_stays_with_its_owner_whichever_record_arrives_first() {
    for (thief, victim) in [(2, 1), (2, 3), (3, 2), (1, 2)] {
        let world = hosts();
        let [first, thief, victim, late] = [0, thief, victim, 4].map(|n| &world.agents[n]);
        join(&world);
        copy_key(thief, victim);
        // A later administrator meets the thief before the victim.
        world.add(0, 4).unwrap();
        late.ledger.put_peer(&first.ledger.peer(thief.id()).unwrap().unwrap()).unwrap();
        late.ledger.put_verified(&peer_record(thief)).unwrap();
        Member::tend_records(&late.ledger, late.own(), NOW.plus(Duration::from_secs(60))).unwrap();
        world.gossip();
        for agent in &world.agents {
            Member::tend_records(&agent.ledger, agent.own(), NOW).unwrap();
            assert_eq!(holders(agent, victim.author.key.x25519_public()), [victim.id()]);
        }
    }
}

#[test]
fn nobody_keeps_a_copied_key_until_its_owner_publishes_a_proof() {
    let world = hosts();
    let [first, thief, victim] = [0, 2, 3].map(|n| &world.agents[n]);
    join(&world);
    drop_proof(victim);
    copy_key(thief, victim);
    world.gossip();
    assert_eq!(holders(first, victim.author.key.x25519_public()), []);
    let own = victim.ledger.peer(victim.id()).unwrap().unwrap();
    let settings = OwnSettings { endpoints: vec![], data_ports: DataPorts::default(), api_access: ApiAccess::Public };
    publish_settings(&victim.ledger, &victim.author, own, &settings, victim.entitlement.document.license_id()).unwrap();
    world.gossip();
    assert_eq!(holders(first, victim.author.key.x25519_public()), [victim.id()]);
}

/// Lets a member repeat its handshake with a host, and then send that host the records which it accepts.
fn call(world: &World, from: usize, to: usize) -> Result<(), Reason> {
    let (member, host) = (&world.agents[from], &world.agents[to]);
    host.accept(world.prove(from, to, Purpose::Join)?.answered, true).unwrap();
    merge_records(&host.ledger, &host.author, &member.ledger.records_since(host.id(), 0).unwrap()).unwrap();
    world.take(host, member);
    Ok(())
}

#[test]
fn a_host_recovers_from_its_key_whichever_member_calls_first_and_then_admits_no_stranger() {
    for callers in [[0, 2, 3], [2, 0, 3], [2, 3, 0]] {
        let mut world = hosts();
        join(&world);
        bootstrap_again(&mut world, 1, |id| id);
        for caller in callers {
            assert_eq!(call(&world, caller, 1), Ok(()), "{callers:?}");
            if caller != 0 {
                assert_eq!(world.add(4, 1), Err(Reason::AwaitingApproval));
            }
        }
    }
}

#[test]
fn a_restricted_member_recovers_from_its_key_once_an_administrator_calls() {
    let mut world = hosts();
    join(&world);
    bootstrap_again(&mut world, 3, |id| id);
    assert_eq!(call(&world, 2, 3), Err(Reason::AwaitingApproval));
    assert_eq!([0, 2, 1].map(|caller| call(&world, caller, 3)), [Ok(()); 3]);
    assert_eq!(world.add(4, 3), Err(Reason::AwaitingApproval));
}
