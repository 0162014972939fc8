//! Fuzzes an established session with datagrams, handshakes and the messages about paths and relaying.

use crate::{Target, key, peer_id, rng, steps};
use arctic_core::model::{LocalPort, Mono, Path};
use arctic_transport::{
    Instance,
    budget::Budget,
    session::{Addressee, Identity, Peer, Reject, Responder, addressee},
};
use std::{net::SocketAddr, time::Duration};

pub const TARGET: Target = Target { run, seeds };

/// Fuzz steps that deliver their body from a stranger's address: as it is, with a valid MAC, or encrypted as a message.
const DATAGRAM: u8 = 0;
const HANDSHAKE: u8 = 1;
const MESSAGE: u8 = 2;
/// A fuzz step that lets up to 25 seconds pass.
const WAIT: u8 = 3;

struct End {
    responder: Responder,
    peer: Peer,
}

fn address(host: u8) -> SocketAddr {
    ([192, 0, 2, host], 51840).into()
}

impl End {
    fn new(now: Mono, own: u8) -> Self {
        let (other, budget) = (1 - own, Budget::for_memory(1 << 30));
        let identity = Identity::new(key(own).x25519_secret(), true, true, true, Instance([own; 8]), 51840, budget);
        let mut peer = Peer::new(now, identity.clone(), peer_id(other), key(other).x25519_public().0, 0, rng(own));
        peer.set_addresses(now, vec![address(other)]);
        peer.set_wanted(now, own == 1);
        Self { responder: Responder::new(identity, rng(own + 2)), peer }
    }

    fn receive(&mut self, now: Mono, from: u8, datagram: &[u8]) -> Result<(), Reject> {
        let path = Path::Udp { uplink: None, local: None, port: LocalPort::Main, remote: address(from) };
        match addressee(datagram).ok_or(Reject::Malformed)? {
            Addressee::Responder => self.peer.handle_initiation(now, path, self.responder.read(now, path, datagram)?),
            Addressee::Peer(_) => self.peer.handle_datagram(now, path, datagram),
        }
    }
}

/// Delivers what the ends send to each other's true address.
fn exchange(now: Mono, ends: &mut [End; 2]) {
    for (from, to) in [(1, 0), (0, 1)].repeat(3) {
        ends[from].peer.handle_timeout(now);
        let mut datagram = vec![];
        while let Some(transmit) = ends[from].peer.poll_transmit(now, &mut datagram) {
            if transmit.path.remote() == Some(address(to as u8)) {
                let _ = ends[to].receive(now, from as u8, &datagram);
            }
            datagram.clear();
        }
        while ends[from].peer.poll_event().is_some() {}
    }
}

fn run(input: &[u8]) -> usize {
    let (mut now, mut accepted) = (Mono::from_ms(1000), 0);
    let mut ends = [0, 1].map(|host| End::new(now, host));
    exchange(now, &mut ends);
    for (operation, mut body) in steps::split(input, WAIT + 1) {
        let datagram = match operation {
            DATAGRAM => Some(body.to_vec()),
            HANDSHAKE => Some(ends[1].peer.with_mac(body)),
            MESSAGE => ends[1].peer.seal_any(now, body),
            _ => {
                now = now + Duration::from_millis(100 * u64::from(steps::take::<1>(&mut body)[0]));
                None
            }
        };
        if let Some(datagram) = datagram {
            accepted += usize::from(ends[0].receive(now, 9, &datagram).is_ok());
            assert!(ends[0].receive(now, 9, &datagram).is_err(), "a replay is rejected");
        }
        exchange(now, &mut ends);
        let paths = ends[0].peer.report(now).paths;
        assert!(paths.iter().all(|path| path.path.remote() == Some(address(1))), "only a response validates a path");
    }
    accepted
}

fn seeds() -> Vec<Vec<u8>> {
    let (probe, ip, port) = ([7, 7, 7, 7, 7, 7, 7, 7, 0, 0, 0, 0, 1], [4, 203, 0, 113, 1], [15, 160]);
    let (uplinks, relays, observed) = ([&[1, 0, 2, 1, 1][..], &ip].concat(), [1; 17], [&[1][..], &ip, &port].concat());
    let announcement = [&[1, 0, 0, 0, 9][..], &port, &[1, 1], &uplinks, &relays, &observed, &[1, 24, 1]].concat();
    let (challenge, response) =
        ([&[1, 1][..], &probe, &announcement].concat(), [&[2][..], &observed, &probe, &[0]].concat());
    let messages = [challenge, response, vec![3, 24], vec![5; 40], vec![6; 40], vec![4]];
    let initiation = [&[0, 0, 0, 0xc1][..], &[9; 121]].concat();
    messages.map(|message| steps::join([(MESSAGE, message), (WAIT, vec![3]), (HANDSHAKE, initiation.clone())])).into()
}
