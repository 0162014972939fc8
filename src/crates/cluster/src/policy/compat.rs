//! Shares the cluster's policy with release 0.3.0, which enforces the `cluster_policy` record with the latest time.
//!
//! Release 0.3.0 stamps an edit with the current time, or with one millisecond more than the policy that it replaces if that is
//! later. This release writes "round" timestamps: multiples of `STEP_MS` in the far future. An edit by 0.3.0 thus lands just
//! after a round timestamp, which identifies the policy that it replaced. A policy that a joining 0.3.0 host brings along has a
//! real timestamp, so it never outranks the cluster's.

use super::{Change, EditId, PolicyState};
use crate::membership::LedgerView;
use arctic_core::{
    model::{CollectMap, PeerId, Policy, UnixTime, relations::short_digest},
    wire::record::{PeerBody, kind},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The writer id of all 0.3.0 policies with a real timestamp. The timestamp serves as the sequence number, so the latest wins.
pub(super) const WRITER: u32 = 0;
/// The start of the far-future timestamps that this release writes, in ms since 1970. It falls in the year 3084.
const FUTURE_MS: u64 = 1 << 45;
/// Round times are multiples of this.
const STEP_MS: u64 = 1 << 12;
/// An edit advances the time by up to this many steps, so that simultaneous edits get different times.
const STEPS_MAX: u64 = 1 << 16;
/// The bits of a peer id's creation time that break a tie between two old administrators.
const RANK_BITS: u32 = 41;

/// The body of a `cluster_policy` record, whose ID is its owner's peer ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    pub set_at: UnixTime,
    pub set_by: PeerId,
    /// The rules, or `None` if the policy was removed.
    pub policy: Option<Policy>,
}

impl ClusterPolicy {
    /// Returns a key by which the latest policy is the greatest.
    pub fn stamp(&self) -> (UnixTime, PeerId) {
        (self.set_at, self.set_by)
    }

    /// Returns whether `host` should publish this policy: either nobody has published it, or `host` has the lowest id of those
    /// who have.
    pub fn is_published_by(&self, host: PeerId, published: &BTreeMap<PeerId, Self>) -> bool {
        published.iter().find(|(_, other)| other.stamp() == self.stamp()).is_none_or(|(owner, _)| *owner == host)
    }

    fn change(&self) -> Change {
        let time = self.set_at.as_ms();
        let rank = (u128::from_be_bytes(self.set_by.to_bytes()) >> 80) as u64 % (1 << RANK_BITS);
        let (id, at) = match round(self.set_at) {
            Some(base) => (
                EditId(short_digest(base.to_be_bytes()) as u32 | 1, (time - base) << RANK_BITS | rank),
                UnixTime::from_ms(0),
            ),
            None => (EditId(WRITER, time), self.set_at),
        };
        Change {
            at,
            id,
            peer: self.set_by,
            actor: "a caller of release 0.3.0".into(),
            summary: "replaced the policy".into(),
        }
    }

    fn replacing(&self, old: &PolicyState) -> PolicyState {
        PolicyState {
            stamp: Some(self.stamp()),
            hosts: old.hosts.clone(),
            ..old.replaced(self.change(), self.policy.clone())
        }
    }

    /// Converts this 0.3.0 policy into a state without edit history, for use when the policy that it replaced is unknown.
    pub fn without_history(&self) -> PolicyState {
        self.replacing(&PolicyState::default())
    }
}

/// Rounds a far-future timestamp down to the round one that this release wrote. Returns `None` for a real timestamp.
fn round(time: UnixTime) -> Option<u64> {
    (time.as_ms() >= FUTURE_MS).then(|| time.as_ms() / STEP_MS * STEP_MS)
}

pub(super) fn shifted(now: UnixTime) -> UnixTime {
    UnixTime::from_ms(FUTURE_MS + now.as_ms().min(FUTURE_MS))
}

impl PolicyState {
    /// Returns this policy as release 0.3.0 stores it.
    pub fn mirror(&self) -> Option<ClusterPolicy> {
        self.stamp.map(|(set_at, set_by)| ClusterPolicy { set_at, set_by, policy: self.policy() })
    }

    pub fn stamp(&self) -> Option<(UnixTime, PeerId)> {
        self.stamp
    }

    fn base(&self) -> Option<u64> {
        round(self.stamp?.0)
    }

    pub(super) fn stamp_after(&mut self, earlier: Option<(UnixTime, PeerId)>) {
        let advance = (1 + self.digest() % STEPS_MAX) * STEP_MS;
        self.stamp = self
            .stamp
            .max(earlier)
            .map(|(time, by)| (UnixTime::from_ms(round(time).unwrap_or(FUTURE_MS) + advance), by));
    }

    /// Replaces a real timestamp from release 0.3.0 with a round one, so that this policy outranks all that have real timestamps.
    pub fn outrank_true_times(&mut self) {
        if self.base().is_none() {
            self.stamp_after(None);
        }
    }

    /// Returns whether `old` is the 0.3.0 form of a state that this host has not received yet, or an edit of such a state.
    pub fn is_behind(&self, old: &ClusterPolicy) -> bool {
        round(old.set_at) > self.base()
    }

    /// Applies `old` to this state if it is a new edit by release 0.3.0. An edit from before its author joined, at `joined_at`,
    /// is ignored if this state already has a round timestamp.
    pub fn absorb(&mut self, old: &ClusterPolicy, joined_at: Option<UnixTime>) {
        let is_mirror = round(old.set_at) == Some(old.set_at.as_ms());
        let is_foreign = self.base().is_some() && joined_at > Some(old.set_at);
        if is_mirror || is_foreign || self.is_behind(old) || self.has_seen(old.change().id) {
            return;
        }
        *self =
            if round(old.set_at) == self.base() { old.replacing(self) } else { self.merged(&old.without_history()) };
    }
}

/// Returns the `cluster_policy` records by their owners.
pub fn published_cluster_policies<L: LedgerView>(ledger: &L) -> Result<BTreeMap<PeerId, ClusterPolicy>, L::Error> {
    let records = ledger.records_of(kind::CLUSTER_POLICY)?;
    Ok(records.iter().filter_map(|record| Some((record.key.owner, record.body_as().ok()?))).collect_map())
}

fn runs_at_least(peer: &PeerBody, release: [u64; 2]) -> bool {
    peer.version.trim_start_matches('v').split('.').map_while(|number| number.parse::<u64>().ok()).ge(release)
}

pub fn enforces_cluster_policy(peer: &PeerBody) -> bool {
    runs_at_least(peer, [0, 3])
}

pub fn merges_policies(peer: &PeerBody) -> bool {
    runs_at_least(peer, [0, 4])
}

pub(crate) fn has_cluster_policy<L: LedgerView>(ledger: &L) -> Result<bool, L::Error> {
    let latest = published_cluster_policies(ledger)?.into_values().max_by_key(ClusterPolicy::stamp);
    Ok(latest.is_some_and(|latest| latest.policy.is_some()))
}
