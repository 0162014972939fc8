//! Tests which responders of a handshake are sent the secret license, and which rejections end trust in a peer.

use super::*;
use arctic_core::model::Signature;
use arctic_core::wire::handshake::{Challenge, ErrorBody, InitResponse, InitiatorPart, SessionId, decode};

fn unsigned(reason: Reason) -> Reply {
    Reply::Refused(ErrorBody { error: reason.text().into(), code: reason.code().text().into(), details: None })
}

fn reply_to(world: &mut World, machine: &mut Initiator, reply: Result<Reply, Reason>) {
    let (now, agent) = (world.now, &mut world.agents[0]);
    let here = Here { local: &agent.local, held: &agent.held, licenses: &agent.vendor };
    machine.handle_reply(here, reply, now, &mut agent.rng);
}

/// Runs a handshake from agent 0 to a mock responder that has the key of agent 1. The mock rejects
/// every license. Returns whether the mock received the license's secret signature, and why the handshake
/// failed.
fn call_mock(world: &mut World, mut machine: Initiator) -> (bool, Reason) {
    let (mock, mut rng) = (world.agents[1].local.clone(), Rng::from_seed([45; 32]));
    let signature = world.agents[0].local.license["signature"].as_str().unwrap().to_owned();
    let (mut keys, mut has_license) = (None, false);
    while let Some(call) = machine.poll_transmit() {
        let reply = match &call.request {
            Request::Identity => Reply::Identity(world.agents[1].identity()),
            Request::Init(init) => {
                let ephemeral = seal::Ephemeral::mint(&mut rng);
                let mut response = InitResponse {
                    session: SessionId(rng.bytes()),
                    peer_id: mock.peer_id,
                    public_key: mock.key.public(),
                    challenge2: Challenge(rng.bytes()),
                    ephemeral: ephemeral.public(),
                    license_id: mock.license_id,
                    cluster_id: mock.cluster_id,
                    signature: Signature([0; 64]),
                };
                response.signature = handshake::responder_transcript(init, &response).sign(&mock.key);
                keys = ephemeral.agree(&init.ephemeral, init, &response);
                Reply::Init(response)
            }
            Request::Finish(finish) => {
                let bound = responder::bound_to_finish(&finish.session, &finish.signature);
                let plain = keys.take().unwrap().to_responder.open(&finish.sealed, &bound).unwrap();
                has_license |= decode::<InitiatorPart>(&plain).unwrap().license.to_string().contains(&signature);
                unsigned(Reason::LicenseInvalid)
            }
        };
        reply_to(world, &mut machine, Ok(reply));
    }
    (has_license, failure(machine.poll_event().unwrap()).reason)
}

#[test]
fn an_unknown_responder_never_gets_the_license() {
    for is_pinned in [false, true] {
        let mut world = World::of(2);
        let pinned_key = is_pinned.then(|| world.agents[1].local.key.public());
        let machine = Initiator::new(Target { purpose: Purpose::Add, pinned_key, ..world.target(1) }, world.now);
        assert_eq!(call_mock(&mut world, machine), (false, Reason::LicenseInvalid));
    }
}

#[test]
fn a_signed_refusal_of_the_proof_does_not_reveal_the_license() {
    let mut world = World::of(2);
    world.agents[1].vendor = Vendor::new("someone else");
    let mut machine = Initiator::new(world.target(1), world.now);
    let ended = std::iter::repeat_with(|| world.step(0, &mut machine)).flatten().next().unwrap();
    assert_eq!((failure(ended).reason, world.calls.len()), (Reason::LicenseInvalid, 3));
}

#[test]
fn an_agent_before_the_oldest_supported_release_is_refused_in_both_roles() {
    for (old, expected) in [(1, Reason::TooOld), (0, Reason::UnsupportedProtocol)] {
        let mut world = World::of(2);
        let local = &mut world.agents[old].local;
        let mut body = local.record.body.clone();
        body["version"] = "v0.6.0".into();
        local.record =
            Record::sign(&local.key, local.peer_id, kind::PEER, &local.peer_id.to_string(), 2, body).unwrap();

        let mut machine = Initiator::new(world.target(1), world.now);
        let ended = std::iter::repeat_with(|| world.step(0, &mut machine)).flatten().next().unwrap();
        let failed = failure(ended);
        assert_eq!((failed.reason, failed.attempts, failed.ends_trust(false)), (expected, 1, false));
    }
}

#[test]
fn an_old_responder_is_sent_nothing_and_the_error_names_the_step() {
    let mut world = World::of(2);
    let old = Identity { version: "v0.6.0".into(), ..world.agents[1].identity() };
    let mut machine = Initiator::new(world.target(1), world.now);
    machine.poll_transmit().unwrap();
    reply_to(&mut world, &mut machine, Ok(Reply::Identity(old)));

    assert_eq!(machine.poll_transmit(), None);
    let refused = arctic_core::model::Refused::from(&failure(machine.poll_event().unwrap()));
    assert!(refused.text.contains("before 0.7.0") && refused.hint.unwrap().contains("upgrade every host"));
}

/// Makes agent 0 renew its trust in agent 1 while `forge` may replace each response.
fn renew(world: &mut World, mut forge: impl FnMut(&Request) -> Option<Reply>) -> Failure {
    let target = Target { expected_peer: Some(world.id(1)), ..world.target(1) };
    let mut machine = Initiator::new(target, world.now);
    while let Some(call) = machine.poll_transmit() {
        let reply = forge(&call.request).map_or_else(|| world.deliver(0, &call), Ok);
        reply_to(world, &mut machine, reply);
    }
    failure(machine.poll_event().unwrap())
}

#[test]
fn an_unsigned_refusal_never_ends_trust() {
    for reason in [Reason::Revoked, Reason::NodeLimitExceeded, Reason::LicenseMismatch, Reason::AwaitingApproval] {
        for path in [handshake::IDENTITY_PATH, handshake::INIT_PATH, handshake::FINISH_PATH] {
            let mut world = World::of(2);
            world.befriend(0, 1);
            let failed = renew(&mut world, |request| (request.path() == path).then(|| unsigned(reason)));
            assert_eq!((failed.reason, failed.ends_trust(false)), (reason, false), "{path}");
        }
    }
}

#[test]
fn an_identity_response_with_a_revoked_key_does_not_end_trust() {
    let mut world = World::of(3);
    world.befriend(0, 1);
    let (removed, key) = (world.id(2), world.agents[2].local.key.public());
    world.agents[0].held.revoke(removed, key);
    let forged = Identity { public_key: Some(key), ..world.agents[1].identity() };
    let failed = renew(&mut world, |_| Some(Reply::Identity(forged.clone())));
    assert_eq!((failed.reason, failed.ends_trust(false)), (Reason::Revoked, false));
}

#[test]
fn a_signed_refusal_ends_trust_in_its_own_handshake_only() {
    let mut world = World::of(2);
    world.befriend(0, 1);
    let (id, key) = (world.id(0), world.agents[0].local.key.public());
    world.agents[1].held.revoke(id, key);
    let mut sent = None;
    let genuine = renew(&mut world, |request| {
        if let Request::Init(init) = request {
            sent = Some(serde_json::to_vec(init).unwrap());
        }
        None
    });
    assert!(genuine.ends_trust(true));

    let recorded = world.serve_init(0, 1, &sent.unwrap()).unwrap_err().to_body();
    let replay = |request: &Request| matches!(request, Request::Init(_)).then(|| Reply::Refused(recorded.clone()));
    let replayed = renew(&mut world, replay);
    assert_eq!((replayed.reason, replayed.ends_trust(false)), (Reason::Revoked, false));
}
