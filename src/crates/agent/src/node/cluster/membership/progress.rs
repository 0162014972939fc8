//! Remembers how far a join has come, so that `status` can show one that is unfinished.

use super::Membership;
use crate::store::StoreError;
use arctic_core::model::{Check, Finding, Verdict, lock};

pub(super) enum Join {
    Asking,
    /// The last attempt to redeem an invitation has failed for this reason.
    Refused(String),
    /// The host has the license, and still needs a handshake with the inviter.
    Redeemed,
}

impl Membership {
    /// Returns what keeps an agent that is not bootstrapped from joining, if it has tried to.
    pub fn join_obstacle(&self) -> Option<String> {
        lock(&self.join).as_ref().map(|join| match join {
            Join::Refused(reason) => reason.clone(),
            Join::Asking | Join::Redeemed => "it is waiting for the peer that created the invitation".to_owned(),
        })
    }

    /// Reports a host that has redeemed an invitation and is still alone, which otherwise looks like a new cluster.
    pub fn join_check(&self) -> Result<Option<Check>, StoreError> {
        if self.store.read(|v| v.trusted_peers())?.len() > 1 {
            self.end_join();
        }
        let cause = "this host has not finished joining: it has used its invitation, but has met no member yet";
        let finding =
            Finding::new("agent.member", cause, "Repeat `arctic up --join INVITATION`, which names the obstacle.");
        Ok(matches!(*lock(&self.join), Some(Join::Redeemed)).then(|| Check::from(finding).as_bad_as(Verdict::Warn)))
    }

    pub fn end_join(&self) {
        *lock(&self.join) = None;
    }
}
