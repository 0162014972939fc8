//! A simulated attacker who sees each datagram before its receiver does, and who has no member's private key.

use super::{
    id, identity, public_key, rng,
    witness::{MESSAGE, UNPROVEN},
};
use crate::random::SplitMix;
use arctic_core::model::{Mono, Path};
use arctic_transport::session::Peer;

/// The number of a host that nobody trusts.
const STRANGER: usize = 200;

/// A datagram with its receiver and the path on which it arrives.
type Arrival = (usize, Path, Vec<u8>);

pub(crate) struct Attacker {
    /// The share of the datagrams that are forged, and of those that are copied and come with replays of earlier ones.
    pub forges: f64,
    pub copies: f64,
    /// Handshakes, messages and other packets are kept apart, so that the rare kinds are replayed as often as the rest.
    recorded: [Vec<Arrival>; 3],
    random: SplitMix,
}

impl Attacker {
    pub(crate) fn new(seed: u64) -> Self {
        Self { forges: 0.0, copies: 0.0, recorded: Default::default(), random: SplitMix(seed) }
    }

    /// Records a datagram, and returns those that arrive ahead of it.
    pub(super) fn on_datagram(&mut self, host: usize, path: Path, datagram: &[u8]) -> Vec<Arrival> {
        let (original, mut all) = ((host, path, datagram.to_vec()), vec![]);
        let kind = usize::from(datagram[3] <= MESSAGE) + usize::from(datagram[3] < MESSAGE);
        if self.random.happens(self.forges) {
            let stranger = (kind == 0).then(|| strangers_initiation(host, self.random.next()));
            all.extend(self.forge(datagram).into_iter().chain(stranger).map(|forged| (host, path, forged)));
        }
        if self.random.happens(self.copies) {
            all.extend([original.clone(), original.clone()]);
            let earlier = self.recorded.iter().filter_map(|all| all.get(self.random.below(all.len() as u64) as usize));
            all.extend(earlier.cloned());
        }
        self.recorded[kind].push(original);
        // Some keep the sender's address, and some go to another host, which may be their sender.
        for (host, path, _) in &mut all {
            if let (Path::Udp { remote, .. }, true) = (path, self.random.happens(0.75)) {
                *remote = (UNPROVEN, self.random.next() as u16).into();
                *host ^= usize::from(self.random.happens(0.1));
            }
        }
        all
    }

    /// Returns a datagram with a bit changed in its header or anywhere, truncated, extended, and with a random body.
    fn forge(&mut self, datagram: &[u8]) -> [Vec<u8>; 5] {
        let mut below = |bound: usize| self.random.below(bound as u64) as usize;
        let mut forged = [(); 5].map(|()| datagram.to_vec());
        forged[0][below(8)] ^= 1 << below(8);
        forged[1][below(datagram.len())] ^= 1 << below(8);
        forged[2].truncate(below(datagram.len()));
        forged[3].push(0);
        forged[4][8..].fill_with(|| below(256) as u8);
        forged
    }
}

/// Returns a valid initiation from a host that knows the receiver's public key, but is not trusted.
fn strangers_initiation(to: usize, seed: u64) -> Vec<u8> {
    let (now, mut initiation) = (Mono::default(), vec![]);
    let mut peer = Peer::new(now, identity(STRANGER, 0), id(to), public_key(to), 0, rng(seed));
    peer.set_addresses(now, vec![(UNPROVEN, 1).into()]);
    peer.set_wanted(now, true);
    peer.handle_timeout(now);
    peer.poll_transmit(now, &mut initiation).expect("a wanted session begins at once");
    initiation
}
