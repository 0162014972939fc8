//! Tests for instances of one identity: restarts, two instances that run at once (cluster.md §7), and shutdown notices.

use super::network::{Faults, Identity, Network, facts, machine};
use crate::gossip::{Event, Facts, Gossip, Reject, SILENCE_LIMIT};
use arctic_core::{
    model::{Mono, PeerStatus, UnixTime},
    wire::gossip::{Heartbeat, Op, PushRequest, Reply, Request},
};
use std::time::Duration;

fn copy(instance: &str, starts: u64) -> Facts {
    Facts { instance: instance.into(), starts, ..facts() }
}

/// Builds the heartbeat that an instance of `who` sends to `to`.
fn beat(who: &Identity, facts: Facts, to: &Gossip, peer: &Identity) -> Heartbeat {
    let mut sender = machine(who, vec![], &[peer]);
    sender.handle_facts(facts, Mono::default());
    Heartbeat { digests: to.digests(), ..sender.heartbeat() }
}

struct Scene {
    local: Identity,
    peer: Identity,
    gossip: Gossip,
    now: Mono,
}

impl Scene {
    /// Creates a test setup in which the local peer has accepted the agent instance "old" as the other peer.
    fn new() -> Self {
        let [local, peer] = [1, 2].map(Identity::numbered);
        let gossip = machine(&local, vec![], &[&peer]);
        let mut scene = Self { local, peer, gossip, now: Mono::from_ms(2_000) };
        scene.say("old", 3).unwrap();
        scene.answer("old", 3);
        scene
    }

    fn pass(&mut self, secs: u64) {
        self.now = self.now + Duration::from_secs(secs);
        self.gossip.handle_timeout(self.now);
    }

    fn say(&mut self, instance: &str, starts: u64) -> Result<Reply, Reject> {
        let heartbeat = beat(&self.peer, copy(instance, starts), &self.gossip, &self.local);
        self.gossip.handle_request(self.peer.id, &Request::Heartbeat(heartbeat), self.now)
    }

    /// Responds to the pending heartbeat as the given agent instance of the other peer. Returns false if no heartbeat
    /// is pending.
    fn answer(&mut self, instance: &str, starts: u64) -> bool {
        let calls: Vec<_> = std::iter::from_fn(|| self.gossip.poll_transmit()).collect();
        let is_out = calls.iter().any(|t| t.request.op() == Op::Heartbeat);
        if is_out {
            let reply = Reply::Heartbeat(beat(&self.peer, copy(instance, starts), &self.gossip, &self.local));
            self.gossip.handle_reply(self.peer.id, Ok(&reply), self.now).unwrap();
        }
        is_out
    }

    /// Sends the heartbeat with which the given agent instance announces its shutdown.
    fn say_stopping(&mut self, instance: &str, starts: u64) -> Result<Reply, Reject> {
        let heartbeat = beat(&self.peer, copy(instance, starts), &self.gossip, &self.local);
        let last = Request::Heartbeat(Heartbeat { stopping: true, ..heartbeat });
        self.gossip.handle_request(self.peer.id, &last, self.now)
    }

    /// Returns the changes of the peer's status that were reported since the last call.
    fn statuses(&mut self) -> Vec<PeerStatus> {
        let events = std::iter::from_fn(|| self.gossip.poll_event());
        events.filter_map(|e| if let Event::PeerStatus { status, .. } = e { Some(status) } else { None }).collect()
    }

    fn has_stopped(&self) -> bool {
        self.gossip.peer_view(self.peer.id).unwrap().has_stopped
    }

    fn reports(&mut self) -> usize {
        std::iter::from_fn(|| self.gossip.poll_event()).filter(|e| matches!(e, Event::TwoCopies(_))).count()
    }
}

#[test]
fn accepts_a_restarted_peer_after_one_heartbeat() {
    let mut scene = Scene::new();
    scene.pass(3);
    assert_eq!(scene.say("new", 4), Err(Reject::Unsettled));
    assert!(scene.answer("new", 4), "the peer gets a heartbeat immediately");
    assert!(scene.say("new", 4).is_ok());
    assert_eq!(scene.reports(), 0);
    assert!(!scene.gossip.peer_view(scene.peer.id).unwrap().has_two_copies);
}

/// Two running agents with one identity are reported (invariant C4 and scenario 18 of simulation.md).
#[test]
fn rejects_and_reports_a_second_instance_and_keeps_the_first() {
    let mut scene = Scene::new();
    scene.pass(3);
    assert_eq!(scene.say("clone", 9), Err(Reject::Unsettled));
    scene.pass(1);
    assert!(scene.answer("old", 3));
    assert_eq!(scene.reports(), 1);
    for _ in 0..20 {
        scene.pass(5);
        assert_eq!(scene.say("clone", 9), Err(Reject::IdentityConflict));
        let records = vec![scene.peer.service("s", 50)].into();
        let push = PushRequest { instance: "clone".into(), records, hops: 0, digests: scene.gossip.digests() };
        let refused = scene.gossip.handle_request(scene.peer.id, &Request::Push(push), scene.now);
        assert_eq!(refused, Err(Reject::IdentityConflict));
        scene.say("old", 3).unwrap();
        scene.answer("old", 3);
    }
    assert!(scene.gossip.peer_view(scene.peer.id).unwrap().has_two_copies);
    assert_eq!(scene.reports(), 0, "once");
    // The first instance goes silent. After 30 s, the instance with the higher start counter replaces it.
    scene.pass(SILENCE_LIMIT.as_secs() - 1);
    assert_eq!(scene.say("clone", 9), Err(Reject::IdentityConflict));
    scene.pass(1);
    assert!(scene.say("clone", 9).is_ok());
    scene.pass(61);
    assert!(!scene.gossip.peer_view(scene.peer.id).unwrap().has_two_copies);
}

#[test]
fn stops_reporting_a_second_instance_that_announces_its_shutdown() {
    let mut scene = Scene::new();
    scene.pass(3);
    assert_eq!(scene.say("clone", 9), Err(Reject::Unsettled));
    scene.pass(1);
    assert!(scene.answer("old", 3));
    let are_two = |scene: &Scene| scene.gossip.peer_view(scene.peer.id).unwrap().has_two_copies;
    assert!(are_two(&scene));
    assert_eq!(scene.say_stopping("clone", 9), Err(Reject::IdentityConflict));
    assert!(!are_two(&scene) && !scene.has_stopped());
    assert!(scene.say("old", 3).is_ok());
}

#[test]
fn a_peer_that_announces_its_shutdown_is_unhealthy_until_it_restarts() {
    let mut scene = Scene::new();
    assert_eq!(scene.statuses(), [PeerStatus::Healthy]);
    scene.pass(10);
    let calls: Vec<_> = std::iter::from_fn(|| scene.gossip.poll_transmit()).collect();
    assert!(calls.iter().any(|t| t.request.op() == Op::Heartbeat));
    scene.say_stopping("old", 3).unwrap();
    assert_eq!((scene.statuses(), scene.has_stopped()), (vec![PeerStatus::Unhealthy], true));
    // These messages were still in flight when the peer stopped.
    scene.say("old", 3).unwrap();
    let late = Reply::Heartbeat(beat(&scene.peer, copy("old", 3), &scene.gossip, &scene.local));
    scene.gossip.handle_reply(scene.peer.id, Ok(&late), scene.now).unwrap();
    assert_eq!((scene.statuses(), scene.has_stopped()), (vec![], true));
    scene.pass(1);
    scene.say("new", 4).unwrap();
    assert_eq!((scene.statuses(), scene.has_stopped()), (vec![PeerStatus::Healthy], false));
    assert_eq!(
        scene.say_stopping("old", 3),
        Err(Reject::Unsettled),
        "a late shutdown notice from the previous instance is rejected"
    );
    assert!(!scene.has_stopped());
}

#[test]
fn the_shutdown_notice_goes_to_healthy_peers_and_older_agents_can_read_it() {
    let mut scene = Scene::new();
    let words = scene.gossip.last_words(scene.now);
    assert_eq!(words.iter().map(|word| word.to).collect::<Vec<_>>(), [scene.peer.id]);
    let Request::Heartbeat(word) = &words[0].request else { panic!("the shutdown notice is not a heartbeat") };
    assert!(word.stopping);
    let usual = Request::Heartbeat(scene.gossip.heartbeat()).encode();
    assert!(
        !String::from_utf8(usual).unwrap().contains("stopping"),
        "an ordinary heartbeat has no field that older agents do not know"
    );
    scene.pass(SILENCE_LIMIT.as_secs());
    assert!(scene.gossip.last_words(scene.now).is_empty());
}

#[test]
fn an_instance_with_older_state_waits_longer_unless_it_responds_at_the_endpoint() {
    let mut scene = Scene::new();
    scene.pass(SILENCE_LIMIT.as_secs());
    assert_eq!(scene.say("restored", 2), Err(Reject::Unsettled));
    scene.pass(270);
    assert!(scene.say("restored", 2).is_ok());
    let mut scene = Scene::new();
    scene.pass(1);
    assert_eq!(scene.say("restored", 2), Err(Reject::Unsettled));
    assert!(scene.answer("restored", 2));
    assert!(scene.say("restored", 2).is_ok());
}

#[test]
fn an_instance_that_most_peers_reject_is_contested_until_they_accept_it() {
    let peers: Vec<_> = (2..5).map(Identity::numbered).collect();
    let local = Identity::numbered(1);
    let mut gossip = machine(&local, vec![], &peers.iter().collect::<Vec<_>>());
    let contested = |gossip: &mut Gossip| {
        std::iter::from_fn(|| gossip.poll_event())
            .filter_map(|e| if let Event::Contested(is) = e { Some(is) } else { None })
            .collect::<Vec<_>>()
    };
    let at = Mono::from_ms;
    let accept = |gossip: &mut Gossip, by: &Identity, now| {
        gossip.handle_sync(now);
        while gossip.poll_transmit().is_some() {}
        let reply = Reply::Heartbeat(beat(by, copy("x", 1), gossip, &local));
        gossip.handle_reply(by.id, Ok(&reply), now).unwrap();
    };
    accept(&mut gossip, &peers[1], at(1_000));
    // A single rejection may be caused by a restart, and a single peer may be hostile.
    for ms in [1_000, 12_000] {
        gossip.handle_identity_refusal(peers[0].id, at(ms));
    }
    gossip.handle_identity_refusal(peers[2].id, at(12_000));
    assert!(contested(&mut gossip).is_empty());
    gossip.handle_identity_refusal(peers[2].id, at(22_000));
    assert_eq!(contested(&mut gossip), [true]);
    accept(&mut gossip, &peers[0], at(80_000));
    assert_eq!(contested(&mut gossip), [false]);
}

/// A peer's wrong clock does not affect gossip, because the time in a heartbeat is used only by the license checks
/// (simulation scenario 8).
#[test]
fn a_peer_clock_that_is_years_ahead_does_not_affect_gossip() {
    let run = |secs: u64| {
        let mut scene = Scene::new();
        let far = Facts { time: UnixTime::from_secs(secs), ..copy("old", 3) };
        let heartbeat = beat(&scene.peer, far, &scene.gossip, &scene.local);
        scene.gossip.handle_request(scene.peer.id, &Request::Heartbeat(heartbeat), scene.now).unwrap();
        scene.pass(12);
        let time = scene.gossip.peer_view(scene.peer.id).unwrap().heard.unwrap().time;
        format!("{:?}", scene.gossip).replace(&format!("{time:?}"), "T")
    };
    assert_eq!(run(1_789_999_000), run(3_500_000_000));
}

#[test]
fn restarts_in_a_running_cluster_cause_no_identity_conflict() {
    let mut network = Network::new(4, 3, Faults { loss_percent: 5, latency_max_ms: 200, repeat_percent: 0 });
    network.run_for(Duration::from_secs(30));
    for round in 0..12 {
        network.restart(round % 4);
        network.write(round % 4, "s", false);
        network.run_for(Duration::from_secs(7));
        assert!(network.nodes.iter().all(|n| !n.contested));
    }
    network.faults = Faults::NONE;
    network.run_for(Duration::from_secs(60));
    assert!(network.is_equal());
    for node in &network.nodes {
        for other in &network.nodes {
            let view = node.gossip.peer_view(other.who.id);
            assert!(view.is_none_or(|v| !v.has_two_copies && v.heard.unwrap().instance == other.facts.instance));
        }
    }
}

#[test]
fn a_peers_clock_is_extrapolated_from_its_last_heartbeat_not_from_its_last_message() {
    let mut scene = Scene::new();
    scene.say("old", 3).unwrap();
    let later = Duration::from_secs(3);
    let digests = scene.gossip.digests();
    let push = PushRequest { instance: "old".into(), records: Vec::new().into(), hops: 0, digests };
    scene.gossip.handle_request(scene.peer.id, &Request::Push(push), scene.now + later).unwrap();
    assert_eq!(scene.gossip.peer_times(scene.now + later).collect::<Vec<_>>(), [facts().time.plus(later)]);
}
