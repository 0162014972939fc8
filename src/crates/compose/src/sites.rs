//! Reads and plans what the peers of a compose file offer, accept and allow (sites.md).

use super::{
    live::LivePeer,
    model::{Peer, Site, SiteKeys},
    plan::FieldChange,
    policy::parse_offline,
    read::{Reader, Rules},
    types::{At, Row},
};
use arctic_core::model::{
    OFFERS_MAX, OrderBy, POLICY_RULES_MAX, Policy, PolicyError, SiteOptions, SiteSettings, name_key, parse_offer,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

impl Reader<'_> {
    pub(super) fn site(&mut self, row: &Row<'_>) -> Site {
        let advertise = self.listed_texts(row, "advertise").map(|texts| {
            let read =
                |text: &At<String>| parse_offer(&text.value).map_err(|e| self.error(text.place, e.to_string())).ok();
            Vec::from_iter(texts.iter().filter_map(read).collect::<BTreeSet<_>>())
        });
        if advertise.as_ref().is_some_and(|networks| networks.len() > OFFERS_MAX) {
            self.error(row.key_place("advertise"), format!("a peer can offer at most {OFFERS_MAX} networks"));
        }
        Site {
            advertise,
            accept_routes: self.flag(row, "accept_routes"),
            policy: self.policy(row),
            restricted: self.flag(row, "restricted"),
        }
    }

    pub(super) fn site_options(&mut self, row: &Row<'_>) -> SiteKeys {
        let flags = ["keep_addresses", "fail_closed", "fail_open", "avoid_metered"];
        let mut options = SiteKeys::from_iter(flags.map(|key| (key.to_owned(), json!(self.flag(row, key)))));
        options.insert("transport_type".to_owned(), json!(self.transport(row)));
        options.insert("class".to_owned(), json!(self.class(row)));
        let limit = self.bandwidth_limit(row);
        options.insert("bandwidth_limit_mbps".to_owned(), json!(limit));
        if options["avoid_metered"] == true && options["transport_type"] != "kcp" {
            self.error(row.key_place("avoid_metered"), "avoid_metered needs `transport_type: kcp`");
        }
        options.retain(|_, value| !value.is_null());
        options
    }

    pub(super) fn policy(&mut self, row: &Row<'_>) -> Option<Vec<String>> {
        self.listed_texts(row, "policy").map(|texts| {
            let read = |text: &At<String>| {
                // Release 0.2.0 wrote names into its backups without quotes.
                if self.rules == Rules::Backup {
                    return Some(text.value.clone());
                }
                let refused = |e: PolicyError| {
                    self.error(text.place, format!("character {} of the rule: {}", e.column, e.problem))
                };
                normal_rule(&text.value).map_err(refused).ok()?
            };
            let rules = Vec::from_iter(texts.iter().filter_map(read).take(POLICY_RULES_MAX + 1));
            self.check_policy_limits(&rules, row.key_place("policy"));
            rules
        })
    }
}

/// Returns a rule as an agent would write it.
pub(super) fn normal_rule(line: &str) -> Result<Option<String>, PolicyError> {
    let policy = parse_offline([line])?;
    Ok(policy.rules.first().map(|rule| policy.text_of(rule)))
}

/// Returns the form in which rules are compared. It ignores comments, case and the order within lists.
pub fn rule_key(line: &str) -> String {
    let mut policy = parse_offline([name_key(line).as_str()]).unwrap_or_default();
    let Some(mut rule) = policy.rules.pop() else { return line.to_owned() };
    rule.from.order_by_key(|id| &policy.peers[id].name);
    rule.to.sort();
    rule.to.dedup();
    policy.text_of(&rule)
}

/// Returns the agent's warnings about a peer's rules, which the live state holds as comments.
pub(super) fn rule_warnings(live: &LivePeer) -> Vec<String> {
    comments_on(&live.site.policy, &live.name)
}

pub(super) fn comments_on(policy: &Option<Vec<String>>, owner: &str) -> Vec<String> {
    let rules = (1..).zip(policy.iter().flatten());
    let comments = rules.filter_map(|(number, rule)| Some((number, Policy::comment_in(rule)?)));
    comments.map(|(number, comment)| format!("rule {number} in the policy of {owner}: {comment}")).collect()
}

/// Returns the settings to send to a peer, and the fields that they change. `is` is the peer's present state.
pub(super) fn changes(wanted: &Site, is: &Site, prune: bool) -> (SiteSettings, Vec<FieldChange>) {
    let (offered, accepts) = (is.advertise.clone().unwrap_or_default(), is.accept_routes.unwrap_or(false));
    let advertise = wanted.advertise.clone().or(prune.then(Vec::new)).filter(|wanted| *wanted != offered);
    let accept_routes = wanted.accept_routes.or(prune.then_some(false)).filter(|wanted| *wanted != accepts);
    let fields =
        [("advertise", json!(offered), json!(advertise)), ("accept_routes", json!(accepts), json!(accept_routes))];
    let fields = fields.into_iter().filter(|(.., new)| !new.is_null());
    let fields = fields.map(|(field, old, new)| FieldChange { field: field.to_owned(), old, new }).collect();
    (SiteSettings { advertise, accept_routes }, fields)
}

fn site_defaults() -> SiteKeys {
    let mut defaults = json!(SiteOptions::default()).as_object().cloned().unwrap_or_default();
    defaults.insert("keep_addresses".to_owned(), json!(false));
    defaults
}

/// Returns the options in a site of `GET /v1/sites` that do not have their defaults.
pub fn changed_options(site: &Value) -> SiteKeys {
    let set = |(key, default): (String, Value)| site.get(&key).filter(|is| **is != default).map(|is| (key, is.clone()));
    site_defaults().into_iter().filter_map(set).collect()
}

/// Like [`changes`], for the options of a site.
pub(super) fn option_changes(wanted: &SiteKeys, is: &SiteKeys, prune: bool) -> Vec<FieldChange> {
    let change = |(field, default)| {
        let old = is.get(&field).unwrap_or(&default).clone();
        let new = wanted.get(&field).cloned().or(prune.then_some(default))?;
        (old != new).then_some(FieldChange { field, old, new })
    };
    site_defaults().into_iter().filter_map(change).collect()
}

/// Returns the rules that the cluster's policy loses and gains.
pub(super) fn policy_changes(wanted: &Option<Vec<String>>, is: &Option<Vec<String>>) -> Vec<FieldChange> {
    let only_in = |one: &Option<Vec<String>>, other: &Option<Vec<String>>| {
        let others = BTreeSet::from_iter(other.iter().flatten().map(|rule| rule_key(rule)));
        Vec::from_iter(one.iter().flatten().filter(|rule| !others.contains(&rule_key(rule))).map(|rule| json!(rule)))
    };
    let mut changes = vec![("enabled", json!(is.is_some()), json!(wanted.is_some()))];
    changes.extend(only_in(is, wanted).into_iter().map(|rule| ("rule", rule, json!(null))));
    changes.extend(only_in(wanted, is).into_iter().map(|rule| ("rule", json!(null), rule)));
    changes.retain(|(_, old, new)| old != new);
    changes.into_iter().map(|(field, old, new)| FieldChange { field: field.to_owned(), old, new }).collect()
}

/// Returns warnings about the differences that compose cannot remove.
pub(super) fn warnings(peer: &Peer, live: &LivePeer) -> Vec<String> {
    let (name, mut warnings) = (&peer.name, rule_warnings(live));
    let rules = |site: &Site| Some(site.policy.as_ref()?.iter().map(|rule| rule_key(rule)).collect::<BTreeSet<_>>());
    if peer.site.policy.is_some() && rules(&peer.site) != rules(&live.site) {
        warnings.push(format!(
            "peer {name} does not have the policy that the file lists; only root on that host can change it, with `arctic policy set`"
        ));
    }
    if peer.site.restricted.is_some_and(|wanted| wanted != live.id.is_restricted()) {
        let role = if live.id.is_restricted() { "a restricted member" } else { "an administrator" };
        warnings
            .push(format!("peer {name} is {role}; to change that, delete the peer and invite it with a new identity"));
    }
    warnings
}
