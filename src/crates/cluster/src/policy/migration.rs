//! Converts the cluster's policy from the form in which release 0.3.0 stored it: the whole policy with a time, of which the
//! latest won.
//!
//! Releases 0.4.0 to 0.7.0 stored that form too, with the [stamp](super::stamp) of their state as its time. An edit by 0.3.0
//! among them lies just after such a stamp, which identifies the policy that it replaced.

use super::{Change, EditId, PolicyState, stamp::round};
use arctic_core::model::{OrderBy, PeerId, Policy, UnixTime, relations::short_digest};
use serde::Deserialize;
use std::cmp::Reverse;

/// The writer id of all 0.3.0 policies with a real timestamp. The timestamp serves as the sequence number, so the latest wins.
pub(super) const WRITER: u32 = 0;
/// The bits of a peer id's creation time that break a tie between two old administrators.
const RANK_BITS: u32 = 41;

/// The body of a `cluster_policy` record, and the value of the database's key of that name.
#[derive(Debug, Clone, Deserialize)]
pub struct WholePolicy {
    pub set_at: UnixTime,
    pub set_by: PeerId,
    /// The rules, or `None` if the policy was removed.
    pub policy: Option<Policy>,
}

impl WholePolicy {
    /// Returns a key by which the latest policy is the greatest.
    fn stamp(&self) -> (UnixTime, PeerId) {
        (self.set_at, self.set_by)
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
    pub(super) fn without_history(&self) -> PolicyState {
        self.replacing(&PolicyState::default())
    }
}

impl PolicyState {
    /// Returns this state with the edits that only `stored` has. `joined_at` says when a member joined.
    pub fn migrated(mut self, mut stored: Vec<WholePolicy>, joined_at: impl Fn(PeerId) -> Option<UnixTime>) -> Self {
        stored.retain(|old| Some(old.stamp()) != self.stamp);
        stored.order_by_key(|old| Reverse(old.stamp()));
        for old in &stored {
            self.absorb(old, joined_at(old.set_by));
        }

        // The history of the latest policy may not have arrived. A merge then keeps what either of the two denies.
        match stored.first().filter(|latest| self.is_behind(latest)) {
            Some(latest) => self.merged(&latest.without_history()),
            None => self,
        }
    }

    fn base(&self) -> Option<u64> {
        round(self.stamp?.0)
    }

    /// Returns whether `old` is the 0.3.0 form of a state that this host has not received yet, or an edit of such a state.
    fn is_behind(&self, old: &WholePolicy) -> bool {
        round(old.set_at) > self.base()
    }

    /// Applies `old` to this state if it is a new edit by release 0.3.0. An edit from before its author joined, at `joined_at`,
    /// is ignored if this state already has a round timestamp.
    fn absorb(&mut self, old: &WholePolicy, joined_at: Option<UnixTime>) {
        let is_mirror = round(old.set_at) == Some(old.set_at.as_ms());
        let is_foreign = self.base().is_some() && joined_at > Some(old.set_at);
        if is_mirror || is_foreign || self.is_behind(old) || self.has_seen(old.change().id) {
            return;
        }
        *self =
            if round(old.set_at) == self.base() { old.replacing(self) } else { self.merged(&old.without_history()) };
    }
}
