//! Forwards datagrams between two members that have each registered an address for the other.
//!
//! A member has at most one address for each other member, so nobody can take another's place. The relay forwards only
//! to addresses that have answered a challenge, and never sends more bytes than it has received.

use super::{
    tokens::Tokens,
    wire::{Kind, Message, PairKeys, Pseudonym, Subject, pseudonym_in},
};
use crate::kcp::connection::NetworkPath;
use arctic_core::model::{Mono, PeerId, Rng, UsageByPeer};
use arctic_transport::noise::StaticKey;
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use x25519_dalek::StaticSecret;

/// A registration ends this long after the last datagram from its address.
const REGISTRATION_LIFETIME: Duration = Duration::from_secs(60);

/// The member that has registered, and the member that it talks to.
type Pair = (PeerId, PeerId);

struct Registration {
    path: NetworkPath,
    /// When the challenge was sent that proved the address. An older proof does not replace it.
    proved_at: Mono,
    heard_at: Mono,
}

pub struct Relay {
    secret: StaticSecret,
    rng: Rng,
    tokens: Tokens,
    members: BTreeMap<PeerId, (StaticKey, PairKeys)>,
    by_pseudonym: BTreeMap<Pseudonym, PeerId>,
    registrations: BTreeMap<Pair, Registration>,
    by_address: BTreeMap<SocketAddr, Pair>,
    usage: UsageByPeer,
}

impl Relay {
    pub fn new(secret: StaticSecret, mut rng: Rng) -> Self {
        let tokens = Tokens::new(&mut rng);
        let (members, by_pseudonym, registrations, by_address, usage) = Default::default();
        Self { secret, rng, tokens, members, by_pseudonym, registrations, by_address, usage }
    }

    /// Sets the members that the relay serves. The registrations of all others end at once.
    pub fn trust(&mut self, trusted: &BTreeMap<StaticKey, PeerId>) {
        self.members.retain(|peer, (key, _)| trusted.get(key) == Some(peer));
        self.registrations.retain(|(from, to), _| self.members.contains_key(from) && self.members.contains_key(to));
        self.by_address.retain(|_, pair| self.registrations.contains_key(pair));
        for (key, peer) in trusted {
            self.members.entry(*peer).or_insert_with(|| (*key, PairKeys::new(&self.secret, key)));
        }
        self.by_pseudonym = self.members.iter().map(|(peer, (_, keys))| (keys.pseudonym(), *peer)).collect();
    }

    /// Handles a datagram of NAT traversal, and returns the datagram that it causes.
    pub fn handle_datagram(&mut self, now: Mono, from: NetworkPath, datagram: &[u8]) -> Option<(NetworkPath, Vec<u8>)> {
        match Kind::of(datagram)? {
            Kind::Register => self.register(now, from, datagram).map(|response| (from, response)),
            Kind::Probe | Kind::Payload(_) => {
                self.destination(now, from.remote, datagram.len()).map(|to| (to, datagram.to_vec()))
            }
            Kind::Observed => None,
        }
    }

    /// Returns the member that sent a datagram which [`Self::handle_datagram`] has accepted.
    pub fn sender(&self, from: SocketAddr, datagram: &[u8]) -> Option<PeerId> {
        match Kind::of(datagram)? {
            Kind::Register => self.by_pseudonym.get(&pseudonym_in(datagram)?).copied(),
            _ => self.by_address.get(&from).map(|(sender, _)| *sender),
        }
    }

    /// Adds to `used` what has been exchanged with each member since the last call.
    pub fn collect_usage(&mut self, used: &mut UsageByPeer) {
        std::mem::take(&mut self.usage).into_iter().for_each(|(peer, usage)| *used.entry(peer).or_default() += usage);
    }

    fn destination(&mut self, now: Mono, from: SocketAddr, bytes: usize) -> Option<NetworkPath> {
        let (sender, receiver) = *self.by_address.get(&from)?;
        let is_valid = |registration: &&mut Registration| now - registration.heard_at < REGISTRATION_LIFETIME;
        self.registrations.get_mut(&(sender, receiver)).filter(is_valid)?.heard_at = now;
        self.usage.entry(sender).or_default().count_received(from, bytes);
        let to = self.registrations.get_mut(&(receiver, sender)).filter(is_valid)?.path;
        self.usage.entry(receiver).or_default().count_sent(to.remote, bytes);
        Some(to)
    }

    fn register(&mut self, now: Mono, path: NetworkPath, datagram: &[u8]) -> Option<Vec<u8>> {
        let sender = *self.by_pseudonym.get(&pseudonym_in(datagram)?)?;
        let (_, keys) = self.members.get(&sender)?;
        let Message { challenge, echo, subject: Subject::Register(receiver) } = keys.open(datagram)? else {
            return None;
        };
        if receiver == sender || !self.members.contains_key(&receiver) {
            return None;
        }
        let usage = self.usage.entry(sender).or_default();
        usage.count_received(path.remote, datagram.len());
        if challenge.is_some() {
            let (token, subject) = (self.tokens.issue(now, path.remote), Subject::Observed(path.remote));
            let response = keys.seal(&Message { challenge: Some(token), echo: challenge, subject }, &mut self.rng);
            usage.count_sent(path.remote, response.len());
            return Some(response);
        }
        let (pair, proved_at) = ((sender, receiver), self.tokens.verify(now, echo?, path.remote)?);
        if self.registrations.get(&pair).is_none_or(|known| known.proved_at < proved_at) {
            if let Some(replaced) = self.registrations.remove(&pair) {
                self.by_address.remove(&replaced.path.remote);
            }
            // A NAT may have given the address of an earlier registration to another host.
            if let Some(earlier) = self.by_address.insert(path.remote, pair) {
                self.registrations.remove(&earlier);
            }
            self.registrations.insert(pair, Registration { path, proved_at, heard_at: now });
        }
        None
    }
}
