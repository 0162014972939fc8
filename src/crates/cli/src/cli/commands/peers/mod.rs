//! `arctic peers …` (api.md §4).

pub(super) mod approval;
mod endpoints;
pub(crate) mod invitations;

use super::{
    access::{IssuerCredentials, listed},
    policy,
};
use crate::cli::{
    args::{Globals, PeerArgument, PeersAddArgs, PeersCommand, PeersListArgs, PeersUpdateArgs},
    client::{ApiRequest, Received, exchange::is_of_this_host, given_options, list_of},
    config::{ClusterEntry, Config, PeerEntry, SharedCredential},
    errors::CliError,
    names::{Named, check_name, service_line, sort_by_name},
    output::{
        Column, Noun, View,
        amounts::bytes_text,
        cell_plain, cell_time,
        prompt::{confirm, must_ask},
    },
    session::CliSession,
};
use arctic_api_types::responses::{Peer, PeerList, Service, key};
use arctic_core::model::{Endpoint, PeerSettings, check_peer_name};
use serde_json::{Value, json};
use std::time::Duration;

/// How long `peers add` waits for the agent's API response. The agent tries the handshake with the new peer up to three
/// times, which can take 60 s (api.md §2).
pub(crate) const ADD_TIMEOUT: Duration = Duration::from_secs(65);

pub(crate) const PEER: Noun<Received<Peer>> = Noun::of_response(&[
    Column::new("ID", key!(Peer.id), cell_plain),
    Column::new("NAME", key!(Peer.name), cell_plain),
    Column::new("ADDRESS", key!(Peer.address), cell_plain),
    Column::new("STATUS", key!(Peer.status), cell_plain),
    Column::new("RTT", key!(Peer.rtt_ms), cell_rtt),
    Column::new("VERSION", key!(Peer.version), cell_plain),
    Column::new("LAST-SEEN", key!(Peer.last_seen), cell_last_seen),
    Column::wide("REACHED-BY", key!(Peer.reached_by), cell_plain),
    Column::wide("LOCAL", key!(Peer.is_local), cell_plain),
    Column::wide("ENDPOINTS", key!(Peer.endpoints), cell_plain),
    Column::wide("SERVICES-AT", key!(Peer.services_at), cell_plain),
    Column::wide("LICENSE", key!(Peer.license_state), cell_plain),
    Column::wide("API-ACCESS", key!(Peer.api_access), cell_plain),
    Column::wide("LOSS", key!(Peer.loss_percent), |peer, _, _| measured(peer.loss_percent, |loss| format!("{loss}%"))),
    Column::wide("SENT", key!(Peer.bytes_sent), |peer, _, _| measured(peer.bytes_sent, bytes_text)),
    Column::wide("RECEIVED", key!(Peer.bytes_received), |peer, _, _| measured(peer.bytes_received, bytes_text)),
]);

/// Formats the RTT to a peer, followed by the path if it is a reverse connection or via a relay.
fn cell_rtt(peer: &Received<Peer>, _: &'static str, _: &View) -> String {
    let path = peer.reached_by.as_deref().filter(|path| *path != "endpoint");
    match peer.rtt_ms {
        _ if peer.is_local => "local".to_owned(),
        Some(ms) => format!("{ms:.1}ms{}", path.map(|path| format!(" via {path}")).unwrap_or_default()),
        None => "unknown".to_owned(),
    }
}

fn measured<T>(figure: Option<T>, text: impl Fn(T) -> String) -> String {
    figure.map_or_else(|| "unknown".to_owned(), text)
}

fn cell_last_seen(peer: &Received<Peer>, key: &'static str, view: &View) -> String {
    if peer.is_local { "now".to_owned() } else { cell_time(peer, key, view) }
}

pub(crate) async fn run(globals: &Globals, command: &PeersCommand) -> Result<(), CliError> {
    match command {
        PeersCommand::List(args) => list(&CliSession::open(globals).await?, args).await,
        PeersCommand::Get(PeerArgument { peer }) => get(&CliSession::open(globals).await?, peer).await,
        PeersCommand::Add(args) => add(globals, args).await,
        PeersCommand::Invite(args) => invitations::invite(globals, args).await,
        PeersCommand::Invitations(command) => invitations::run(globals, command).await,
        PeersCommand::Endpoints => endpoints::run(&CliSession::open(globals).await?).await,
        PeersCommand::Pending => approval::pending(&CliSession::open(globals).await?).await,
        PeersCommand::Approve(args) => approval::approve(&CliSession::open(globals).await?, &args.host).await,
        PeersCommand::Reject(args) => approval::reject(&CliSession::open(globals).await?, &args.host).await,
        PeersCommand::Update(args) => update(globals, args).await,
        PeersCommand::Delete(PeerArgument { peer }) => delete(globals, peer).await,
        PeersCommand::RemoveSelf => remove_self(globals).await,
    }
}

async fn list(session: &CliSession, args: &PeersListArgs) -> Result<(), CliError> {
    let mut peers = list_of!(session.send(ApiRequest::get("/v1/peers")).await?, PeerList.peers);
    peers.retain(|p| !(args.remote && p.is_local || args.local && !p.is_local));
    if let Some(status) = &args.status {
        peers.retain(|p| p.status == status.as_str());
    }
    sort_by_name(&mut peers);
    session.print_list(&PEER, peers, "No peers to list. Add one with: arctic peers add HOST:8080")
}

async fn get(session: &CliSession, peer: &str) -> Result<(), CliError> {
    let id = session.peer_id("peer", peer).await?;
    let mut peer: Received<Peer> = session.send(ApiRequest::get(format!("/v1/peers/{id}")).probing()).await?;
    if !session.view.is_structured() {
        crate::cli::output::inline::put_into_words(&mut peer.json, peer.body.inline.as_ref());
    }
    session.print_one(&PEER, peer)
}

async fn add(globals: &Globals, args: &PeersAddArgs) -> Result<(), CliError> {
    let body = new_peer(args)?;
    let session = CliSession::open(globals).await?;
    session.log.debug(&format!("starting the handshake with {}", args.endpoints.join(", ")));
    let peer = join(&session, ApiRequest::post("/v1/peers", &body)).await?;
    session.print_one(&PEER, peer)
}

/// Adds another agent as a peer of the connected agent, and updates the config file to match.
pub(super) async fn join(session: &CliSession, request: ApiRequest) -> Result<Received<Peer>, CliError> {
    let peer: Received<Peer> = session.write(request.min_timeout(ADD_TIMEOUT)).await?;
    session.log.warn_all(peer.warnings.iter().flatten());
    if session.writing.dry_run {
        return Ok(peer);
    }
    let listed = match fold_newcomer(session, &peer.id).await {
        Ok(_) if session.client.restricted_responder().is_some() => Ok(()),
        Ok(key) => list_in_config(session, key.as_ref().or(session.cluster.as_ref()), &peer),
        Err(e) => Err(e),
    };
    if let Err(e) = listed {
        session.log.warn(&format!("the peer was added, but the config file was not updated: {}", e.text));
    }
    Ok(peer)
}

pub(crate) fn new_peer(args: &PeersAddArgs) -> Result<Value, CliError> {
    let endpoints = args.endpoints.iter().map(|e| Endpoint::of_peer(e));
    let endpoints: Vec<Endpoint> = endpoints.collect::<Result<_, _>>().map_err(|e| CliError::usage(e.to_string()))?;
    if let Some(name) = &args.name {
        check_name(name, check_peer_name)?;
    }
    Ok(given_options(json!({ "endpoints": endpoints, "name": args.name, "public_key": args.public_key })))
}

/// Adds a peer to the config file, so that the CLI can fail over to it even if it was bootstrapped from another
/// machine.
fn list_in_config(session: &CliSession, cluster: Option<&String>, peer: &Peer) -> Result<(), CliError> {
    let (Some(cluster), Some(path)) = (cluster, &session.config_path) else { return Ok(()) };
    Config::update_cluster(path, cluster, |entry| {
        entry.pin_new_peer(&peer.id, &peer.public_key);
        entry.list_peer(listed(session, peer));
    })
}

/// Updates the config file after adding the peer `peer_id` has merged its cluster with the session's cluster
/// (cli.md §5).
///
/// Returns the key under which the config file now lists the merged cluster, or `None` if the file needed no change.
pub(crate) async fn fold_newcomer(session: &CliSession, peer_id: &str) -> Result<Option<String>, CliError> {
    let (Some(caller), Some(path)) = (&session.cluster, &session.config_path) else { return Ok(None) };
    let identity = session.identity().await?;
    let surviving = if identity.cluster_id.is_empty() { caller } else { &identity.cluster_id };
    session.check_responder()?;
    if let Some(entry) = session.entry().filter(|entry| entry.restricted_issuer().is_some()) {
        let moved = ClusterEntry { cluster_id: surviving.clone(), ..entry.clone() };
        return Config::update(path, |config| Some(config.log_in(moved)));
    }
    let is_restricted = |key| session.config.clusters.get(key).is_some_and(|entry| entry.restricted_issuer().is_some());
    if let Some(entry) = session.entry().filter(|_| is_restricted(surviving)) {
        // The entry of a restricted member is never merged with an administrator's.
        let moved = ClusterEntry { cluster_id: surviving.clone(), ..entry.clone() };
        return Config::update(path, |config| {
            config.clusters.remove(caller);
            Some(config.log_in(moved))
        });
    }
    let newcomer = session.config.newcomer(caller, peer_id);
    if newcomer.is_none() && surviving == caller {
        return Ok(None);
    }
    if newcomer.is_none() && session.config.clusters.contains_key(surviving) {
        // The connected agent is the one that joined, and the cluster that it joined is already in the config file.
        let own = &identity.peer_id;
        Config::update(path, |config| config.fold_newcomer(surviving, own, surviving, SharedCredential::Callers))?;
        return Ok(Some(surviving.to_owned()));
    }
    let credential = match newcomer.filter(|n| n.cluster_id == *surviving) {
        // The surviving cluster's credential is the shared one, but it is usable only once the connected agent has
        // learned it.
        Some(n) if session.client.accepts(&n.client_id, &n.client_secret).await => SharedCredential::Newcomers,
        _ => SharedCredential::Callers,
    };
    Config::update(path, |config| config.fold_newcomer(caller, peer_id, surviving, credential))?;
    session.log.debug(&format!("config: peers of both clusters are now listed under {surviving}"));
    Ok(Some(surviving.to_owned()))
}

async fn update(globals: &Globals, args: &PeersUpdateArgs) -> Result<(), CliError> {
    if let Some(name) = &args.name {
        check_name(name, check_peer_name)?;
    }
    let settings = PeerSettings { name: args.name.clone(), qos_enabled: args.qos.given() };
    if settings == PeerSettings::default() {
        return Err(CliError::missing("--name or --qos"));
    }
    let session = CliSession::open(globals).await?;
    let id = session.peer_id_for_write("peer", &args.argument.peer).await?;
    let peer: Received<Peer> =
        session.write(ApiRequest::put(format!("/v1/peers/{id}"), &json!(settings)).applied()).await?;
    if let (Some(name), false) = (&args.name, session.writing.dry_run)
        && let Err(e) = rename_in_config(&session, &id, name)
    {
        session.log.warn(&format!("the peer was renamed, but the config file was not updated: {}", e.text));
    }
    session.print_one(&PEER, peer.clone())?;
    session.writing.check(&peer.json)
}

/// Writes a peer's new name to the local config file (cli.md §3).
pub(super) fn rename_in_config(session: &CliSession, id: &str, name: &str) -> Result<(), CliError> {
    let listed = session.entry().is_some_and(|c| c.peers.iter().any(|p| p.peer_id == id && p.name != name));
    let (Some(cluster), Some(path), true) = (&session.cluster, &session.config_path, listed) else { return Ok(()) };
    session.check_responder()?;
    Config::update_cluster(path, cluster, |entry| {
        entry.peers.iter_mut().filter(|p| p.peer_id == id).for_each(|p| name.clone_into(&mut p.name));
    })
}

async fn delete(globals: &Globals, peer: &str) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    let id = session.peer_id_for_write("peer", peer).await?;
    let gone = session.find::<Peer>(format!("/v1/peers/{id}")).await?;
    session.check_responder()?;
    // Read the admission mode first, because deleting the peer may invalidate this session's credential.
    let admission = approval::read_mode(&session).await;
    let mut warnings = policy::warnings_for_removal(&session, &id).await;
    warnings.extend(invitations::warning_for_removal(&session, &id).await);
    // Skip the prompt for the agent's own peer and for unknown peers, because the agent rejects those deletions.
    if let Some(gone) = gone.as_ref().filter(|peer| !peer.is_local) {
        let ending = IssuerCredentials::with(&session, &id).await?;
        if session.peers().await.is_ok_and(|peers| is_only_relay(gone, &peers)) {
            session.log.warn(&format!(
                "hosts behind NAT may lose contact without {}, which is this host's only relay; open Arctic's ports on another host first",
                gone.name
            ));
        }
        if !asks {
            warnings.extend(manual_services_warning(&session, &id).await);
        } else {
            let mut removals = removals_of(&session.services().await?, &id);
            removals.extend(ending.words(&session, true));
            confirm(&format!("Delete peer {}?", gone.title()), &removals)?;
        }
        ending.keep_access(&session).await?;
    }
    let response: Value = session.write(ApiRequest::delete(format!("/v1/peers/{id}"))).await?;
    forget_in_config(&session, &id).await;
    if let Some(gone) = &gone {
        session.print_name(gone);
    }
    session.print_deleted("Peer", &id, &response)?;
    session.log.warn_all(&warnings);
    approval::report_mode_after_delete(&session, admission);
    Ok(())
}

/// Names the services that go with a peer and that nothing brings back, for an operator who has seen no prompt.
async fn manual_services_warning(session: &CliSession, id: &str) -> Option<String> {
    let mut services = session.services().await.ok()?;
    services.retain(|service| service.automatic != Some(true));
    let removals = Some(removals_of(&services, id)).filter(|removals| !removals.is_empty())?;
    Some(format!("deleting the peer also deletes these: {}", removals.join(", ")))
}

fn is_only_relay(relay: &Peer, peers: &[Peer]) -> bool {
    let others = peers.iter().filter(|peer| !peer.is_local && peer.id != relay.id && peer.status == "healthy");
    let paths = Vec::from_iter(others.filter_map(|peer| peer.reached_by.as_deref()));
    !paths.contains(&"endpoint") && paths.iter().any(|path| path.starts_with("relay "))
}

/// Removes a deleted peer from the config file, so that the CLI no longer contacts it.
async fn forget_in_config(session: &CliSession, id: &str) {
    let lists_it = session.entry().is_some_and(|c| c.peers.iter().any(|p| p.peer_id == id));
    let is_removed = lists_it && !session.writing.dry_run;
    let (Some(cluster), Some(path), true) = (&session.cluster, &session.config_path, is_removed) else { return };
    let has_left = match session.entry() {
        Some(entry) => is_only_agent_here(entry, id).await,
        None => false,
    };
    let forgotten = Config::update(path, |config| {
        config.clusters.get_mut(cluster).into_iter().for_each(|entry| entry.forget_peer(id));
        if has_left {
            config.note_departure(cluster);
        }
    });
    match forgotten {
        Ok(()) if has_left => session.log.hint(
            "To administer the cluster from this host again, run: arctic login --url URL --recovery-token-file FILE",
        ),
        Ok(()) => {}
        Err(e) => session.log.warn(&format!("cannot remove the peer from the config file: {}", e.text)),
    }
}

/// Returns whether commands go to the agent `id` on this host, and would go to another host without it.
async fn is_only_agent_here(entry: &ClusterEntry, id: &str) -> bool {
    let is_here = async |peer: &PeerEntry| match peer.addresses().first() {
        Some(address) => is_of_this_host(address).await,
        None => false,
    };
    let mut peers = entry.peers_in_order();
    let (Some(first), Some(next)) = (peers.next(), peers.next()) else { return false };
    first.peer_id == id && is_here(first).await && !is_here(next).await
}

/// Returns whether the connected agent, whose id is `id`, runs on this host, and no other member in the config file does.
async fn is_only_member_here(session: &CliSession, id: &str) -> bool {
    let others = session.entry().into_iter().flat_map(|entry| &entry.peers).filter(|peer| peer.peer_id != id);
    for address in others.filter_map(|peer| peer.addresses().into_iter().next()) {
        if is_of_this_host(&address).await {
            return false;
        }
    }
    match session.client.agent() {
        Some(agent) => is_of_this_host(agent).await,
        None => false,
    }
}

/// Runs `peers remove-self` and `remove-self`, which make the connected agent leave its cluster and shut down.
pub(crate) async fn remove_self(globals: &Globals) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    session.refuse_unnamed_agent(globals, "remove-self").await?;
    let leaving = session.own_peer().await?;
    let (id, title) = (leaving.id.clone(), leaving.title());
    let ending = IssuerCredentials::with(&session, &id).await?;
    // A host that leaves must not keep a way to administer the others.
    let is_this_host = globals.peer.as_deref().is_none_or(str::is_empty) && is_only_member_here(&session, &id).await;
    if asks {
        let database = "the agent's database, with its license, credentials and peers (peer.key is kept)";
        let mut removals = vec![format!("peer {title} from every member of the cluster"), database.to_owned()];
        // A suspended agent does not list its services, but it can still leave the cluster.
        match session.services().await {
            Ok(services) => removals.extend(removals_of(&services, &id).iter().map(|s| format!("the traffic of {s}"))),
            Err(e) => session.log.warn(&format!("cannot list the services: {}", e.text)),
        }
        removals.extend(ending.words(&session, !is_this_host));
        confirm(&format!("Remove {title} from its cluster?"), &removals)?;
    }
    if !is_this_host {
        ending.keep_access(&session).await?;
    }
    let warnings = policy::warnings_for_removal(&session, &id).await;
    let announcement = session.write(ApiRequest::delete("/v1/peers/self")).await?;
    forget_in_config(&session, &id).await;
    session.print_name(&leaving);
    session.log.warn_all(&warnings);
    let text = match session.writing.dry_run {
        true => format!("Peer {id} would leave the cluster"),
        false => format!("Peer {id} left the cluster, and its agent is shutting down"),
    };
    session.print_result(&text, announcement)
}

/// Describes the services that stop working if the peer `peer_id` is removed: each service that has this peer as its
/// source peer or as its only target peer.
fn removals_of(services: &[Service], peer_id: &str) -> Vec<String> {
    let leads_there = |s: &Service| s.target_peer_id == peer_id && s.fallback_peer_ids.is_empty();
    let involved = services.iter().filter(|s| s.source_peer_id == peer_id || leads_there(s));
    involved.map(service_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    #[test]
    fn lists_only_the_services_that_depend_on_the_removed_peer() {
        let service = |id: &str, source: &str, target: &str| json!({"id":id,"name":id,"source_peer_id":source,"target_peer_id":target,"route_count":2});
        let all = [service("a", "p1", "p2"), service("b", "p2", "p3"), service("c", "p3", "p1")];
        let all = all.map(|json| Service::read(&json).unwrap());
        let removals = removals_of(&all, "p1");
        assert_eq!(removals, ["service a (a) with 2 routes", "service c (c) with 2 routes"]);
    }

    #[test]
    fn a_relay_is_the_only_one_if_it_is_in_use_and_no_other_peer_accepts_connections() {
        let peer = |(id, path): (&str, &str)| Peer {
            id: id.to_owned(),
            status: "healthy".to_owned(),
            reached_by: Some(path.to_owned()),
            ..Peer::default()
        };
        let peers = [("oslo", "endpoint"), ("tokyo", "relay oslo"), ("london", "endpoint")].map(peer);
        assert_eq!([1, 2, 3].map(|count| is_only_relay(&peers[0], &peers[..count])), [false, true, false]);
        assert!(!is_only_relay(&peers[1], &peers));
    }
}
