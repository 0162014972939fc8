//! The cluster lock (cluster.md §9), which is a lease that its holder signs and gossip distributes. This module does no
//! I/O; `node/cluster/lock.rs` sends the requests to the peers.
//!
//! A lease is held once every healthy peer has granted it. A peer grants one lease at a time, and only its own pending
//! claim yields to a claim of smaller rank, which means an earlier timestamp or, on a tie, a smaller token. So at most
//! one of several agents gets the lock, provided that they can reach each other or a common third peer. If leases from
//! both sides of a partition meet later, the smaller rank wins. Each agent times the expiry of a lease with its own
//! monotonic clock.

#[cfg(test)]
mod tests;

use arctic_core::{
    model::{CollectMap, Mono, PeerId},
    wire::{
        gossip::Digest,
        lock::{CLEARING_ID, LEASE_ID, Lease, LockBody, LockReply, LockRequest},
        record::Record,
    },
};
use std::{collections::BTreeMap, time::Duration};

/// How long a peer honours a claim to the cluster lock that it has granted, while it waits for the claimant's lease
/// record. This leaves time for gossip to fetch a lost record at the next heartbeat, which takes at most 12 s.
pub(crate) const ASKED_LIFETIME: Duration = Duration::from_secs(20);
/// The minimum time to keep the record that says that an operator forcibly released a lease on the cluster lock. It is
/// also kept for as long as that lease's own record exists.
pub(crate) const CLEARING_MEMORY: Duration = Duration::from_secs(60);

/// A lease on the cluster lock that is currently held, or that a peer is trying to acquire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveLease {
    pub lease: Lease,
    /// When the lease on the cluster lock expires unless it is renewed.
    pub until: Mono,
    /// Whether the lease on the cluster lock has been granted by all healthy peers. Otherwise it is still being acquired.
    pub is_held: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the request for the cluster lock is invalid: the lease belongs to another peer, has an invalid TTL or \
     purpose, or was already cleared"
)]
pub struct Unsound;

/// One agent's view of the cluster lock.
#[derive(Debug, Clone)]
pub struct Lock {
    local: PeerId,
    /// The lease on the cluster lock that each peer holds or is trying to acquire.
    leases: BTreeMap<PeerId, ActiveLease>,
    /// The newest version of each peer's record of its lease on the cluster lock, tombstones included. Older versions
    /// are ignored.
    versions: BTreeMap<PeerId, u64>,
    /// The tokens of the cluster lock leases that an operator forcibly released, each with the time at which this agent
    /// learned of the release.
    cleared: BTreeMap<Digest, Mono>,
}

impl Lock {
    pub fn new(local: PeerId) -> Self {
        Self { local, leases: BTreeMap::new(), versions: BTreeMap::new(), cleared: BTreeMap::new() }
    }

    /// Updates this agent's view of the cluster lock from all `lock` records in the store, tombstones included. A new
    /// version of a lease record restarts the lease's TTL.
    pub fn handle_records(&mut self, records: &[Record], now: Mono) {
        let clearings = records.iter().filter_map(cleared_by);
        self.cleared = clearings.map(|token| (token, self.cleared.get(&token).copied().unwrap_or(now))).collect_map();
        let leases = records.iter().filter(|r| r.key.id == LEASE_ID).map(|r| (r.key.owner, r)).collect_map();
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
                // Ignore the record of an earlier lease that arrived after the claim for the current lease.
                Some(lease) if asked.is_some_and(|asked| asked.lease.rank() > lease.rank()) => {}
                // A local lease that this process did not claim dates from before a restart. Its age is unknown, so it
                // is ignored.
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

    /// Returns the lease that currently has the cluster lock. A held lease takes precedence over one that is still
    /// being acquired. Otherwise the lease with the earlier timestamp wins, and then the one with the smaller token.
    pub fn standing(&self, now: Mono) -> Option<&ActiveLease> {
        let live = self.leases.values().filter(|known| known.until > now);
        live.min_by_key(|known| (!known.is_held, known.lease.rank()))
    }

    /// Allows an API write request if nobody has the cluster lock or `token` is the holder's lock token. Otherwise
    /// returns the lease that blocks the request.
    pub fn check_write(&self, token: Option<Digest>, now: Mono) -> Result<(), Box<ActiveLease>> {
        match self.standing(now) {
            Some(standing) if Some(standing.lease.token) != token => Err(standing.clone().into()),
            _ => Ok(()),
        }
    }

    /// Registers this agent's attempt to acquire the cluster lock. The caller must then send this claim to every healthy peer.
    pub fn ask(&mut self, lease: Lease, now: Mono) -> Result<(), Box<ActiveLease>> {
        self.check_write(None, now)?;
        self.leases.insert(self.local, ActiveLease { lease, until: now + ASKED_LIFETIME, is_held: false });
        Ok(())
    }

    /// Marks this agent's claim to the cluster lock with `token` as held, after every healthy peer has granted it. If
    /// the claim has been lost, it fails with the competing lease, if any.
    pub fn hold(&mut self, token: Digest, now: Mono) -> Result<(), Option<Box<ActiveLease>>> {
        self.renewable(token, now)?;
        if let Some(own) = self.leases.get_mut(&self.local) {
            (own.is_held, own.until) = (true, now + Duration::from_secs(own.lease.ttl_s.into()));
        }
        Ok(())
    }

    /// Returns this agent's lease on the cluster lock with `token`, so that the caller can renew it by rewriting its
    /// record. If the lease has been lost, this fails and returns the competing lease, if any.
    pub fn renewable(&self, token: Digest, now: Mono) -> Result<Lease, Option<Box<ActiveLease>>> {
        match self.standing(now) {
            Some(s) if s.lease.token == token && s.lease.holder_peer == self.local => Ok(s.lease.clone()),
            other => Err(other.filter(|s| s.lease.token != token).cloned().map(Box::new)),
        }
    }

    /// Handles a peer's request to claim the cluster lock or to withdraw its claim. The caller must have verified the
    /// request's signature.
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
        let conflicts = |known: &&ActiveLease| match known.lease.holder_peer {
            // A delayed claim must not replace the same peer's newer lease.
            holder if holder == from => known.lease.rank() > lease.rank(),
            // This agent's own claim yields to a smaller rank, and its client then learns of the winner.
            holder if holder == self.local => known.is_held || known.lease.rank() < lease.rank(),
            _ => true,
        };
        let live = || self.leases.values().filter(|known| known.until > now);
        if let Some(other) = live().filter(conflicts).min_by_key(|known| (!known.is_held, known.lease.rank())) {
            return Ok(LockReply::Refused { lease: other.lease.clone(), held: other.is_held });
        }
        if !live().any(|known| known.lease.token == lease.token) {
            let asked = ActiveLease { lease: lease.clone(), until: now + ASKED_LIFETIME, is_held: false };
            self.leases.insert(from, asked);
        }
        Ok(LockReply::Granted)
    }

    /// Ends the lease or pending claim on the cluster lock that peer `holder` has under `token`. This takes effect
    /// immediately, even if the holder's `lock` record still lists the lease.
    pub fn end(&mut self, holder: PeerId, token: Digest) {
        if self.leases.get(&holder).is_some_and(|known| known.lease.token == token) {
            self.leases.remove(&holder);
        }
    }

    /// Returns the id and lease token of each of this peer's `lock` records that should be deleted: a lease that no
    /// longer has the lock, or the record of a forced release that is no longer needed.
    pub fn stale(&self, records: &[Record], now: Mono) -> Vec<(&'static str, Digest)> {
        let standing = self.standing(now).map(|standing| standing.lease.token);
        let is_published = |token| records.iter().filter_map(lease_of).any(|lease| lease.token == token);
        let is_recent = |token| self.cleared.get(&token).is_none_or(|since| now < *since + CLEARING_MEMORY);
        let own = || records.iter().filter(|r| r.key.owner == self.local);
        let leases = own().filter_map(lease_of).map(|lease| lease.token).filter(|token| standing != Some(*token));
        let clearings = own().filter_map(cleared_by).filter(|token| !is_recent(*token) && !is_published(*token));
        leases.map(|token| (LEASE_ID, token)).chain(clearings.map(|token| (CLEARING_ID, token))).collect()
    }

    /// Returns the next time at which a lease on the cluster lock expires, or the record of a forced release may become obsolete.
    pub fn poll_timeout(&self, now: Mono) -> Option<Mono> {
        let leases = self.leases.values().map(|known| known.until);
        let clearings = self.cleared.values().map(|since| *since + CLEARING_MEMORY);
        leases.chain(clearings).filter(|at| *at > now).min()
    }
}

/// Returns the cluster lock lease in a record, if the lease is valid and belongs to the record's owner.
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
