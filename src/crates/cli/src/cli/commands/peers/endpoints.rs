//! `arctic peers endpoints`: shows whether every peer has learned of this host's addresses, before the host moves.

use crate::cli::{
    client::ApiRequest,
    errors::{CliError, Exit},
    output::{Column, Noun, cell_plain},
    session::CliSession,
};
use arctic_api_types::responses::{Host, HostList, Peer};
use futures_util::future::join_all;
use serde_json::json;

const ENDPOINT: Noun = Noun {
    keys: &["endpoint", "known_by", "missing_at"],
    columns: &[
        Column::new("ENDPOINT", "endpoint", cell_plain),
        Column::new("KNOWN-BY", "known_by", cell_plain),
        Column::new("MISSING-AT", "missing_at", cell_plain),
    ],
};

pub(super) async fn run(session: &CliSession) -> Result<(), CliError> {
    let HostList { hosts } = session.send(ApiRequest::get("/v1/cluster/hosts").no_failover()).await?;
    let (own, mut others): (Vec<Host>, Vec<Host>) = hosts.into_iter().partition(|host| host.is_local);
    let own = own.first().ok_or_else(|| CliError::internal("the agent does not list its own host"))?;
    join_all(others.iter_mut().map(|host| ask(session, host, &own.id))).await;
    let peers = session.peers().await?;
    let lacks = |host: &Host, endpoint: &String| host.missing_endpoints.iter().flatten().any(|at| at == endpoint);
    let row = |endpoint: &String| {
        let missing = Vec::from_iter(others.iter().filter(|host| lacks(host, endpoint)).map(|host| &host.name));
        json!({"endpoint": endpoint, "known_by": others.len() - missing.len(), "missing_at": missing})
    };
    let rows: Vec<_> =
        peers.iter().filter(|peer| peer.id == own.id).flat_map(|peer| &peer.endpoints).map(row).collect();
    if rows.is_empty() {
        return Err(CliError::new(Exit::NotApplied, "NOT_APPLIED", format!("{} announces no endpoints", own.name))
            .with_hint("list them in its setting ADVERTISE_ENDPOINTS, and reload its agent"));
    }
    session.print_list(&ENDPOINT, rows, "")?;
    let behind = others.iter().filter(|host| host.missing_endpoints.iter().flatten().next().is_some()).count();
    if behind > 0 {
        let text = format!("{behind} of {} peers are not known to have every endpoint of {}", others.len(), own.name);
        return Err(CliError::new(Exit::NotApplied, "NOT_APPLIED", text)
            .with_hint("keep the old address until those peers have been online, and run this command again"));
    }
    session.log.hint(&format!("Every peer knows all endpoints of {}.", own.name));
    Ok(())
}

/// Asks a running host for the endpoints that it has stored. Gossip cannot tell while that host's records differ in anything
/// else, as when it has not met a member that is off. A host that cannot be asked stays on the list.
async fn ask(session: &CliSession, host: &mut Host, own: &str) {
    let missing = host.missing_endpoints.as_mut().filter(|missing| host.reachable && !missing.is_empty());
    let (Some(missing), Ok(id)) = (missing, host.id.parse()) else { return };
    match session.send::<Peer>(ApiRequest::get(format!("/v1/peers/{own}")).at(id)).await {
        Ok(stored) => missing.retain(|endpoint| !stored.endpoints.contains(endpoint)),
        Err(e) => session.log.verbose(&format!("cannot ask {}: {}", host.name, e.text)),
    }
}
