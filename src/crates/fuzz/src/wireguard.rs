//! Fuzzes the sessions of the IP tunnel with the four WireGuard message types.

use crate::{Target, key, peer_id, rng, steps};
use arctic_compat::iptun::{Outbox, Received, Sessions, fuzzing::WireGuardPeer};
use arctic_core::{
    model::{DataPorts, Mono, UnixTime},
    routing::PeerPath,
};
use arctic_transport::{Way, iptun::INNER_MTU};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

pub const TARGET: Target = Target { run, seeds };

/// A fuzz step that gives its body to the IP tunnel as a datagram.
const RAW: u8 = 0;
/// A fuzz step that gives its body to the IP tunnel as a datagram, with valid MACs appended.
const WITH_MACS: u8 = 1;
/// A fuzz step that delivers an authentic handshake initiation. Its body is the 32-bit sender index and the timestamp,
/// and any further bytes replace the second MAC.
const INITIATION: u8 = 2;
/// A fuzz step that delivers an authentic response to the tunnel's last handshake initiation. Its body is the 32-bit
/// sender index, and any further bytes replace the second MAC.
const RESPONSE: u8 = 3;
/// A fuzz step that delivers an authentic cookie reply to the tunnel's last handshake initiation.
const COOKIE: u8 = 4;
/// A fuzz step that delivers an authentic data message. Its body is a 64-bit counter, followed by the payload.
const DATA: u8 = 5;
/// A fuzz step that delivers so many handshake messages that the tunnel starts to require cookies.
const FLOOD: u8 = 6;
/// A fuzz step that makes the IP tunnel send the step's body as a packet.
const SEND: u8 = 7;
/// A fuzz step that advances the time. Its body is an 8-bit number of seconds.
const WAIT: u8 = 8;
const OPERATIONS: u8 = 9;

const LOCAL: u8 = 1;
const REMOTE: u8 = 2;
const REMOTE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, REMOTE)), 51840);
const START: UnixTime = UnixTime::from_secs(1_800_000_000);
const INITIATION_TYPE: u8 = 1;
const RESPONSE_TYPE: u8 = 2;
const RESPONSE_BYTES: usize = 92;
const MAC_BYTES: usize = 16;
const FLOOD_MESSAGES: usize = 101;

/// Runs one fuzz input, and returns the number of packets that the tunnel decrypted and delivered.
fn run(input: &[u8]) -> usize {
    let mut link = Link::new();
    steps::split(input, OPERATIONS).for_each(|(operation, body)| _ = link.step(operation, body));
    link.delivered
}

struct Link {
    tunnel: Sessions,
    peer: WireGuardPeer,
    now: Mono,
    out: Outbox,
    last_initiation: Vec<u8>,
    delivered: usize,
}

impl Link {
    fn new() -> Self {
        let (local, remote, now, mut out) = (key(LOCAL), key(REMOTE), Mono::default(), Outbox::default());
        let mut tunnel = Sessions::new(&local, INNER_MTU, rng(3), now, START);
        let (public_key, x25519_key) = (remote.public(), remote.x25519_public());
        let path = PeerPath { public_key, x25519_key, endpoints: vec![], data_ports: DataPorts::default() };
        tunnel.follow(&[(peer_id(REMOTE), path)].into());
        tunnel.set_addresses(peer_id(REMOTE), vec![REMOTE_ADDRESS.ip()], now, &mut out);
        let peer = WireGuardPeer::new(&remote, local.x25519_public().0, rng(4));
        Self { tunnel, peer, now, out, last_initiation: vec![], delivered: 0 }
    }

    /// Runs one fuzz step against the IP tunnel. Returns `None` if the simulated peer cannot build the step's message
    /// in its current state.
    fn step(&mut self, operation: u8, mut body: &[u8]) -> Option<()> {
        let index = |body: &mut &[u8]| u32::from_be_bytes(steps::take(body));
        match operation {
            RAW => _ = self.receive(body),
            WITH_MACS => self.receive_handshake(body.to_vec(), &[]),
            INITIATION => {
                let message = self.peer.initiation(index(&mut body), steps::take(&mut body))?;
                self.receive_handshake(message, body);
            }
            RESPONSE => {
                let message = self.peer.response(&self.last_initiation, index(&mut body))?;
                self.receive_handshake(message, body);
            }
            COOKIE => {
                let cookie = self.peer.cookie(self.now, REMOTE_ADDRESS, &self.last_initiation)?;
                self.receive(&cookie);
            }
            DATA => {
                let datagram = self.peer.data(u64::from_be_bytes(steps::take(&mut body)), body)?;
                assert!(self.receive(&datagram).is_none_or(|packet| packet == body), "the tunnel has changed a packet");
                assert_eq!(self.receive(&datagram), None, "a replayed packet is delivered");
            }
            FLOOD => {
                // A handshake response to an unknown index counts towards the load, but it costs no key exchange.
                let mut message = vec![0; RESPONSE_BYTES - 2 * MAC_BYTES];
                message[0] = RESPONSE_TYPE;
                (0..FLOOD_MESSAGES).for_each(|_| self.receive_handshake(message.clone(), &[]));
            }
            SEND => {
                self.tunnel.send(peer_id(REMOTE), &body[..body.len().min(INNER_MTU.into())], self.now, &mut self.out);
            }
            WAIT => {
                self.now = self.now + Duration::from_secs(steps::take::<1>(&mut body)[0].into());
                self.tunnel.repair(self.now, &mut self.out);
                self.tunnel.tick(self.now, START.plus(self.now.since_start()), &mut self.out);
            }
            _ => unreachable!(),
        }
        self.transmit();
        Some(())
    }

    fn receive_handshake(&mut self, message: Vec<u8>, second_mac: &[u8]) {
        let mut datagram = self.peer.with_macs(self.now, message);
        if let Some(second_mac) = second_mac.first_chunk::<MAC_BYTES>() {
            *datagram.last_chunk_mut().unwrap() = *second_mac;
        }
        self.receive(&datagram);
    }

    /// Gives a datagram to the tunnel, and returns the decrypted packet if there is one.
    fn receive(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
        let mut datagram = datagram.to_vec();
        let packet = match self.tunnel.receive(Way::to(REMOTE_ADDRESS), &mut datagram, self.now, &mut self.out) {
            Received::Packet(from, packet) => {
                assert_eq!(from, peer_id(REMOTE));
                self.delivered += 1;
                Some(packet.to_vec())
            }
            Received::Handled => None,
            Received::Refused => {
                assert_eq!(self.out.datagrams().count(), 0, "the tunnel responds to a rejected datagram");
                None
            }
        };
        self.delivered += self.tunnel.take_reassembled().len();
        self.transmit();
        packet
    }

    /// Passes all datagrams that the fuzzed IP tunnel has sent to its simulated peer.
    fn transmit(&mut self) {
        for (_, datagram) in self.out.datagrams() {
            match datagram[0] {
                INITIATION_TYPE => self.last_initiation = datagram.to_vec(),
                _ => _ = self.peer.take_answer(self.now, datagram),
            }
        }
        self.out.clear();
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let packet = b"\x45 stands for an IPv4 packet";
    let [first, second] = [0, 9000].map(|counter| steps::numbered(counter, packet));
    // Earlier releases announce their forward error correction in the second MAC.
    let announcement = b"arctic repairs 1";
    // These control messages are a probe, an acknowledgement, and the two fragments of a packet.
    let [probe, ack] = [3, 4].map(|kind| [&[kind, 1, 0, 0, 0, 7][..], &1u64.to_be_bytes(), &[0, 16]].concat());
    let [front, back] = [0, 1].map(|half| vec![5, half, 0, 2, 0, 0, 0, 9, 0x45, 0]);
    let [probe, ack, front, back] = [(1, probe), (2, ack), (3, front), (4, back)].map(|(n, m)| steps::numbered(n, &m));
    let [early, late] = [1, 2].map(|time| [&[0, 0, 0, 1][..], &[time; 12]].concat());
    let [initiation, response] = [&early[..], &[0, 0, 0, 2]].map(|head| [head, announcement].concat());

    let mut link = Link::new();
    let without_macs = link.peer.initiation(1, [1; 12]).unwrap();
    let raw_initiation = link.peer.with_macs(link.now, without_macs.clone());
    link.receive(&raw_initiation);
    let raw_data = link.peer.data(0, packet).unwrap();

    let scripts: [&[(u8, &[u8])]; 7] = [
        &[(RAW, &raw_initiation), (RAW, &raw_data)],
        &[(WITH_MACS, &without_macs), (RAW, &raw_data)],
        &[(INITIATION, &initiation), (DATA, &first), (WAIT, &[11]), (INITIATION, &late), (DATA, &second)],
        &[
            (INITIATION, &early),
            (DATA, &probe),
            (DATA, &ack),
            (DATA, &front),
            (DATA, &back),
            (DATA, &first),
            (WAIT, &[3]),
        ],
        &[(FLOOD, &[]), (INITIATION, &early), (DATA, &first)],
        &[(SEND, packet), (RESPONSE, &response), (DATA, &first), (WAIT, &[121]), (SEND, packet), (WAIT, &[1])],
        &[(SEND, packet), (COOKIE, &[]), (WAIT, &[6]), (RESPONSE, &response), (DATA, &first)],
    ];
    scripts.map(|script| steps::join(script.iter().copied())).into()
}
