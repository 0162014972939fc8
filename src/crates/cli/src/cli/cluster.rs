//! `arctic cluster …` (api.md §3 and §8).

use super::{
    access,
    args::{ClusterCommand, Globals, LockCommand},
    client::ApiCall,
    errors::CliError,
    output::{self, Noun},
    peers::approval,
    prompt::{confirm, must_ask},
    session::CliSession,
};
use serde_json::{Value, json};

/// Digests are compared by eye; the full ones are in `-o json`.
const DIGEST_SHOWN_CHARS: usize = 12;

/// Labels of `cluster lock status`, with the key of each.
const LOCK_ROWS: [(&str, &str); 6] = [
    ("Holder", "holder_name"),
    ("Peer ID", "holder_peer"),
    ("Client ID", "client_id"),
    ("Purpose", "purpose"),
    ("Since", "acquired_at"),
    ("Expires", "expires_at"),
];

const IDENTITY: Noun = Noun { keys: &["peer_id", "public_key", "license_id", "cluster_id", "version"], columns: &[] };

pub async fn run(globals: &Globals, command: &ClusterCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    match command {
        ClusterCommand::Identity => {
            let identity = session.call(ApiCall::get("/v1/cluster/identity").public()).await?;
            session.print_one(&IDENTITY, identity)
        }
        ClusterCommand::Status => status(&session).await,
        ClusterCommand::Sync => sync(&session).await,
        ClusterCommand::Admission(args) => approval::mode(&session, args.mode.as_deref()).await,
        ClusterCommand::Init { force } => init(globals, &session, *force).await,
        ClusterCommand::Lock(LockCommand::Status) => lock_status(&session).await,
        ClusterCommand::Lock(LockCommand::Clear { force }) => lock_clear(globals, &session, *force).await,
    }
}

async fn lock_status(session: &CliSession) -> Result<(), CliError> {
    let answer = session.call(ApiCall::get("/v1/cluster/lock")).await?;
    let text = match &answer["lock"] {
        Value::Null => "No lock is held".to_owned(),
        lock => output::labelled(LOCK_ROWS.map(|(label, key)| (label, output::plain(&lock[key])))),
    };
    session.print_result(&text, answer)
}

async fn lock_clear(globals: &Globals, session: &CliSession, force: bool) -> Result<(), CliError> {
    if force && must_ask(globals)? {
        let held = session.call(ApiCall::get("/v1/cluster/lock")).await?;
        if !held["lock"].is_null() {
            let text = format!("the lock of {}", lock_text(&held["lock"]));
            confirm("Clear the cluster lock? Whoever holds it may be in the middle of a change.", &[text])?;
        }
    }
    let path = if force { "/v1/cluster/lock?force=true" } else { "/v1/cluster/lock" };
    let answer = session.write(ApiCall::delete(path)).await?;
    let text = match &answer["cleared"] {
        Value::Null => "No lock is held".to_owned(),
        lock => format!("Cluster lock cleared: {}", lock_text(lock)),
    };
    session.print_result(&text, answer)
}

/// `tokyo (compose apply), until 2026-01-01T00:00:00Z`.
fn lock_text(lock: &Value) -> String {
    let [holder, purpose, until] = ["holder_name", "purpose", "expires_at"].map(|key| output::plain(&lock[key]));
    format!("{holder} ({purpose}), until {until}")
}

async fn init(globals: &Globals, session: &CliSession, force: bool) -> Result<(), CliError> {
    let init = ApiCall::post("/v1/cluster/init", &json!({ "force": force }));
    if !force {
        let answer = session.write(init).await?;
        return session.print_result(&output::plain(&answer["message"]), answer);
    }
    let asks = must_ask(globals)?;
    session.refuse_unnamed_agent(globals, "cluster init --force").await?;
    let own = session.own_peer().await?;
    if asks {
        let goes = what_init_ends(session).await?;
        let question = format!("Make {} a cluster of its own? Other agents keep what they have.", output::title(&own));
        confirm(&question, &goes)?;
    }
    let credential = access::for_new_cluster(session, &own).await?;
    let answer = session.write(init).await?;
    session.tell_name(&own);
    if let Some(credential) = credential {
        access::move_to_new_cluster(session, &output::plain(&answer["cluster_id"]), &credential, &own)?;
    }
    session.print_result(&output::plain(&answer["message"]), answer)
}

/// What a forced init takes from the called agent.
async fn what_init_ends(session: &CliSession) -> Result<Vec<String>, CliError> {
    let status = session.call(ApiCall::get("/v1/cluster/status")).await?;
    let peers = session.peers().await?;
    let others = peers.iter().filter(|p| p["is_local"] != true);
    let mut goes = vec![format!("membership in cluster {}", output::plain(&status["cluster_id"]))];
    goes.extend(others.map(|p| format!("peer {} ({})", output::plain(&p["name"]), output::plain(&p["id"]))));
    goes.extend(session.services().await?.iter().map(super::names::service_line));
    goes.push("credentials that other peers issued: their clients lose access to this agent".to_owned());
    Ok(goes)
}

async fn sync(session: &CliSession) -> Result<(), CliError> {
    let answer = session.write(ApiCall::sync()).await?;
    let (peers, reached) = (answer["peers"].as_u64().unwrap_or(0), answer["reached"].as_u64().unwrap_or(0));
    session.print_result("Cluster sync triggered", answer)?;
    if reached < peers {
        session.log.warn(&format!("{reached} of {peers} peers reached; see `arctic peers list`"));
    }
    Ok(())
}

async fn status(session: &CliSession) -> Result<(), CliError> {
    let status = session.call(ApiCall::get("/v1/cluster/status")).await?;
    session.log.warnings_of(&status);
    session.print_result(&status_text(&status), status)
}

/// Ids first, then the registries of every member, so that a digest that differs stands out.
fn status_text(status: &Value) -> String {
    let word = |key: &str| match &status[key] {
        lock @ Value::Object(_) => lock_text(lock),
        Value::Bool(yes) => if *yes { "yes" } else { "no" }.to_owned(),
        other => Some(output::plain(other)).filter(|t| !t.is_empty()).unwrap_or_else(|| "none".to_owned()),
    };
    let heads = ["cluster_id", "aliases", "local_peer_id", "converged", "license_state", "lock"];
    let rows = heads.map(|key| (key, word(key)));
    let own = &status["registries"];
    let names: Vec<&str> = own.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
    let mut headings = vec!["PEER".to_owned(), "STATUS".to_owned()];
    headings.extend(names.iter().map(|n| n.to_uppercase()));
    let mut table = vec![registry_row("(this agent)", "local", own, &names)];
    let local = &status["local_peer_id"];
    for peer in status["peers"].as_array().into_iter().flatten().filter(|p| p["id"] != *local) {
        let name = output::named(peer, "name", "id");
        table.push(registry_row(&name, &output::plain(&peer["status"]), &peer["registries"], &names));
    }
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    format!("{}\n{}", output::labelled(rows), output::lines(&headings, &table))
}

fn registry_row(peer: &str, status: &str, registries: &Value, names: &[&str]) -> Vec<String> {
    let digest = |name: &&str| {
        let registry = &registries[*name];
        let text = registry["digest"].as_str().or(registry.as_str()).unwrap_or("unknown");
        let short: String = text.chars().take(DIGEST_SHOWN_CHARS).collect();
        registry["count"].as_u64().map_or(short.clone(), |count| format!("{count}:{short}"))
    };
    [peer.to_owned(), status.to_owned()].into_iter().chain(names.iter().map(digest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_puts_the_registries_of_all_members_below_each_other() {
        let status = json!({"cluster_id":"clu_1","aliases":[],"local_peer_id":"peer_1","converged":true,
            "registries":{"peers":{"count":2,"digest":"aabbccddeeff0011"}},
            "peers":[{"id":"peer_1","name":"me"},
                     {"id":"peer_2","name":"tokyo","status":"healthy","registries":{"peers":{"count":2,"digest":"00"}}}]});
        let text = status_text(&status);
        assert!(text.contains("converged      yes\n") && text.contains("aliases        none\n"), "{text}");
        let table: Vec<&str> = text.split("\n\n").nth(1).unwrap().lines().collect();
        assert_eq!(
            table,
            ["PEER          STATUS   PEERS", "(this agent)  local    2:aabbccddeeff", "tokyo         healthy  2:00"]
        );
    }
}
