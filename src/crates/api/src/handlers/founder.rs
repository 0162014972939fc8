//! Decides who may bootstrap a new agent, and so become its administrator (api.md §3).

use crate::{caller::Caller, request::Request};
use arctic_core::{
    model::{ApiAccess, Code, Refused},
    routing::is_site_private,
};
use arctic_host::system::is_root_or_own_user;
use arctic_reconcile::samples::leads_to_containers;
use serde_json::json;
use std::net::IpAddr;

/// Where the caller is, and what that proves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Root, or the agent's own user, on the agent's host. Both could read the recovery token.
    Root,
    OtherUser,
    Container,
    OtherHost,
}

/// Fails unless the caller may bootstrap this agent. Returns its address, unless it has proved that it operates this host.
pub(super) async fn admit(r: &Request) -> Result<Option<IpAddr>, Refused> {
    if r.caller == Caller::Recovery {
        return Ok(None);
    }

    let (config, client) = (r.node().config(), r.source.to_canonical());
    let place = place_of(r, client).await?;
    let founder = (place != Place::Root).then_some(client);
    let reason = match (&config.bootstrap_from, place) {
        (Some(listed), _) if listed.names(client) => return Ok(founder),
        (Some(listed), _) if !listed.contains(client) => {
            "the agent's BOOTSTRAP_FROM setting does not list this address"
        }
        (None, _) if config.api_access == ApiAccess::Internal => "the agent has API_ACCESS=internal",
        (_, Place::Root) => return Ok(founder),
        (_, Place::OtherUser) => "the caller is not root",
        (_, Place::Container) => "the caller is a container or a virtual machine on the agent's host",
        (None, Place::OtherHost) if !is_site_private(client) => "this is not a loopback or private address",
        (None, Place::OtherHost) if r.node().trust_roots().is_open() => "anybody can create a license for this build",
        (_, Place::OtherHost) => return Ok(founder),
    };

    // An agent that is already bootstrapped says so before it refuses the caller, because scripts rely on that error.
    r.node().cluster().membership.check_unbootstrapped()?;
    Err(Refused::new(Code::Forbidden, format!("a bootstrap from {client} needs the recovery token, because {reason}"))
        .with_details(json!({ "needs": "recovery_token" }))
        .with_hint(format!(
            "run `arctic up` as root on the agent's host, give `arctic bootstrap` that host's token with --recovery-token-file (HTTP: X-Arctic-Recovery), or start the agent with BOOTSTRAP_FROM={client}"
        )))
}

async fn place_of(r: &Request, client: IpAddr) -> Result<Place, Refused> {
    let env = r.node().env();
    if !client.is_loopback() {
        let host = env.kernel.read_host().await.map_err(Refused::internal)?;
        if !host.addresses().any(|own| own == client) {
            let hop = env.kernel.next_hop(client).await.map_err(Refused::internal)?;
            let is_container =
                hop.and_then(|hop| host.links.get(&hop.link)).is_some_and(|link| leads_to_containers(&link.name));
            return Ok(if is_container { Place::Container } else { Place::OtherHost });
        }
    }

    let Some(port) = r.source_port else { return Ok(Place::OtherUser) };
    let user = env.net.user_of((client, port).into(), r.node().config().api_bind.port()).map_err(Refused::internal)?;
    Ok(if user.is_some_and(is_root_or_own_user) { Place::Root } else { Place::OtherUser })
}
