//! Reads a request to change a policy, and applies it to the present rules.

use crate::{
    answer::{clip, invalid, not_found},
    handlers::services::if_match,
    request::Request,
};
use arctic_api_types::{
    json,
    requests::{Body, SetPolicy, missing},
};
use arctic_cluster::policy::Intent;
use arctic_core::model::{
    Code, PeerId, Policy, PolicyPeer, Refused,
    relations::{rule_digest, version_of},
    same_name,
};
use arctic_store::View;
use serde_json::json;
use std::collections::BTreeMap;

const SUMMARY_MAX_CHARS: usize = 160;

pub(super) struct Edit {
    operation: Operation,
    if_version: Option<u64>,
}

enum Operation {
    Replace(Option<Vec<String>>),
    Add(String),
    Delete(String),
}

impl Edit {
    pub(crate) fn read(r: &Request) -> Result<Self, Refused> {
        let body = Body::parse(&r.body)?;
        if json::names::<SetPolicy>().iter().filter(|key| body.has(key)).count() > 1 {
            return Err(invalid("a request can have only one of the fields `rules`, `add` and `delete`"));
        }

        let operation = match body.read()? {
            SetPolicy { add: Some(rule), .. } => Operation::Add(rule),
            SetPolicy { delete: Some(rule), .. } => Operation::Delete(rule),
            SetPolicy { rules, .. } if body.has("rules") => Operation::Replace(rules),
            _ => return Err(missing("rules")),
        };
        Ok(Self { operation, if_version: if_match(r)? })
    }

    /// Applies the edit to `old`. Returns the new policy, the intent against which `?wait=applied` checks it, and a summary.
    pub(crate) fn apply(
        self,
        view: &View<'_>,
        old: Option<Policy>,
    ) -> Result<(Option<Policy>, Intent, String), Refused> {
        if self.if_version.is_some_and(|version| version != version_of(old.as_ref())) {
            return Err(Refused::new(Code::Conflict, "somebody else has changed the policy since it was read")
                .with_hint("nothing was written; check the new rules with `arctic policy list`, and try again"));
        }
        let old = old.unwrap_or_default();
        let (line, adds) = match self.operation {
            Operation::Add(line) => (line, true),
            Operation::Delete(line) => (line, false),
            Operation::Replace(lines) => {
                let new = lines.map(|lines| parse(view, &lines, &old)).transpose()?;
                let summary = if new.is_some() { "replaced the policy" } else { "cleared the policy" };
                let intent = Intent::Replace(version_of(new.as_ref()));
                return Ok((new, intent, summary.to_owned()));
            }
        };
        let alone = parse(view, std::slice::from_ref(&line), &old)?;
        let rule = alone.rules.first().ok_or_else(|| invalid("the line has no rule"))?;
        let (mut lines, digest) =
            (Vec::from_iter(old.rules.iter().map(|rule| old.text_with_ids(rule))), rule_digest(rule));
        let place = lines
            .iter()
            .rposition(|known| *known == line)
            .or_else(|| old.rules.iter().rposition(|rule| rule_digest(rule) == digest));
        match (place, adds) {
            (Some(_), true) => {}
            (None, true) => lines.push(line),
            (Some(place), false) => drop(lines.remove(place)),
            (None, false) => return Err(not_found(format!("the policy has no rule `{}`", clip(&alone.text_of(rule))))),
        }
        let new = parse(view, &lines, &old)?;
        let digest = rule_digest(&if adds { &new } else { &old }.rules[place.unwrap_or(old.rules.len())]);
        // The intent says whether the rule is present afterwards, not which operation was requested. A policy file may have had
        // the rule twice, and a deletion then leaves one copy.
        let intent =
            if Intent::Add(digest).is_met_by(Some(&new)) { Intent::Add(digest) } else { Intent::Delete(digest) };
        let summary = format!("{} the rule {}", if adds { "added" } else { "deleted" }, alone.text_of(rule));
        Ok((Some(new), intent, summary.chars().take(SUMMARY_MAX_CHARS).collect()))
    }
}

/// Reads the policy that is to replace `old`.
fn parse(view: &View<'_>, lines: &[String], old: &Policy) -> Result<Policy, Refused> {
    let (mut old, peers) = (old.clone(), view.policy_peers()?);
    old.peers.retain(|_, entry| entry.network().is_none());
    let mut policy =
        Policy::parse(lines.iter().map(String::as_str), &|word| find(word, &old, &peers)).map_err(|e| {
            invalid(e.to_string())
                .with_details(json!({ "line": e.line, "column": e.column }))
                .with_hint("the policy is unchanged")
        })?;
    policy.settle_namesakes(&old, &peers);
    Ok(policy)
}

/// Finds the peer that a rule names by id or by name. An id in the old policy keeps the public key recorded there, even if the
/// peer has left. The name of a peer that has left still refers to that peer, unless a current member has the same name.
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
