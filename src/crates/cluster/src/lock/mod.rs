//! The cluster lock (cluster.md §9): a lease that its holder signs and gossip spreads. Sans-IO; `node/cluster/lock.rs` asks the
//! peers.
//!
//! What holds: a lease is held once every healthy peer has granted it. A peer grants one at a time; only what it asks for
//! itself gives way, to a smaller rank. So of agents that ask each other, or a common third, at most one comes to hold it.
//! Leases of both sides of a split meet later: the smaller rank stands. Only this agent's monotonic clock ends a lease.

#[cfg(test)]
mod tests;

use arctic_core::{
    model::{Mono, PeerId},
    wire::{
        gossip::Digest,
        lock::{CLEARING_ID, LEASE_ID, Lease, LockBody, LockReply, LockRequest},
        record::Record,
    },
};
use std::{collections::BTreeMap, time::Duration};

/// How long a lease that was asked for waits for its record: gossip repairs a lost push within one heartbeat, 12 s at most.
pub const ASKED_LIFETIME: Duration = Duration::from_secs(20);
/// A clearing is kept at least so long, and for as long as the record of its lease is about.
pub const CLEARING_MEMORY: Duration = Duration::from_secs(60);

/// A lease that stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveLease {
    pub lease: Lease,
    /// Until then, if nothing renews it.
    pub until: Mono,
    /// Otherwise it is only asked for.
    pub is_held: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the request for the cluster lock is invalid: the lease belongs to another peer, has an invalid TTL or \
     purpose, or was already cleared"
)]
pub struct Unsound;

/// The lock as one agent knows it.
#[derive(Debug, Clone)]
pub struct Lock {
    local: PeerId,
    /// What each peer holds or asks for.
    leases: BTreeMap<PeerId, ActiveLease>,
    /// Newest version of each peer's lease record, tombstones included: an older one is never news.
    versions: BTreeMap<PeerId, u64>,
    /// Since when each lease is known to be cleared.
    cleared: BTreeMap<Digest, Mono>,
}

impl Lock {
    pub fn new(local: PeerId) -> Self {
        Self { local, leases: BTreeMap::new(), versions: BTreeMap::new(), cleared: BTreeMap::new() }
    }

    /// Takes every `lock` record that the store holds, tombstones included. A version that is new here starts the life of
    /// its lease anew.
    pub fn handle_records(&mut self, records: &[Record], now: Mono) {
        let clearings = records.iter().filter_map(cleared_by);
        self.cleared = clearings.map(|token| (token, self.cleared.get(&token).copied().unwrap_or(now))).collect();
        let leases: BTreeMap<PeerId, &Record> =
            records.iter().filter(|r| r.key.id == LEASE_ID).map(|r| (r.key.owner, r)).collect();
        self.versions.retain(|owner, _| leases.contains_key(owner));
        for (owner, record) in leases {
            let newest = self.versions.entry(owner).or_default();
            if record.version <= *newest {
                continue;
            }
            *newest = record.version;
            let known = self.leases.get(&owner);
            let asked = known.filter(|known| !known.is_held && known.until > now);
            match lease_of(record) {
                // The record of an earlier lease took longer than the question about this one.
                Some(lease) if asked.is_some_and(|asked| asked.lease.rank() > lease.rank()) => {}
                // An own one that this process did not ask for is from before a restart: how long ago, no clock here knows.
                Some(lease)
                    if owner != self.local || known.is_some_and(|k| k.lease.token == lease.token && k.until > now) =>
                {
                    let until = now + Duration::from_secs(lease.ttl_s.into());
                    self.leases.insert(owner, ActiveLease { lease, until, is_held: true });
                }
                None if owner != self.local && known.is_some_and(|known| known.is_held) => {
                    self.leases.remove(&owner);
                }
                _ => {}
            }
        }
        let (local, versions, cleared) = (self.local, &self.versions, &self.cleared);
        let is_published = |owner: &PeerId| *owner == local || versions.contains_key(owner);
        self.leases.retain(|owner, known| {
            !cleared.contains_key(&known.lease.token) && (!known.is_held || is_published(owner))
        });
    }

    /// The lease that stands now.
    pub fn standing(&self, now: Mono) -> Option<&ActiveLease> {
        let live = self.leases.values().filter(|known| known.until > now);
        live.min_by_key(|known| (!known.is_held, known.lease.rank()))
    }

    /// Whether a single write may be made: nobody has the lock, or `token` is the holder's.
    pub fn check_write(&self, token: Option<Digest>, now: Mono) -> Result<(), Box<ActiveLease>> {
        match self.standing(now) {
            Some(standing) if Some(standing.lease.token) != token => Err(standing.clone().into()),
            _ => Ok(()),
        }
    }

    /// A lease of this agent, to be asked for at every healthy peer.
    pub fn ask(&mut self, lease: Lease, now: Mono) -> Result<(), Box<ActiveLease>> {
        self.check_write(None, now)?;
        self.leases.insert(self.local, ActiveLease { lease, until: now + ASKED_LIFETIME, is_held: false });
        Ok(())
    }

    /// Every healthy peer has granted the lease under `token`; what stands instead, if it was not to be.
    pub fn hold(&mut self, token: Digest, now: Mono) -> Result<(), Option<Box<ActiveLease>>> {
        self.renewable(token, now)?;
        if let Some(own) = self.leases.get_mut(&self.local) {
            (own.is_held, own.until) = (true, now + Duration::from_secs(own.lease.ttl_s.into()));
        }
        Ok(())
    }

    /// The lease of this agent under `token`, whose record renews it; otherwise what stands instead.
    pub fn renewable(&self, token: Digest, now: Mono) -> Result<Lease, Option<Box<ActiveLease>>> {
        match self.standing(now) {
            Some(s) if s.lease.token == token && s.lease.holder_peer == self.local => Ok(s.lease.clone()),
            other => Err(other.filter(|s| s.lease.token != token).cloned().map(Box::new)),
        }
    }

    /// Answers a peer whose signature on the question has been checked.
    pub fn handle_request(&mut self, from: PeerId, request: &LockRequest, now: Mono) -> Result<LockReply, Unsound> {
        let is_cleared = |lease: &Lease| self.cleared.contains_key(&lease.token);
        let lease = match request {
            LockRequest::Claim(lease) if lease.holder_peer != from || !lease.is_sound() || is_cleared(lease) => {
                return Err(Unsound);
            }
            LockRequest::Claim(lease) => lease,
            LockRequest::Withdraw(token) => {
                self.end(from, *token);
                return Ok(LockReply::Granted);
            }
        };
        let is_in_the_way = |known: &&ActiveLease| match known.lease.holder_peer {
            // This question is older, and came late.
            holder if holder == from => known.lease.rank() > lease.rank(),
            // Whoever asks for it here hears of the other one.
            holder if holder == self.local => known.is_held || known.lease.rank() < lease.rank(),
            _ => true,
        };
        let live = || self.leases.values().filter(|known| known.until > now);
        if let Some(other) = live().filter(is_in_the_way).min_by_key(|known| (!known.is_held, known.lease.rank())) {
            return Ok(LockReply::Refused { lease: other.lease.clone(), held: other.is_held });
        }
        if !live().any(|known| known.lease.token == lease.token) {
            let asked = ActiveLease { lease: lease.clone(), until: now + ASKED_LIFETIME, is_held: false };
            self.leases.insert(from, asked);
        }
        Ok(LockReply::Granted)
    }

    /// What `holder` held or asked for under `token` is over, whatever its record says.
    pub fn end(&mut self, holder: PeerId, token: Digest) {
        if self.leases.get(&holder).is_some_and(|known| known.lease.token == token) {
            self.leases.remove(&holder);
        }
    }

    /// Own records that say nothing any more, and the lease each is about: one that does not stand, or a clearing of which
    /// nothing is left.
    pub fn stale(&self, records: &[Record], now: Mono) -> Vec<(&'static str, Digest)> {
        let standing = self.standing(now).map(|standing| standing.lease.token);
        let is_published = |token| records.iter().filter_map(lease_of).any(|lease| lease.token == token);
        let is_recent = |token| self.cleared.get(&token).is_none_or(|since| now < *since + CLEARING_MEMORY);
        let own = || records.iter().filter(|r| r.key.owner == self.local);
        let leases = own().filter_map(lease_of).map(|lease| lease.token).filter(|token| standing != Some(*token));
        let clearings = own().filter_map(cleared_by).filter(|token| !is_recent(*token) && !is_published(*token));
        leases.map(|token| (LEASE_ID, token)).chain(clearings.map(|token| (CLEARING_ID, token))).collect()
    }

    /// When something ends by time alone: a lease, or the use of a clearing.
    pub fn poll_timeout(&self, now: Mono) -> Option<Mono> {
        let leases = self.leases.values().map(|known| known.until);
        let clearings = self.cleared.values().map(|since| *since + CLEARING_MEMORY);
        leases.chain(clearings).filter(|at| *at > now).min()
    }
}

/// The lease that a record tells of: its owner's.
fn lease_of(record: &Record) -> Option<Lease> {
    match record.body_as().ok().filter(|_| !record.deleted && record.key.id == LEASE_ID)? {
        LockBody::Lease(lease) if lease.holder_peer == record.key.owner && lease.is_sound() => Some(lease),
        _ => None,
    }
}

fn cleared_by(record: &Record) -> Option<Digest> {
    match record.body_as().ok().filter(|_| !record.deleted && record.key.id == CLEARING_ID)? {
        LockBody::Clearing { cleared } => Some(cleared),
        LockBody::Lease(_) => None,
    }
}
