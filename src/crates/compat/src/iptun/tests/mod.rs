//! Tests that connect WireGuard sessions to each other, without a kernel.

mod congestion;
mod costs;
mod mtu;
mod network;
mod paths;
mod repair;
mod replay;
mod timers;
mod wire;

use super::{
    outbox::Outbox,
    paths::SILENT_TICKS,
    sessions::{Received, Sessions},
};
use arctic_core::{
    model::{DataPorts, Endpoint, Mono, PeerId, Rng, SigningKey, UnixTime},
    routing::PeerPath,
};
use arctic_testing::packets::{ip, ones, udp};
use arctic_transport::{
    Way,
    iptun::{INNER_MTU, packet::Header},
};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

fn id(n: u8) -> PeerId {
    PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([n; 32]))
}

fn key(n: u8) -> SigningKey {
    SigningKey::from_seed([n; 32])
}

fn path(n: u8) -> PeerPath {
    PeerPath {
        public_key: key(n).public(),
        x25519_key: key(n).x25519_public(),
        endpoints: vec![Endpoint::new(&format!("192.0.2.{n}"), 8080).unwrap()],
        data_ports: DataPorts::default(),
    }
}

/// Returns the simulated wall-clock time.
fn wall(now: Mono) -> UnixTime {
    UnixTime::from_secs(1_800_000_000).plus(now.since_start())
}

/// Creates the WireGuard session table of test peer `own`, which knows peer `other` and its address.
fn sessions(own: u8, other: u8, now: Mono, wall: UnixTime) -> Sessions {
    let mut seed = [own; 32];
    seed[..8].copy_from_slice(&wall.as_ms().to_be_bytes());
    let mut sessions = Sessions::new(&key(own), INNER_MTU, Rng::from_seed(seed), now, wall);
    sessions.follow(&BTreeMap::from([(id(other), path(other))]));
    sessions.set_addresses(id(other), vec![ip(&format!("192.0.2.{other}"))], now, &mut Outbox::default());
    sessions
}

#[derive(Debug, Clone)]
struct Outgoing {
    way: Way,
    datagram: Vec<u8>,
}

/// Runs `work` and returns the datagrams that it sends.
fn sent<T>(work: impl FnOnce(&mut Outbox) -> T) -> Vec<Outgoing> {
    let mut out = Outbox::default();
    work(&mut out);
    out.datagrams().map(|(way, datagram)| Outgoing { way, datagram: datagram.to_vec() }).collect()
}

/// The result of delivering a datagram.
#[derive(Debug)]
struct Arrival {
    is_refused: bool,
    packet: Option<Vec<u8>>,
    answers: Vec<Outgoing>,
}

fn arrive(at: &mut Sessions, from: Way, datagram: &[u8], now: Mono) -> Arrival {
    let (mut is_refused, mut packet) = (false, None);
    let answers = sent(|out| match at.receive(from, &mut datagram.to_vec(), now, out) {
        Received::Packet(_, opened) => packet = Some(opened.to_vec()),
        Received::Refused => is_refused = true,
        Received::Handled => {}
    });
    Arrival { is_refused, packet, answers }
}
