//! `routes add NETWORK --via PEER`: finds or creates the service that carries the route.

use crate::cli::{
    client::ApiRequest,
    errors::{CliError, Exit},
    session::CliSession,
};
use arctic_api_types::responses::Service;
use arctic_core::model::{RouteSettings, Transport, check_route};
use serde_json::{Value, json};

pub(crate) struct ViaService {
    /// The id of the service that `routes add --via` uses, or an empty string for a service that a dry run would
    /// create.
    pub id: String,
    pub name: String,
    pub is_new: bool,
}

/// Rejects a route that no agent would accept, before a service is created for it.
pub(crate) fn check(route: &RouteSettings) -> Result<(), CliError> {
    check_route(route.source_cidr.flatten(), route.dest_cidr.flatten())
        .map_err(|e| CliError::new(Exit::Usage, "INVALID_CIDR", e.to_string()))
}

/// Deletes the service that `routes add --via` created, after adding its route has failed, and notes the outcome in
/// `error`. The service is kept if it has the route after all, as happens if `--wait` timed out or the response was
/// lost.
pub(crate) async fn withdraw(session: &CliSession, id: &str, error: CliError) -> CliError {
    let path = format!("/v1/services/{id}");
    let deleted = async {
        let service: Service = session.send(ApiRequest::get(&path).no_failover()).await?;
        if service.routes.as_ref().is_some_and(|routes| !routes.is_empty()) {
            return Ok(false);
        }
        session.send::<Value>(ApiRequest::delete(&path).if_match(service.version)).await.map(|_| true)
    };
    match deleted.await {
        Ok(false) => error,
        Ok(true) => error.with_fact("undone", "the service that was created for this route has been deleted"),
        Err(e) => error
            .with_fact("left", format!("cannot delete the new service ({}); run: arctic services delete {id}", e.text)),
    }
}

/// Returns the service whose source peer is the connected agent and whose primary target is `peer`. Creates the service
/// if there is none, and fails if there are several. Only services that carry TCP in the wanted way count.
pub(crate) async fn find_or_create(
    session: &CliSession,
    peer: &str,
    tcp_as_packets: bool,
) -> Result<ViaService, CliError> {
    let target = session.peer_id_for_write("peer", peer).await?;
    let own = session.own_peer().await?;
    let mut found = session.services().await?;
    found.retain(|s| s.source_peer_id == own.id && s.target_peer_id == target && s.automatic.is_none());
    found.retain(|s| s.tcp_as_packets.unwrap_or(false) == tcp_as_packets);
    match found.len() {
        0 => {
            let mut body = json!({ "target_peer_id": target, "transport_type": Transport::Auto });
            if tcp_as_packets {
                body["tcp_as_packets"] = json!(true);
            }
            let made: Service = session.write(ApiRequest::post("/v1/services", &body)).await?;
            let id = if session.writing.dry_run { String::new() } else { made.id };
            Ok(ViaService { id, name: made.name, is_new: true })
        }
        1 => {
            let Service { id, name, .. } = found.remove(0);
            Ok(ViaService { id, name, is_new: false })
        }
        many => {
            let names: Vec<String> = found.iter().map(|s| s.name.clone()).collect();
            Err(CliError::usage(format!("{many} services lead to this peer; select one with --service"))
                .with_fact("services", names.join(", "))
                .with_hint(format!("arctic routes add NETWORK --service {}", names[0])))
        }
    }
}

/// Returns the id of the service that should hold a direct route. Any would do, so it is the one with the widest route.
pub(crate) async fn for_direct_route(session: &CliSession) -> Result<String, CliError> {
    let (own, mut found) = (session.own_peer().await?, session.services_with_routes().await?);
    found.retain(|s| s.source_peer_id == own.id && s.automatic.is_none());
    let rank = |service: &Service| {
        let lengths =
            service.routes.iter().flatten().map(|route| {
                crate::cli::values::parsed(&route.dest_cidr).map_or(0, |net: ipnet::IpNet| net.prefix_len())
            });
        (service.fail_closed || service.requires_interface, lengths.min().unwrap_or(u8::MAX))
    };
    let none = || {
        CliError::usage("a direct route belongs to a service, and this host has none of its own")
            .with_hint("add --via PEER")
    };
    found.into_iter().map(|service| service.body).min_by_key(rank).map(|service| service.id).ok_or_else(none)
}
