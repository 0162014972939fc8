//! Fuzzes a relay and a peer with the datagrams of NAT traversal.

use crate::{Target, key, peer_id, rng, steps};
use arctic_compat::{
    kcp::connection::NetworkPath,
    traversal::{
        Action, Member, Paths, Relay, TICK,
        wire::{Kind, Message, PairKeys, Subject, Token},
    },
};
use arctic_core::model::Mono;
use std::net::SocketAddr;

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that gives its body to the relay and to the peer as a datagram.
const DATAGRAM: u8 = 0;
/// Fuzz steps that first encrypt their body with the keys of a member, as the message of that name.
const REGISTER: u8 = 1;
const OBSERVED: u8 = 2;
const PROBE: u8 = 3;
/// A fuzz step that runs the peer's timers.
const WAIT: u8 = 4;

/// Host 1 is both the relay and the peer under test. Host 2 sends, and is its peer and its relay.
fn run(input: &[u8]) -> usize {
    let (mut now, from): (_, SocketAddr) = (Mono::from_ms(1000), ([192, 0, 2, 2], 61_000).into());
    let [own, other, third] = [1, 2, 3].map(|host| key(host).x25519_public().0);
    let (keys, mut nonces) = (PairKeys::new(&key(2).x25519_secret(), &own), rng(2));
    let mut relay = Relay::new(key(1).x25519_secret(), rng(1));
    relay.trust(&[(other, peer_id(2)), (third, peer_id(3))].into());
    let mut paths = Paths::new(now, key(1).x25519_secret(), peer_id(2), &other, rng(3));
    paths.set_relay(now, Some(Member { key: other, addresses: vec![from] }));
    let mut responses = 0;
    for (operation, body) in steps::split(input, WAIT + 1) {
        let kind = match operation {
            REGISTER => Some(Kind::Register),
            OBSERVED => Some(Kind::Observed),
            PROBE => Some(Kind::Probe),
            DATAGRAM => None,
            _ => {
                now = now + TICK;
                paths.tick(now);
                while paths.poll_action().is_some() {}
                continue;
            }
        };
        if let Some(message) = kind.and_then(|kind| Message::decode(kind, body)) {
            let (kind, encoded) = message.encode();
            assert_eq!(Message::decode(kind, &encoded), Some(message), "a message survives a round trip");
        }
        let datagram = kind.map_or(body.to_vec(), |kind| keys.seal_body(kind, body.to_vec(), &mut nonces));
        let relayed = relay.handle_datagram(now, NetworkPath { remote: from, local: None }, &datagram);
        let mut sent: Vec<_> = relayed.map(|(path, bytes)| (path.remote, bytes)).into_iter().collect();
        paths.handle_datagram(now, from, &datagram);
        while let Some(Action::Send { to, datagram, .. }) = paths.poll_action() {
            sent.push((to, datagram));
        }
        assert!(sent.iter().all(|(to, _)| *to == from), "nothing goes to an address that has not been validated");
        assert!(sent.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() <= datagram.len(), "nothing is amplified");
        assert_eq!(paths.route(), None, "only the echo of a challenge validates a path");
        responses += sent.len();
    }
    responses
}

fn seeds() -> Vec<Vec<u8>> {
    let (token, public) = (Some(Token([7; 8])), SocketAddr::from(([203, 0, 113, 1], 4000)));
    let body = |echo, subject| Message { challenge: token, echo, subject }.encode().1;
    vec![steps::join([
        (WAIT, vec![]),
        (REGISTER, body(None, Subject::Register(peer_id(3)))),
        (OBSERVED, body(token, Subject::Observed(public))),
        (PROBE, body(token, Subject::Probe { is_relayed: true, public: Some(public) })),
        (DATAGRAM, vec![8, 0, 0, 0, 1]),
    ])]
}
