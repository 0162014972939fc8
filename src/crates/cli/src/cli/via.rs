//! `routes add NETWORK --via PEER`: the service that carries it is found, or made.

use super::{
    client::ApiCall,
    errors::{CliError, Exit},
    output,
    session::CliSession,
};
use arctic_core::model::{RouteSettings, check_route};
use serde_json::{Value, json};

pub struct Carrier {
    /// Id and name; the id of one that a dry run would make is null.
    pub service: Value,
    pub is_new: bool,
    /// Of a new one.
    pub transport: &'static str,
}

/// Refuses a route that no agent accepts, before a service is made for it.
pub fn check(route: &RouteSettings) -> Result<(), CliError> {
    check_route(route.source_cidr.flatten(), route.dest_cidr.flatten())
        .map_err(|e| CliError::new(Exit::Usage, "INVALID_CIDR", e.to_string()))
}

/// Deletes the service that was made for a route which then failed, and says in the error what became of it. A service
/// that has a route stays: the route may have been added although `--wait` timed out or the answer was lost.
pub async fn withdraw(session: &CliSession, id: &str, error: CliError) -> CliError {
    let path = format!("/v1/services/{id}");
    let deleted = async {
        let service = session.call(ApiCall::get(&path).here()).await?;
        if service["routes"].as_array().is_some_and(|routes| !routes.is_empty()) {
            return Ok(false);
        }
        let call = ApiCall::delete(&path);
        let call = match service["version"].as_u64() {
            Some(version) => call.if_match(version),
            None => call,
        };
        session.call(call).await.map(|_| true)
    };
    match deleted.await {
        Ok(false) => error,
        Ok(true) => error.with_fact("undone", "the new service was deleted again"),
        Err(e) => error.with_fact("left", format!("the new service stays ({}): arctic services delete {id}", e.text)),
    }
}

/// The service from the called agent's peer to `peer`.
pub async fn carrier(session: &CliSession, peer: &str) -> Result<Carrier, CliError> {
    let target = session.peer_id_here("peer", peer).await?;
    let own = session.own_peer().await?;
    let mut found = session.services().await?;
    found.retain(|s| s["source_peer_id"] == own["id"] && s["target_peer_id"] == target.as_str());
    match found.len() {
        0 => {
            let create = async |transport| {
                let body = json!({ "target_peer_id": target, "transport_type": transport });
                session.write(ApiCall::post("/v1/services", &body)).await.map(|made| (made, transport))
            };
            // Agents of earlier releases know no `auto`.
            let (made, transport) = match create("auto").await {
                Err(e) if e.code == "INVALID_TRANSPORT" => create("tcp").await?,
                made => made?,
            };
            let id = if session.writing.dry_run { Value::Null } else { made["id"].clone() };
            Ok(Carrier { service: json!({ "id": id, "name": made["name"] }), is_new: true, transport })
        }
        1 => Ok(Carrier { service: found.remove(0), is_new: false, transport: "" }),
        many => {
            let names: Vec<String> = found.iter().map(|s| output::plain(&s["name"])).collect();
            Err(CliError::usage(format!("{many} services go to that peer: name one of them"))
                .with_fact("services", names.join(", "))
                .with_hint(format!("arctic routes add NETWORK --service {}", names[0])))
        }
    }
}
