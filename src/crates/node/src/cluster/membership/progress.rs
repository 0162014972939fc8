//! Remembers how far a join has come, so that `status` can show one that is unfinished, and another can replace it.

use super::Membership;
use crate::process::identity;
use arctic_core::model::{Check, ClusterId, Code, Endpoint, Finding, Invitation, PeerId, Refused, Verdict, lock};
use arctic_store::StoreError;
use std::{fs, io, sync::Arc};
use tokio_util::sync::CancellationToken;

/// The file that names a new identity and the cluster that has invited it, until the host has met a member.
const FILE_NAME: &str = "joining";
/// The file with the inviter's endpoints, one on each line. Earlier releases would not understand them in the other file.
const ENDPOINTS_FILE_NAME: &str = "joining.endpoints";

/// The response to an invitation that has ended an unfinished join, which the CLI recognises.
pub const JOIN_ABANDONED: &str = "the agent has given up its unfinished join, and is starting again";
/// The end of the response to an invitation that would have ended such a join, but was not accepted.
pub const JOIN_KEPT: &str = "the earlier, unfinished join stays as it is";

pub(super) enum Join {
    Asking,
    /// The last attempt has failed for this reason, before the agent was bootstrapped.
    Refused(String),
    /// The host has the license, and still needs a handshake with the inviter.
    Redeemed,
}

impl Membership {
    /// Returns what keeps an agent that is not bootstrapped from joining, if it has tried to.
    pub fn join_obstacle(&self) -> Option<String> {
        if self.restart.is_cancelled() {
            return Some(JOIN_ABANDONED.to_owned());
        }
        lock(&self.join).as_ref().map(|join| match join {
            Join::Refused(reason) => reason.clone(),
            Join::Asking | Join::Redeemed => "it is waiting for the peer that created the invitation".to_owned(),
        })
    }

    /// Adds the addresses that the unfinished join is trying to the description of its `obstacle`.
    pub fn with_inviter(&self, obstacle: &str) -> String {
        match &Vec::from_iter(lock(&self.inviter).iter().map(Endpoint::to_string))[..] {
            [] => obstacle.to_owned(),
            [only] => format!("{obstacle}; the inviter's address is {only}"),
            several => format!("{obstacle}; the inviter's addresses are {}", several.join(", ")),
        }
    }

    /// Records where a host that has redeemed its invitation looks for the inviter. Only messages depend on that.
    pub(crate) fn note_inviter(&self, endpoints: &[Endpoint]) {
        if !self.has_redeemed() {
            return;
        }

        *lock(&self.inviter) = endpoints.to_vec();
        let lines: String = endpoints.iter().map(|endpoint| endpoint.to_string() + "\n").collect();
        if let Err(e) = fs::write(self.config.data_dir.join(ENDPOINTS_FILE_NAME), lines) {
            tracing::warn!("cannot write the file {ENDPOINTS_FILE_NAME} in the data directory: {e}");
        }
    }

    /// Takes up the join that `own` had not finished when the agent stopped, if there is one.
    pub(super) fn resume_join(&self, own: PeerId) {
        if self.inviting_cluster(own).is_some() {
            let lines = fs::read_to_string(self.config.data_dir.join(ENDPOINTS_FILE_NAME)).unwrap_or_default();
            *lock(&self.inviter) = lines.lines().flat_map(str::parse).collect();
            *lock(&self.join) = Some(Join::Redeemed);
        }
    }

    /// Reports a host that has redeemed an invitation and is still alone, which otherwise looks like a new cluster.
    pub(crate) fn join_check(&self) -> Result<Option<Check>, StoreError> {
        let cause = self
            .with_inviter("this host has not finished joining: it has used its invitation, but has met no member yet");
        let fix = "Repeat `arctic up --join INVITATION`, which names the obstacle.";
        let check = Check::from(Finding::new("agent.member", cause, fix)).as_bad_as(Verdict::Warn);
        Ok((self.has_redeemed() && self.is_alone()?).then_some(check))
    }

    /// Ends the join once this host has met a member, whichever of them has dialled.
    pub(crate) async fn drive_join(self: Arc<Self>, stop: CancellationToken) {
        let mut revision = self.store.revision();
        while self.has_redeemed() {
            if self.is_alone().is_ok_and(|is_alone| !is_alone) {
                self.end_join();
            } else if !matches!(stop.run_until_cancelled(revision.changed()).await, Some(Ok(()))) {
                break;
            }
        }
        stop.cancelled().await;
    }

    /// Gives up an unfinished join that `invitation` cannot continue, and then fails with [`JOIN_ABANDONED`]. The agent must
    /// start again, because its tasks and its data plane hold the discarded identity.
    pub(crate) async fn make_way_for(self: &Arc<Self>, own: PeerId, invitation: &Invitation) -> Result<(), Refused> {
        if !self.was_made_for_another(own, invitation) || !self.is_alone()? {
            return Ok(());
        }

        // The earlier join has used up its invitation, so it ends only for one that is accepted. After the restart, the
        // same candidate redeems that one again.
        let candidate = {
            let _guard = self.local.membership_lock().await;
            let mut rng = self.env.rng("identity");
            identity::candidate(&self.config.data_dir, invitation.is_restricted, self.env.clock.unix(), &mut rng)
                .map_err(Refused::internal)?
        };
        let redeemed = self.redeem_as(&candidate, invitation).await;
        redeemed.map_err(|refused| Refused { text: format!("{}; {JOIN_KEPT}", refused.text), ..refused })?;
        if !self.is_alone()? {
            return Err(Refused::new(Code::Conflict, "this host has finished its earlier join meanwhile"));
        }

        self.leave_cluster().await?;
        self.restart.cancel();
        self.discard_identity()?;
        self.check_not_restarting()
    }

    pub(super) fn check_not_restarting(&self) -> Result<(), Refused> {
        if self.restart.is_cancelled() {
            return Err(Refused::new(Code::Conflict, JOIN_ABANDONED).with_hint("repeat the command"));
        }
        Ok(())
    }

    /// Returns whether `own` has never met a member, and was made for another role or cluster than that of `invitation`.
    pub(super) fn was_made_for_another(&self, own: PeerId, invitation: &Invitation) -> bool {
        self.inviting_cluster(own)
            .is_some_and(|cluster| cluster != invitation.cluster_id || own.is_restricted() != invitation.is_restricted)
    }

    pub(super) fn discard_identity(&self) -> Result<(), Refused> {
        fs::remove_file(self.config.data_dir.join(identity::FILE_NAME)).map_err(Refused::internal)
    }

    pub(super) fn note_new_identity(&self, own: PeerId, cluster: ClusterId) -> Result<(), Refused> {
        fs::write(self.config.data_dir.join(FILE_NAME), format!("{own} {cluster}")).map_err(Refused::internal)
    }

    /// Returns the cluster that `own` was made for, unless it has met a member. In doubt, an identity counts as established.
    pub(super) fn inviting_cluster(&self, own: PeerId) -> Option<ClusterId> {
        let text = fs::read_to_string(self.config.data_dir.join(FILE_NAME)).ok()?;
        text.strip_prefix(&format!("{own} "))?.parse().ok()
    }

    pub(super) fn has_redeemed(&self) -> bool {
        matches!(*lock(&self.join), Some(Join::Redeemed))
    }

    pub(crate) fn end_join(&self) {
        *lock(&self.join) = None;
        lock(&self.inviter).clear();
        for name in [FILE_NAME, ENDPOINTS_FILE_NAME] {
            if let Err(e) = fs::remove_file(self.config.data_dir.join(name))
                && e.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("cannot delete the file {name} in the data directory: {e}");
            }
        }
    }

    fn is_alone(&self) -> Result<bool, StoreError> {
        Ok(self.store.read(|v| v.trusted_peers())?.len() <= 1)
    }
}
