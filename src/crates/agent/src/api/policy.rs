//! Reads and writes the policy of this host and that of the cluster (sites.md §2).

use super::{
    answer::{ApiAnswer, ApiResult, clip, invalid},
    applied::{wait_for_cluster_policy, wait_until_applied_locally},
    fields::Fields,
    request::Request,
    responses::{PolicyRuleView, PolicyView, RuleNotesView, SiteNotesView, sorted},
    services::with_notices,
    transaction,
};
use crate::{
    node::{RuleContext, publish_policy},
    store::{StoreError, View},
};
use arctic_cluster::membership::published_policy;
use arctic_core::model::{Code, Denial, PeerId, PeerStatus, Policy, PolicyPeer, Refused, same_name};
use arctic_core::wire::record::{RECORD_MAX_BYTES, RecordError, kind};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The most lines of a policy, including comments and blank lines.
pub(super) const LINES_MAX: usize = 20_000;

pub(super) async fn get(r: Request) -> ApiResult {
    let own = r.identity()?.peer_id;
    shown(&r, Some(own), r.node().store().read(|v| v.policy_in_force(own))?)
}

pub(super) async fn get_of_cluster(r: Request) -> ApiResult {
    shown(&r, None, r.node().store().read(|v| v.cluster_policy())?)
}

pub(super) async fn put(r: Request) -> ApiResult {
    let (lines, author) = (lines_of(&r)?, r.identity()?);
    let own = author.peer_id;
    // Unlike other edits of recovered records, this one never waits, because root must be able to block access.
    let notice = r.node().store().read(|v| v.recovered(own))?.contains(kind::POLICY).then(|| {
        "this host has recovered its policy from its peers, but has not caught up with all of them, so this change \
         replaces any newer rules that only they have; check `arctic policy list`"
            .to_owned()
    });
    let policy = transaction::write(&r, move |tx| {
        let policy = parse(tx, lines, tx.policy_in_force(own)?)?;
        tx.set_policy(policy.as_ref())?;
        publish_policy(tx, &author).map_err(not_stored)?;
        Ok(policy)
    });
    let answer = shown(&r, Some(own), policy.await?)?;
    wait_until_applied_locally(&r, with_notices(answer, notice)).await
}

pub(super) async fn put_of_cluster(r: Request) -> ApiResult {
    let (lines, author, now) = (lines_of(&r)?, r.identity()?, r.now());
    let policy = transaction::write(&r, move |tx| {
        tx.check_caught_up()?;
        let (policy, earlier) = (parse(tx, lines, tx.cluster_policy()?)?, tx.members_without_cluster_policy()?);
        if policy.is_some() && !earlier.is_empty() {
            let text =
                format!("these peers run a release that cannot enforce a cluster's policy: {}", earlier.join(", "));
            return Err(Refused::new(Code::Conflict, text).with_hint("upgrade Arctic on them, or delete them"));
        }
        tx.set_cluster_policy(&author, policy.clone(), now).map_err(not_stored)?;
        Ok(policy)
    });
    let answer = shown(&r, None, policy.await?)?;
    let mut absent = r.node().store().read(|v| v.trusted_peers())?;
    absent.retain(|peer| {
        matches!(r.node().peer_health(peer.peer_id).status, PeerStatus::Unhealthy | PeerStatus::Unreachable)
    });
    let names = Vec::from_iter(absent.iter().map(|peer| peer.display_name())).join(", ");
    let notice = format!("these peers do not respond, and keep the earlier policy until they have caught up: {names}");
    wait_for_cluster_policy(&r, with_notices(answer, (!absent.is_empty()).then_some(notice))).await
}

fn lines_of(r: &Request) -> Result<Option<Vec<String>>, Refused> {
    let fields = Fields::parse(&r.body)?.only(&["rules"])?;
    if !fields.has("rules") {
        return Err(fields.missing("rules"));
    }
    Ok(fields.texts("rules", LINES_MAX)?.map(|lines| lines.into_iter().map(str::to_owned).collect()))
}

/// Reads the policy that is to replace `old`.
fn parse(view: &View<'_>, lines: Option<Vec<String>>, old: Option<Policy>) -> Result<Option<Policy>, Refused> {
    let Some(lines) = lines else { return Ok(None) };
    let (mut old, peers) = (old.unwrap_or_default(), view.policy_peers()?);
    old.peers.retain(|_, entry| entry.network().is_none());
    let mut policy =
        Policy::parse(lines.iter().map(String::as_str), &|word| find(word, &old, &peers)).map_err(|e| {
            invalid(e.to_string())
                .with_details(json!({ "line": e.line, "column": e.column }))
                .with_hint("the policy is unchanged")
        })?;
    policy.settle_namesakes(&old, &peers);
    Ok(Some(policy))
}

fn not_stored(error: StoreError) -> Refused {
    let StoreError::Record(RecordError::TooLarge { bytes }) = error else { return error.into() };
    let (size, limit) = (bytes.div_ceil(1024), RECORD_MAX_BYTES / 1024);
    invalid(format!("the policy takes {size} KiB when it is stored, and the limit is {limit} KiB"))
        .with_hint("the policy is unchanged; list several networks or peers in one rule, or use shorter prefixes")
}

/// Finds the peer that a rule names. An id that the old policy names keeps its key, even if the peer has gone, and the
/// name of such a peer stands for it until a member has that name.
fn find(word: &str, old: &Policy, peers: &BTreeMap<PeerId, PolicyPeer>) -> Result<(PeerId, PolicyPeer), String> {
    let id = word.parse::<PeerId>().ok();
    if let Some((id, known)) = id.and_then(|id| old.peers.get_key_value(&id)) {
        return Ok((*id, known.clone()));
    }
    let is_meant =
        |(known, peer): &(&PeerId, &PolicyPeer)| id.map_or_else(|| same_name(&peer.name, word), |id| **known == id);
    let mut found = Vec::from_iter(peers.iter().filter(is_meant));
    if found.is_empty() {
        found.extend(old.peers.iter().filter(|(id, _)| !peers.contains_key(id)).find(is_meant));
    }
    match found[..] {
        [(id, peer)] => Ok((*id, peer.clone())),
        [] => Err(format!("no peer is named `{}`; use a name or an id from `arctic peers list`", clip(word))),
        _ => Err(format!("several peers are named `{}`; use an id from `arctic peers list`", clip(word))),
    }
}

/// Shows the policy of `host`, or that of the cluster. Either way, the refusals are those of this agent.
fn shown(r: &Request, host: Option<PeerId>, policy: Option<Policy>) -> ApiResult {
    let (enabled, policy, refusals) = (policy.is_some(), policy.unwrap_or_default(), r.node().policy_refusals());
    let rule_of = if host.is_some() { Policy::rule_of } else { Policy::cluster_rule_of };
    let refused = |denial| refusals.get(&rule_of(&policy, denial)).copied().unwrap_or(0);
    let rules = policy.rules.iter().enumerate().map(|(index, rule)| PolicyRuleView {
        number: index + 1,
        rule: policy.text_of(rule),
        rule_with_ids: policy.text_with_ids(rule),
        refused_total: refused(Denial::Rule(index)),
    });
    let refused_by_default_total = refused(Denial::NotAllowed);
    let mut body = sorted(&PolicyView { enabled, rules: rules.collect(), refused_by_default_total });
    let members = r.node().store().read(RuleContext::read)?;
    for (index, notes) in notes_on(&policy, host, &members).iter().enumerate() {
        extend(&mut body["rules"][index], sorted(notes));
    }
    ApiAnswer::ok(&body)
}

fn notes_on(policy: &Policy, host: Option<PeerId>, members: &RuleContext) -> Vec<RuleNotesView> {
    let rules = policy.rules.iter().zip(members.warnings(policy, host));
    rules.map(|(rule, warnings)| RuleNotesView { peer_ids: policy.source_peers(rule).collect(), warnings }).collect()
}

/// Adds the notes on its policy to each site in a response. The rules are examined outside the store's transaction,
/// because that can take long. A site whose policy has changed meanwhile therefore gets its new rules too.
pub(super) fn annotate_sites(r: &Request, sites: &mut [Value]) -> Result<(), Refused> {
    let members = r.node().store().read(RuleContext::read)?;
    for site in sites {
        let host: PeerId = serde_json::from_value(site["peer_id"].clone()).map_err(Refused::internal)?;
        if let Some(policy) = r.node().store().read(|v| published_policy(v, host))? {
            site["policy"] = policy.rules.iter().map(|rule| policy.text_of(rule)).collect();
            extend(site, sorted(&SiteNotesView { policy_notes: notes_on(&policy, Some(host), &members) }));
        }
    }
    Ok(())
}

fn extend(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}
