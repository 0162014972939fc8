//! `arctic cluster …` (api.md §3 and §8).

use super::{access, peers::approval};
use crate::cli::{
    args::{ClusterCommand, Globals, LockCommand},
    client::{ApiRequest, Received},
    errors::CliError,
    names::Named,
    output::{
        self, Noun, or_empty,
        prompt::{confirm, must_ask},
    },
    session::CliSession,
};
use arctic_api_types::responses::{
    ClearedLock, ClusterInit, ClusterLock, ClusterStatus, Identity, LockState, Synced, key,
};
use serde_json::json;

/// How many characters `cluster status` shows of each digest (hash) of the cluster state, which is enough to see
/// whether two peers differ. `-o json` has the full digests.
const DIGEST_SHOWN_CHARS: usize = 12;

/// The labels that `cluster lock status` prints, each with its JSON key.
const LOCK_ROWS: [(&str, &str); 6] = [
    ("Holder", key!(ClusterLock.holder_name)),
    ("Peer ID", key!(ClusterLock.holder_peer)),
    ("Client ID", key!(ClusterLock.client_id)),
    ("Purpose", key!(ClusterLock.purpose)),
    ("Since", key!(ClusterLock.acquired_at)),
    ("Expires", key!(ClusterLock.expires_at)),
];

const IDENTITY: Noun<Received<Identity>> = Noun::of_response(&[]);

pub(crate) async fn run(globals: &Globals, command: &ClusterCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    match command {
        ClusterCommand::Identity => session.print_one(&IDENTITY, session.send(ApiRequest::identity()).await?),
        ClusterCommand::Status => status(&session).await,
        ClusterCommand::Sync => sync(&session).await,
        ClusterCommand::Admission(args) => approval::mode(&session, args.mode.as_deref()).await,
        ClusterCommand::Init { force } => init(globals, &session, *force).await,
        ClusterCommand::Lock(LockCommand::Status) => lock_status(&session).await,
        ClusterCommand::Lock(LockCommand::Clear { force }) => lock_clear(globals, &session, *force).await,
    }
}

async fn lock_status(session: &CliSession) -> Result<(), CliError> {
    let response: Received<LockState> = session.send(ApiRequest::get("/v1/cluster/lock")).await?;
    let text = match &response.lock {
        None => "The cluster is not locked".to_owned(),
        Some(_) => output::labelled(
            LOCK_ROWS.map(|(label, key)| (label, output::plain(&response.json[key!(LockState.lock)][key]))),
        ),
    };
    session.print_result(&text, response.json)
}

async fn lock_clear(globals: &Globals, session: &CliSession, force: bool) -> Result<(), CliError> {
    if force && must_ask(globals)? {
        let held: LockState = session.send(ApiRequest::get("/v1/cluster/lock")).await?;
        if let Some(lock) = &held.lock {
            let text = format!("the lock held by {}", lock_text(lock));
            confirm("Clear the cluster lock? Its holder may still be applying changes.", &[text])?;
        }
    }
    let path = if force { "/v1/cluster/lock?force=true" } else { "/v1/cluster/lock" };
    let response: Received<ClearedLock> = session.write(ApiRequest::delete(path)).await?;
    let text = match &response.cleared {
        None => "The cluster is not locked".to_owned(),
        Some(lock) => format!("Cluster lock cleared: {}", lock_text(lock)),
    };
    session.print_result(&text, response.json)
}

/// Describes the cluster lock in one line, such as `tokyo (compose apply), until 2026-01-01T00:00:00Z`.
fn lock_text(lock: &ClusterLock) -> String {
    format!("{} ({}), until {}", or_empty(&lock.holder_name), lock.purpose, lock.expires_at)
}

async fn init(globals: &Globals, session: &CliSession, force: bool) -> Result<(), CliError> {
    let init = ApiRequest::post("/v1/cluster/init", &json!({ "force": force }));
    if !force {
        let response: Received<ClusterInit> = session.write(init).await?;
        return session.print_result(&response.body.message, response.json);
    }
    let asks = must_ask(globals)?;
    session.refuse_unnamed_agent(globals, "cluster init --force").await?;
    let own = session.own_peer().await?;
    if asks {
        let removals = what_init_ends(session).await?;
        let question =
            format!("Start a new cluster that contains only {}? The other agents keep their state.", own.title());
        confirm(&question, &removals)?;
    }
    let credential = access::for_new_cluster(session, &own).await?;
    let response: Received<ClusterInit> = session.write(init).await?;
    session.print_name(&own);
    if let Some(credential) = credential {
        access::move_to_new_cluster(session, &response.cluster_id, &credential, &own)?;
    }
    session.print_result(&response.body.message, response.json)
}

/// Lists what `cluster init --force` removes from the connected agent.
async fn what_init_ends(session: &CliSession) -> Result<Vec<String>, CliError> {
    let status: ClusterStatus = session.send(ApiRequest::get("/v1/cluster/status")).await?;
    let peers = session.peers().await?;
    let others = peers.iter().filter(|p| !p.is_local);
    let mut removals = vec![format!("membership in cluster {}", status.cluster_id)];
    removals.extend(others.map(|p| format!("peer {} ({})", p.name, p.id)));
    removals.extend(session.services().await?.iter().map(crate::cli::names::service_line));
    removals.push("credentials issued by other peers, whose users lose access to this agent".to_owned());
    Ok(removals)
}

async fn sync(session: &CliSession) -> Result<(), CliError> {
    let Received { body: Synced { peers, reached, .. }, json } = session.write(ApiRequest::sync()).await?;
    session.print_result("Cluster sync triggered", json)?;
    if reached < peers {
        session.log.warn(&format!("only {reached} of {peers} peers were reached; see `arctic peers list`"));
    }
    Ok(())
}

async fn status(session: &CliSession) -> Result<(), CliError> {
    let status: Received<ClusterStatus> = session.send(ApiRequest::get("/v1/cluster/status")).await?;
    session.log.warn_all(&status.warnings);
    session.print_result(&status_text(&status), status.json)
}

/// Formats the output of `cluster status`: the cluster id and state, followed by a table of each peer's registry
/// digests, in which a mismatch is easy to spot.
fn status_text(status: &ClusterStatus) -> String {
    let rows = [
        (key!(ClusterStatus.cluster_id), status.cluster_id.clone()),
        (key!(ClusterStatus.aliases), status.aliases.join(" ")),
        (key!(ClusterStatus.local_peer_id), status.local_peer_id.clone()),
        (key!(ClusterStatus.converged), if status.converged { "yes" } else { "no" }.to_owned()),
        (key!(ClusterStatus.license_state), status.license_state.clone()),
        (key!(ClusterStatus.lock), status.lock.as_ref().map(lock_text).unwrap_or_default()),
    ];
    let rows = rows.map(|(key, text)| (key, if text.is_empty() { "none".to_owned() } else { text }));
    let mut headings = vec!["PEER".to_owned(), "STATUS".to_owned()];
    headings.extend(status.registries.keys().map(|name| name.to_uppercase()));
    let mut own = vec!["(this agent)".to_owned(), "local".to_owned()];
    own.extend(status.registries.values().map(|registry| format!("{}:{}", registry.count, short(&registry.digest))));
    let mut table = vec![own];
    for peer in status.peers.iter().filter(|peer| peer.id != status.local_peer_id) {
        let mut row = vec![if peer.name.is_empty() { &peer.id } else { &peer.name }.clone(), peer.status.clone()];
        row.extend(status.registries.keys().map(|name| short(peer.registries.get(name).map_or("", String::as_str))));
        table.push(row);
    }
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    format!("{}\n{}", output::labelled(rows), output::lines(&headings, &table))
}

fn short(digest: &str) -> String {
    if digest.is_empty() { "unknown".to_owned() } else { digest.chars().take(DIGEST_SHOWN_CHARS).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    #[test]
    fn status_aligns_the_registry_digests_of_all_peers() {
        let status = json!({"cluster_id":"clu_1","aliases":[],"local_peer_id":"peer_1","converged":true,
            "registries":{"peers":{"count":2,"digest":"aabbccddeeff0011"}},
            "peers":[{"id":"peer_1","name":"me"},
                     {"id":"peer_2","name":"tokyo","status":"healthy","registries":{"peers":"00"}}]});
        let text = status_text(&ClusterStatus::read(&status).unwrap());
        assert!(text.contains("converged      yes\n") && text.contains("aliases        none\n"), "{text}");
        let table: Vec<&str> = text.split("\n\n").nth(1).unwrap().lines().collect();
        assert_eq!(
            table,
            ["PEER          STATUS   PEERS", "(this agent)  local    2:aabbccddeeff", "tokyo         healthy  00"]
        );
    }
}
