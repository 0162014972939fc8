//! `routes add NETWORK --via PEER`: the service that carries it is found, or made.

use super::{client::ApiCall, errors::CliError, output, session::CliSession};
use serde_json::{Value, json};

pub struct Carrier {
    /// Id and name; the id of one that a dry run would make is null.
    pub service: Value,
    pub is_new: bool,
    /// Of a new one.
    pub transport: &'static str,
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
