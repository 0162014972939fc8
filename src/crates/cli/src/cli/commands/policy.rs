//! `arctic policy …` (sites.md §2).

use super::access;
use crate::cli::{
    args::{Globals, PolicyCommand, RuleArgs},
    client::{ApiRequest, Received, list_of, this_host},
    errors::CliError,
    files,
    output::{
        Column, Noun, View, cell_plain,
        prompt::{confirm, must_ask},
    },
    session::{CliSession, given},
    values::agent_url,
};
use arctic_api_types::responses::{Policy, PolicyRule, Site, SiteList, key};
use arctic_compose::{Live, allows_nothing, rule_key};
use arctic_core::model::is_source_network;
use serde_json::{Value, json};

const PATH: &str = "/v1/policy";
pub(crate) const CLUSTER_PATH: &str = "/v1/cluster/policy";

const RULE: Noun<Received<PolicyRule>> = Noun::of_response(&[
    Column::new("NUMBER", key!(PolicyRule.number), cell_plain),
    Column::new("RULE", key!(PolicyRule.rule), cell_rule),
    Column::new("REFUSED", key!(PolicyRule.refused_total), cell_plain),
]);

fn cell_rule(rule: &Received<PolicyRule>, _: &'static str, _: &View) -> String {
    marked(&rule.rule, &rule.warnings)
}

/// Appends the warnings about a rule to its text, as a comment.
fn marked(rule: &str, warnings: &[String]) -> String {
    if warnings.is_empty() { rule.to_owned() } else { format!("{rule} # {}", warnings.join("; ")) }
}

/// Returns the rules of a site's policy, with the warnings about them as comments.
pub(crate) fn marked_rules(site: &Site) -> Option<Vec<String>> {
    let notes = site.policy_notes.as_deref().unwrap_or_default();
    let warnings = |index: usize| notes.get(index).map_or(&[][..], |notes| &notes.warnings);
    let rules = site.policy.as_ref()?.iter().enumerate();
    Some(rules.map(|(index, rule)| marked(rule, warnings(index))).collect())
}

async fn of_cluster(session: &CliSession) -> Result<Policy, CliError> {
    session.send(ApiRequest::get(CLUSTER_PATH)).await
}

/// Adds the cluster's policy to `live`, with its rules as [`marked_rules`] gives them.
pub(crate) async fn add_cluster_policy(session: &CliSession, live: &mut Live) -> Result<(), CliError> {
    let policy = of_cluster(session).await?;
    let text = |rule: &PolicyRule| marked(&rule.rule, &rule.warnings);
    live.policy = policy.enabled.then(|| policy.rules.iter().map(text).collect());
    live.policy_version = policy.version;
    live.rules_with_ids = policy.rules.into_iter().map(|rule| rule.rule_with_ids).collect();
    Ok(())
}

/// Returns a warning for each rule of another host that names a peer which is about to be removed.
pub(crate) async fn warnings_for_removal(session: &CliSession, peer_id: &str) -> Vec<String> {
    let sites = match session.send::<SiteList>(ApiRequest::get("/v1/sites")).await {
        Ok(listed) => listed.sites,
        Err(e) => return vec![format!("cannot check whether a policy names this peer: {}", e.text)],
    };
    let mut warnings = Vec::new();
    for rule in of_cluster(session).await.unwrap_or_default().rules {
        if rule.peer_ids.iter().any(|id| id == peer_id) {
            warnings.push(format!("rule {} in the policy of the cluster names this peer: {}", rule.number, rule.rule));
        }
    }
    for site in sites.iter().filter(|site| site.peer_id != peer_id) {
        let notes = site.policy_notes.iter().flatten();
        for ((number, rule), notes) in (1..).zip(site.policy.iter().flatten()).zip(notes) {
            if notes.peer_ids.iter().any(|id| id == peer_id) {
                let host = &site.peer_name;
                warnings.push(format!(
                    "rule {number} in the policy of {host} names this peer, and only root there can change it: {rule}"
                ));
            }
        }
    }
    warnings
}

pub(crate) async fn run(globals: &Globals, command: &PolicyCommand) -> Result<(), CliError> {
    let path = if command.is_cluster_wide() { CLUSTER_PATH } else { PATH };
    let needs_root = path == PATH && !matches!(command, PolicyCommand::List(_));
    let session = if needs_root { open_as_root(globals).await? } else { CliSession::open(globals).await? };
    let old: Received<Policy> = session.send(ApiRequest::get(path).no_failover()).await?;
    let mut rules: Vec<String> = old.rules.iter().map(|rule| rule.rule_with_ids.clone()).collect();
    let was_closed = old.enabled && allows_nothing(&rules);
    let edit = match command {
        PolicyCommand::List(_) => return print(&session, path, old).await,
        PolicyCommand::Allow(rule) => Some(add(&session, &mut rules, line_of(&session, "allow", rule).await?)),
        PolicyCommand::Deny(rule) => Some(add(&session, &mut rules, line_of(&session, "deny", rule).await?)),
        PolicyCommand::Delete { number, .. } if (1..=rules.len()).contains(number) => {
            Some(json!({ "delete": rules.remove(number - 1) }))
        }
        PolicyCommand::Delete { number, .. } => {
            return Err(CliError::not_found(format!("the policy has no rule {number}")).with_hint("arctic policy list"));
        }
        PolicyCommand::Set { file, .. } => {
            let text =
                files::read_input(file).map_err(|e| CliError::usage(format!("cannot read {}: {e}", file.display())))?;
            rules = text.lines().map(str::to_owned).collect();
            None
        }
        PolicyCommand::Clear(_) => {
            if old.enabled && must_ask(globals)? {
                confirm("Remove the policy, and deliver what it refuses?", &[format!("its {} rules", rules.len())])?;
            }
            return write(&session, path, replacement(path, &None, old.version)).await;
        }
    };
    // Without a terminal, the change goes ahead unconfirmed, so that a script needs no `--yes`.
    if !was_closed && allows_nothing(&rules) && must_ask(globals).unwrap_or(false) {
        let question = format!(
            "A policy refuses whatever no rule allows, and this one would allow nothing.\nMake {} refuse all traffic from other peers?",
            enforcer(path)
        );
        confirm(&question, &[])
            .map_err(|e| e.with_hint("first allow the traffic that should pass, with `arctic policy allow`"))?;
    }
    let request = match edit {
        Some(edit) => ApiRequest::put(path, &edit),
        None => replacement(path, &Some(rules), old.version),
    };
    write(&session, path, request).await
}

/// Returns a request that replaces the policy only if it still has the version that was read.
pub(crate) fn replacement(path: &str, rules: &Option<Vec<String>>, version: Option<u64>) -> ApiRequest {
    version.into_iter().fold(ApiRequest::put(path, &json!({ "rules": rules })), ApiRequest::if_match)
}

fn enforcer(path: &str) -> &'static str {
    if path == PATH { "this host" } else { "every host" }
}

fn add(session: &CliSession, rules: &mut Vec<String>, line: String) -> Value {
    let (key, edit) = (rule_key(&line), json!({ "add": line }));
    match rules.iter().position(|rule| rule_key(rule) == key) {
        Some(index) => session.log.hint(&format!("The policy already has this rule, as number {}.", index + 1)),
        None => rules.push(line),
    }
    edit
}

/// Opens a session with this host's agent, or the one at `--url`, that presents the agent's recovery token.
async fn open_as_root(globals: &Globals) -> Result<CliSession, CliError> {
    let only_root = || CliError::usage("only root on an agent's own host can change its policy");
    if given(&globals.peer).is_some() {
        return Err(only_root().with_hint("run the command on that peer, without --peer"));
    }
    let url = match given(&globals.url) {
        Some(url) => url.to_owned(),
        None => agent_url(&this_host::agent().await?),
    };
    let mut session = CliSession::open(&Globals { url: Some(url), ..globals.clone() }).await?;
    let hint = "run the command as root on that host, or pass its token with --recovery-token-file";
    access::prove_by_host(&mut session).await.map_err(|e| e.with_text(&only_root().text).with_hint(hint))?;
    Ok(session)
}

/// Builds the line of a rule. It names peers by id, because a name may contain spaces.
async fn line_of(session: &CliSession, action: &str, rule: &RuleArgs) -> Result<String, CliError> {
    let mut from = Vec::new();
    let mut networks = Vec::from_iter(rule.to.iter().map(|network| ("--to", network.trim())));
    for list in &rule.from {
        let quoted = serde_json::from_str::<Vec<String>>(&format!("[{list}]")).unwrap_or_default();
        let items = list.split(',').map(str::trim).filter(|_| quoted.is_empty());
        let (sources, names): (Vec<&str>, Vec<&str>) = items.partition(|item| is_source_network(item));
        for peer in quoted.iter().map(|name| name.trim()).chain(names) {
            from.push(session.peer_id_for_write("peer", peer).await?);
        }
        from.extend(sources.iter().map(|source| source.to_string()));
        networks.extend(sources.into_iter().map(|source| ("--from", source)));
    }
    // Anything else in a value would change the meaning of the line.
    if let Some((flag, odd)) = networks.iter().find(|(_, net)| net.is_empty() || net.contains([' ', '\t', '#'])) {
        return Err(CliError::usage(format!("{flag} needs a network or an address, not `{odd}`")));
    }
    let ports = rule.ports.iter().map(ToString::to_string).collect();
    let clauses = [("from", from), ("to", rule.to.clone()), ("ports", ports)];
    let given = clauses.iter().filter(|(_, values)| !values.is_empty());
    Ok(given.fold(action.to_owned(), |line, (keyword, values)| format!("{line} {keyword} {}", values.join(","))))
}

async fn write(session: &CliSession, path: &str, request: ApiRequest) -> Result<(), CliError> {
    let policy: Received<Policy> = session.write(request.applied()).await?;
    if policy.enabled && !policy.rules.iter().any(|rule| rule.rule.starts_with("allow")) {
        let host = enforcer(path);
        session.log.warn(&format!("the policy has no allow rule, so {host} refuses all traffic from other peers"));
    }
    session.writing.check(&policy.json)?;
    print(session, path, policy).await
}

async fn print(session: &CliSession, path: &str, policy: Received<Policy>) -> Result<(), CliError> {
    let has_other = path == PATH && of_cluster(session).await.is_ok_and(|other| other.enabled);
    if has_other {
        session
            .log
            .hint("This host also enforces the policy of the cluster. See it with: arctic policy list --cluster");
    }
    if !policy.enabled {
        let none = match path {
            CLUSTER_PATH => "The cluster has no policy. Set one with: arctic policy set --cluster FILE",
            _ if has_other => "This host has no policy of its own.",
            _ => {
                "This host has no policy, so its offers and its role decide what it delivers. Start one with: arctic policy allow --to NETWORK"
            }
        };
        return session.print_list(&RULE, vec![], none);
    }
    session.print_list(&RULE, list_of!(policy.clone(), Policy.rules), "The policy has no rules.")?;
    warn_of_rules(session, &policy);
    let refused = policy.refused_by_default_total;
    session.log.hint(&format!("Traffic that no rule allows is refused. Flows refused in this way: {refused}"));
    Ok(())
}

pub(crate) fn warn_of_rules(session: &CliSession, policy: &Policy) {
    for rule in &policy.rules {
        for warning in &rule.warnings {
            session.log.warn(&format!("rule {}: {warning}", rule.number));
        }
    }
}
