//! Reads and writes the policy of this host and that of the cluster (sites.md §2).

mod edit;

use super::services::with_notices;
use crate::{
    answer::{ApiAnswer, ApiResult, invalid, texts},
    applied::{wait_for_cluster_policy, wait_for_own_policy},
    audit::name_of_caller,
    request::Request,
    transaction,
};
use arctic_api_types::responses::{self, PolicyRule, RuleNotes, Site};
use arctic_cluster::{membership::published_policy, policy::removed_rules};
use arctic_core::model::{Denial, PeerId, PeerStatus, Policy, Refused, relations::version_of};
use arctic_core::wire::record::{RECORD_MAX_BYTES, RecordError, kind};
use arctic_node::{NewEvent, PolicyChange, RemovedRules, RuleContext, first_policy_warning, publish_policy};
use arctic_store::{Editor, StoreError, names_of};
use edit::Edit;
use hyper::header::{ETAG, HeaderValue};
use std::time::Duration;

/// How long a change without `?wait=applied` waits for this host's reconcilers.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn get(r: Request) -> ApiResult {
    let own = r.identity()?.peer_id;
    shown(&r, Some(own), r.node().store().read(|v| v.policy_in_force(own))?)
}

pub(crate) async fn get_of_cluster(r: Request) -> ApiResult {
    shown(&r, None, r.node().store().read(|v| v.cluster_policy())?)
}

pub(crate) async fn put(r: Request) -> ApiResult {
    let (edit, author) = (Edit::read(&r)?, r.identity()?);
    let own = author.peer_id;
    // Edits of other records that were recovered from peers wait until this host has caught up. This one only gets a notice,
    // because root must always be able to block access.
    let notice = r.node().store().read(|v| v.recovered(own))?.contains(kind::POLICY).then(|| {
        "this host has recovered its policy from its peers, but has not caught up with all of them, so this change \
         may replace any newer rules that only they have; check `arctic policy list`"
            .to_owned()
    });
    let written = transaction::write(&r, move |tx| {
        let old = tx.policy_in_force(own)?;
        let edited = edit.apply(tx, old.clone())?;
        let first = edited.0.as_ref().filter(|_| old.is_none());
        let narrowed = first.map(|policy| first_policy_warning(tx, own, policy)).transpose()?.flatten();
        let old = old.unwrap_or_default();
        let removed = removed_rules(&old, edited.0.as_ref()).into_iter().map(|rule| old.text_of(rule)).collect();
        tx.set_policy(edited.0.as_ref())?;
        publish_policy(tx, &author).map_err(not_stored)?;
        Ok((edited, removed, narrowed, tx.peer(own)?.map(|row| row.display_name())))
    });
    let ((policy, intent, summary), removed, narrowed, name) = written.await?;
    if !r.dry_run {
        r.node().cluster().sites.save_guards();
        let change = PolicyChange {
            policy: "host",
            change: summary,
            actor: actor(&r),
            author_peer_id: own,
            author_peer_name: name,
            removed: RemovedRules::of(removed),
        };
        r.node().events().record(&[NewEvent::PolicyChanged(change)], r.now());
    }
    let late = enforce(&r).await;
    let notices = notice.into_iter().chain(narrowed).chain(late);
    wait_for_own_policy(&r, with_notices(shown(&r, Some(own), policy)?, notices), Some(intent)).await
}

pub(crate) async fn put_of_cluster(r: Request) -> ApiResult {
    let (edit, author, requester) = (Edit::read(&r)?, r.identity()?, transaction::requester(&r));
    let (process, new_writer) = (r.node().start_id().to_owned(), r.api.fork_rng().u64() as u32);
    let editor = Editor { actor: actor(&r), now: r.now(), process, new_writer };
    let written = transaction::write(&r, move |tx| {
        tx.check_caught_up()?;
        let old = tx.cluster_policy()?;
        let (policy, intent, summary) = edit.apply(tx, old.clone())?;
        let id = tx.edit_cluster_policy(&author, editor, (policy.clone(), intent, summary)).map_err(not_stored)?;
        tx.keep_changed_policy(&requester, old)?;
        Ok((policy, (id, intent), tx.trusted_peers()?))
    });
    let (policy, edit, mut absent) = written.await?;
    r.node().cluster().sites.save_guards();
    let late = enforce(&r).await;
    absent.retain(|peer| {
        matches!(
            r.node().cluster().health.peer_health(peer.peer_id).status,
            PeerStatus::Unhealthy | PeerStatus::Unreachable
        )
    });
    let notice = (!absent.is_empty()).then(|| {
        format!(
            "these peers do not respond, and keep the earlier policy until they have caught up: {}",
            names_of(&absent)
        )
    });
    wait_for_cluster_policy(&r, with_notices(shown(&r, None, policy)?, notice.into_iter().chain(late)), edit).await
}

/// Waits until this host enforces the change, so that a connection after the response meets the new rules.
/// Returns a notice if that takes too long.
async fn enforce(r: &Request) -> Option<String> {
    let is_late = !r.dry_run
        && r.wait.is_none()
        && !r.node().apply().progress.applied_all_here(ENFORCE_TIMEOUT).await.waiting_for.is_empty();
    is_late.then(|| "the policy is saved, but this host has not applied it yet; check `arctic status`".to_owned())
}

fn actor(r: &Request) -> String {
    name_of_caller(r.node(), &r.caller).map_or_else(|| r.caller.to_string(), |name| format!("{} ({name})", r.caller))
}

fn not_stored(error: StoreError) -> Refused {
    let StoreError::Record(RecordError::TooLarge { bytes }) = error else { return error.into() };
    let (size, limit) = (bytes.div_ceil(1024), RECORD_MAX_BYTES / 1024);
    invalid(format!("the policy takes {size} KiB when it is stored, and the limit is {limit} KiB"))
        .with_hint("the policy is unchanged; list several networks or peers in one rule, or use shorter prefixes")
}

/// Shows the policy of `host`, or that of the cluster if it is `None`. The counts of refused flows are always this agent's own.
fn shown(r: &Request, host: Option<PeerId>, policy: Option<Policy>) -> ApiResult {
    let version = version_of(policy.as_ref());
    let (enabled, policy, refusals) =
        (policy.is_some(), policy.unwrap_or_default(), r.node().engines().policy_refusals());
    let rule_of = if host.is_some() { Policy::rule_of } else { Policy::cluster_rule_of };
    let refused = |denial| refusals.get(&rule_of(&policy, denial)).copied().unwrap_or(0);
    let members = r.node().store().read(RuleContext::read)?;

    let noted = policy.rules.iter().zip(notes_on(&policy, host, &members));
    let rules = noted.enumerate().map(|(index, (rule, notes))| PolicyRule {
        number: index + 1,
        rule: policy.text_of(rule),
        rule_with_ids: policy.text_with_ids(rule),
        refused_total: refused(Denial::Rule(index)),
        peer_ids: notes.peer_ids,
        warnings: notes.warnings,
    });
    let body = responses::Policy {
        enabled,
        rules: rules.collect(),
        refused_by_default_total: refused(Denial::NotAllowed),
        version: Some(version),
    };
    Ok(ApiAnswer::ok(&body)?.with(ETAG, HeaderValue::try_from(format!("\"{version}\"")).map_err(Refused::internal)?))
}

fn notes_on(policy: &Policy, host: Option<PeerId>, members: &RuleContext) -> Vec<RuleNotes> {
    let rules = policy.rules.iter().zip(members.warnings(policy, host));
    rules.map(|(rule, warnings)| RuleNotes { peer_ids: texts(policy.source_peers(rule)), warnings }).collect()
}

/// Adds to each site in a response the notes on that site's policy. Computing them can take long, so it happens outside the
/// transaction that read the sites. The rules are read again and replaced too, so that they match the notes.
pub(super) fn annotate_sites(r: &Request, sites: &mut [Site]) -> Result<(), Refused> {
    let members = r.node().store().read(RuleContext::read)?;
    for site in sites {
        let host = site.peer_id.parse().map_err(Refused::internal)?;
        if let Some(policy) = r.node().store().read(|v| published_policy(v, host))? {
            site.policy = Some(policy.rules.iter().map(|rule| policy.text_of(rule)).collect());
            site.policy_notes = Some(notes_on(&policy, Some(host), &members));
        }
    }
    Ok(())
}
