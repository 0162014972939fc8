//! `GET` and `PUT /v1/policy` (sites.md §2), and the explanation of a refusal by another peer's policy.

use super::{
    answer::{ApiAnswer, ApiResult, clip, invalid},
    applied::wait_until_applied_locally,
    fields::Fields,
    request::Request,
    responses::{PolicyRuleView, PolicyView, RuleNotesView, SiteNotesView, sorted},
    transaction,
};
use crate::{node::publish_policy, store::StoreError};
use arctic_cluster::membership::published_policy;
use arctic_core::model::{Denial, Destination, PeerId, Policy, PolicyPeer, PublicKey, Refused, same_name};
use arctic_core::wire::record::{RECORD_MAX_BYTES, RecordError};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The most lines of a policy, including comments and blank lines.
pub(super) const LINES_MAX: usize = 20_000;

pub(super) async fn get(r: Request) -> ApiResult {
    let own = r.identity()?.peer_id;
    shown(&r, r.node().store().read(|v| v.policy_in_force(own))?)
}

pub(super) async fn put(r: Request) -> ApiResult {
    let fields = Fields::parse(&r.body)?.only(&["rules"])?;
    if !fields.has("rules") {
        return Err(fields.missing("rules"));
    }
    let lines = fields.texts("rules", LINES_MAX)?.map(|lines| lines.into_iter().map(str::to_owned).collect::<Vec<_>>());
    let author = r.identity()?;
    let policy = transaction::write(&r, move |tx| {
        let (old, peers) = (tx.policy_in_force(author.peer_id)?.unwrap_or_default(), tx.policy_peers()?);
        let parse =
            |lines: Vec<String>| Policy::parse(lines.iter().map(String::as_str), &|word| find(word, &old, &peers));
        let mut policy = lines.map(parse).transpose().map_err(|e| {
            invalid(e.to_string())
                .with_details(json!({ "line": e.line, "column": e.column }))
                .with_hint("the policy is unchanged")
        })?;
        if let Some(policy) = &mut policy {
            policy.settle_namesakes(&old, &peers);
        }
        tx.set_policy(policy.as_ref())?;
        publish_policy(tx, &author).map_err(|e| match e {
            StoreError::Record(RecordError::TooLarge { bytes }) => too_large(bytes),
            other => other.into(),
        })?;
        Ok(policy)
    });
    let answer = shown(&r, policy.await?)?;
    wait_until_applied_locally(&r, answer).await
}

fn too_large(bytes: usize) -> Refused {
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

fn shown(r: &Request, policy: Option<Policy>) -> ApiResult {
    let (enabled, policy, refusals) = (policy.is_some(), policy.unwrap_or_default(), r.node().policy_refusals());
    let refused = |denial| refusals.get(&policy.rule_of(denial)).copied().unwrap_or(0);
    let rules = policy.rules.iter().enumerate().map(|(index, rule)| PolicyRuleView {
        number: index + 1,
        rule: policy.text_of(rule),
        rule_with_ids: rule.text(|id| id.to_string()),
        refused_total: refused(Denial::Rule(index)),
    });
    let refused_by_default_total = refused(Denial::NotAllowed);
    let mut body = sorted(&PolicyView { enabled, rules: rules.collect(), refused_by_default_total });
    let members = r.node().store().read(|v| v.policy_peers())?;
    for (index, notes) in notes_on(&policy, r.identity()?.peer_id, &members).iter().enumerate() {
        extend(&mut body["rules"][index], sorted(notes));
    }
    ApiAnswer::ok(&body)
}

fn notes_on(policy: &Policy, host: PeerId, members: &BTreeMap<PeerId, PolicyPeer>) -> Vec<RuleNotesView> {
    let rules = policy.rules.iter().zip(policy.warnings(host, members));
    rules.map(|(rule, warnings)| RuleNotesView { peer_ids: rule.from.clone(), warnings }).collect()
}

/// Adds the notes on its policy to each site in a response. The rules are examined outside the store's transaction,
/// because that can take long. A site whose policy has changed meanwhile therefore gets its new rules too.
pub(super) fn annotate_sites(r: &Request, sites: &mut [Value]) -> Result<(), Refused> {
    let members = r.node().store().read(|v| v.policy_peers())?;
    for site in sites {
        let host: PeerId = serde_json::from_value(site["peer_id"].clone()).map_err(Refused::internal)?;
        if let Some(policy) = r.node().store().read(|v| published_policy(v, host))? {
            site["policy"] = policy.rules.iter().map(|rule| policy.text_of(rule)).collect();
            extend(site, sorted(&SiteNotesView { policy_notes: notes_on(&policy, host, &members) }));
        }
    }
    Ok(())
}

fn extend(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}

/// The published policies of some target peers, with which this agent explains their refusals.
pub(super) struct TargetPolicies {
    own: (PeerId, PublicKey),
    policies: BTreeMap<PeerId, (String, Policy)>,
}

impl TargetPolicies {
    pub(super) fn read(r: &Request, targets: impl IntoIterator<Item = PeerId>) -> Result<Self, Refused> {
        let (identity, mut policies) = (r.identity()?, BTreeMap::new());
        r.node().store().read::<_, StoreError>(|v| {
            for target in targets {
                let found = v.peer(target)?.zip(published_policy(v, target)?);
                policies.extend(found.map(|(peer, policy)| (target, (peer.display_name(), policy))));
            }
            Ok(())
        })?;
        Ok(Self { own: (identity.peer_id, identity.key.public()), policies })
    }

    /// Returns why the policy of `target` refuses this agent's traffic, if it does.
    pub(super) fn refusal(&self, target: PeerId, to: Destination) -> Option<String> {
        let (name, policy) = self.policies.get(&target)?;
        policy.check(self.own.0, &self.own.1, to).err().map(|denial| policy.describe(denial, name))
    }
}
