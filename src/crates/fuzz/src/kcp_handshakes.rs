//! Fuzzes the `kcp` state machine, which both accepts and opens sessions, with handshake messages and packet headers.

use crate::{Target, key, peer_id, rng, steps};
use arctic_compat::kcp::{
    endpoint::{Endpoint, Event, Reject},
    fuzzing::Peer,
};
use arctic_core::model::Mono;
use arctic_transport::{
    budget::Budget,
    packet::{COMMON_MTU_BYTES, MTU_BYTES},
};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that gives its body to the `kcp` state machine as a datagram.
const RAW: u8 = 0;
/// A fuzz step that gives its body to the `kcp` state machine as a datagram, with a valid MAC appended.
const WITH_MAC: u8 = 1;
/// A fuzz step that delivers an authentic handshake initiation. Its body is a 32-bit sender index, followed by the
/// payload to encrypt.
const INITIATION: u8 = 2;
/// A fuzz step that delivers an authentic response to the `kcp` state machine's last handshake initiation. Its body is
/// a 32-bit sender index, followed by the response's flags.
const RESPONSE: u8 = 3;
/// A fuzz step that delivers an authentic `kcp` packet. Its body is a 64-bit packet number, followed by the payload.
const PACKET: u8 = 4;
/// A fuzz step that makes the `kcp` state machine open a session.
const CONNECT: u8 = 5;
/// A fuzz step that advances the time. Its body is an 8-bit number of seconds.
const WAIT: u8 = 6;
const OPERATIONS: u8 = 7;

const LOCAL: u8 = 1;
const REMOTE: u8 = 2;
const REMOTE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, REMOTE)), 61000);
const INITIATION_TYPE: u8 = 1;
const RESPONSE_TYPE: u8 = 2;
const MAC_BYTES: usize = 16;
/// A valid payload of a `kcp` handshake initiation: a session id, followed by the flags that the current release sends.
const VALID_PAYLOAD: &[u8] = b"0123456789abcdef\x16";

/// Runs one fuzz input, and returns the number of `kcp` sessions that were established.
fn run(input: &[u8]) -> usize {
    let mut link = Link::new();
    for (operation, mut body) in steps::split(input, OPERATIONS) {
        let index = |body: &mut &[u8]| u32::from_be_bytes(steps::take(body));
        let datagram = match operation {
            RAW => Some(body.to_vec()),
            WITH_MAC => Some(link.peer.with_mac(body.to_vec())),
            INITIATION => link.peer.initiation(index(&mut body), body),
            RESPONSE => link.peer.response(&link.last_initiation, index(&mut body), steps::take::<1>(&mut body)[0]),
            PACKET => link.peer.packet(u64::from_be_bytes(steps::take(&mut body)), body),
            CONNECT => {
                link.endpoint.connect(link.now, link.remote_key, &[REMOTE_ADDRESS]);
                None
            }
            WAIT => {
                link.now = link.now + Duration::from_secs(steps::take::<1>(&mut body)[0].into());
                link.endpoint.handle_timeout(link.now);
                None
            }
            _ => unreachable!(),
        };
        match datagram {
            Some(datagram) => link.receive(&datagram),
            None => _ = link.transmit(),
        }
    }
    // Checking that a valid handshake still works costs a key exchange, so the check runs only after a rejection that
    // also cost one.
    if link.has_failed_handshake {
        let initiation = link.peer.initiation(1, VALID_PAYLOAD).unwrap();
        let outcome = link.endpoint.handle_datagram(link.now, REMOTE_ADDRESS, None, &initiation);
        assert_eq!(outcome, Ok(()), "a rejected handshake has blocked a valid one");
    }
    link.established
}

struct Link {
    endpoint: Endpoint,
    peer: Peer,
    remote_key: [u8; 32],
    now: Mono,
    last_initiation: Vec<u8>,
    has_failed_handshake: bool,
    established: usize,
}

impl Link {
    fn new() -> Self {
        let (local, remote, budget) = (key(LOCAL), key(REMOTE), Budget::for_memory(1 << 30));
        let mut endpoint = Endpoint::with_budget(local.x25519_secret(), true, rng(3), Default::default(), budget);
        let remote_key = remote.x25519_public().0;
        endpoint.trust([(remote_key, peer_id(REMOTE))].into());
        let (peer, now) = (Peer::new(&remote, local.x25519_public().0, rng(4)), Mono::from_ms(1000));
        Self { endpoint, peer, remote_key, now, last_initiation: vec![], has_failed_handshake: false, established: 0 }
    }

    fn receive(&mut self, datagram: &[u8]) {
        let outcome = self.endpoint.handle_datagram(self.now, REMOTE_ADDRESS, None, datagram);
        let answered_bytes = self.transmit();
        self.has_failed_handshake |= outcome == Err(Reject::Handshake);
        match outcome {
            Ok(()) => {
                let is_initiation = datagram[0] == INITIATION_TYPE;
                assert!(!is_initiation || answered_bytes <= datagram.len(), "the endpoint amplifies an initiation");
                let again = self.endpoint.handle_datagram(self.now, REMOTE_ADDRESS, None, datagram);
                assert!(again.is_err(), "a replayed datagram is accepted");
            }
            // An authentic packet completes the handshake even if its frames are invalid.
            Err(Reject::Violation(_)) => {}
            Err(_) => assert_eq!(answered_bytes, 0, "the endpoint responds to a rejected datagram"),
        }
    }

    /// Passes all datagrams that the fuzzed `kcp` state machine sends to its simulated peer, and returns their total
    /// size in bytes.
    fn transmit(&mut self) -> usize {
        let (mut datagram, mut bytes) = (vec![], 0);
        while self.endpoint.poll_transmit(self.now, &mut datagram).is_some() {
            assert!(datagram.len() <= MTU_BYTES);
            match datagram[0] {
                INITIATION_TYPE => self.last_initiation = datagram.clone(),
                RESPONSE_TYPE => _ = self.peer.take_response(&datagram),
                _ => {}
            }
            bytes += datagram.len();
            datagram.clear();
        }
        while let Some(event) = self.endpoint.poll_event() {
            self.established += usize::from(matches!(event, Event::Established(_)));
        }
        bytes
    }
}

fn seeds() -> Vec<Vec<u8>> {
    const PING: u8 = 1;
    const CONNECTION_CLOSE: u8 = 6;
    let initiation = [&[0, 0, 0, 1], VALID_PAYLOAD].concat();
    let [first, second] = [0, 1].map(|number| steps::numbered(number, &[PING]));
    let with_short_header = steps::numbered(2, &[PING; COMMON_MTU_BYTES]);
    let close = steps::numbered(3, &[CONNECTION_CLOSE]);
    let (new_session, known_session) = ([0, 0, 0, 2, 0x16], [0, 0, 0, 3, 0x17]);

    let mut link = Link::new();
    let raw_initiation = link.peer.initiation(1, VALID_PAYLOAD).unwrap();
    link.receive(&raw_initiation);
    let raw_packet = link.peer.packet(0, &[PING]).unwrap();
    let mut link = Link::new();
    link.endpoint.connect(link.now, link.remote_key, &[REMOTE_ADDRESS]);
    link.transmit();
    let raw_response = link.peer.response(&link.last_initiation, 2, 0).unwrap();

    let scripts: [&[(u8, &[u8])]; 6] = [
        &[(RAW, &raw_initiation), (RAW, &raw_packet)],
        &[(WITH_MAC, &raw_initiation[..raw_initiation.len() - MAC_BYTES]), (RAW, &raw_packet)],
        &[(CONNECT, &[]), (WITH_MAC, &raw_response[..raw_response.len() - MAC_BYTES])],
        &[(INITIATION, &initiation), (PACKET, &first), (PACKET, &with_short_header), (PACKET, &close)],
        &[(INITIATION, &initiation), (PACKET, &first), (WAIT, &[120]), (INITIATION, &initiation), (PACKET, &second)],
        &[(CONNECT, &[]), (RESPONSE, &new_session), (PACKET, &first), (WAIT, &[121]), (RESPONSE, &known_session)],
    ];
    scripts.map(|script| steps::join(script.iter().copied())).into()
}
