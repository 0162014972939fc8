//! Schedules and cancels the automatic revert of `compose apply --confirm-within` (compose.md §5).

use super::{super::PENDING_CONFIRM, Run};
use crate::cli::{client::ApiRequest, errors::CliError};
use arctic_api_types::responses::{Confirmed, NewPendingChange};
use arctic_compose::{Step, Work};
use arctic_core::model::PeerId;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The peers that undo their part of the changes unless the operator confirms them in time.
pub(super) struct PendingRevert {
    id: String,
    owners: Vec<PeerId>,
}

impl Run<'_> {
    /// Makes every affected peer schedule the automatic revert of `compose apply --confirm-within`
    /// (compose.md §5). If one peer fails, cancels the reverts on all of them.
    pub(super) async fn arm(&self, steps: impl Iterator<Item = &Step>) -> Result<Option<PendingRevert>, CliError> {
        let Some(within) = self.job.confirm_within else { return Ok(None) };
        let mut by_owner: BTreeMap<PeerId, (Vec<String>, Value)> = BTreeMap::new();
        let steps = steps.flat_map(|step| match &step.work {
            Work::Replace { steps, .. } => steps.as_slice(),
            _ => std::slice::from_ref(step),
        });
        for step in steps {
            let (owner, service) = match &step.work {
                Work::CreateService { name, source, .. } => (self.peers.get(source).copied(), name.clone()),
                Work::Update { id, .. } | Work::Delete { id, .. } | Work::AddRoutes { id: Some(id), .. } => {
                    (self.owners.get(id).copied(), id.to_string())
                }
                Work::Site { .. } | Work::Policy(_) if !step.needs.iter().any(|need| self.unmet.contains(need)) => {
                    let (owner, key) = match &step.work {
                        Work::Site { peer, .. } => (self.peers.get(peer).copied(), "site"),
                        _ => (self.control_peer, "cluster_policy"),
                    };
                    owner.into_iter().for_each(|owner| by_owner.entry(owner).or_default().1[key] = json!(true));
                    continue;
                }
                _ => continue,
            };
            if let Some(owner) = owner {
                let (services, _) = by_owner.entry(owner).or_default();
                if !services.contains(&service) {
                    services.push(service);
                }
            }
        }
        let mut revert: Option<PendingRevert> = None;
        for (owner, (services, mut body)) in by_owner {
            (body["within_s"], body["services"]) = (json!(within.as_secs()), json!(services));
            if let Some(revert) = &revert {
                body["id"] = json!(revert.id);
            }
            let request = ApiRequest::post(PENDING_CONFIRM, &body);
            match self.session.send::<NewPendingChange>(self.at(request, owner)).await {
                Ok(armed) => {
                    let new = || PendingRevert { id: armed.pending.id, owners: Vec::new() };
                    revert.get_or_insert_with(new).owners.push(owner);
                }
                Err(e) => {
                    if let Some(mut revert) = revert {
                        // If the peer did not respond, it may have stored the revert anyway.
                        revert.owners.push(owner);
                        self.disarm(&revert).await;
                    }
                    return Err(e);
                }
            }
        }
        Ok(revert)
    }

    /// Cancels the automatic revert of `--confirm-within` after a compose run that changed nothing. If it stayed
    /// scheduled, the revert would undo changes that others make before its deadline.
    pub(super) async fn disarm(&self, revert: &PendingRevert) {
        let ended =
            self.session.send::<Confirmed>(ApiRequest::delete(format!("{PENDING_CONFIRM}?id={}", revert.id))).await;
        let is_kept_at = |response: &Confirmed, owner: &PeerId| response.unreached.contains(&owner.to_string());
        let is_ended = ended.is_ok_and(|response| !revert.owners.iter().any(|owner| is_kept_at(&response, owner)));
        if !is_ended {
            let text = "the automatic revert of this apply is still pending and would revert later changes; to cancel \
                 it, run:";
            self.session.log.warn(&format!("{text} arctic compose confirm"));
        }
    }
}
