//! Reads and writes the uplinks of the peers in a compose file. Each host stores its own.

use crate::cli::{
    client::ApiRequest,
    commands::uplinks::{PATH, path_of},
    errors::CliError,
    session::CliSession,
};
use arctic_api_types::responses::UplinkList;
use arctic_compose::{Live, Uplink};
use arctic_core::model::{PeerId, UplinkRole};
use serde_json::Value;

/// Adds the uplinks of a member to the cluster state.
pub(crate) async fn read(session: &CliSession, live: &mut Live, id: PeerId) -> Result<(), CliError> {
    let Some(peer) = live.peers.iter_mut().find(|peer| peer.id == id) else { return Ok(()) };
    let list: UplinkList = session.send(ApiRequest::get(PATH).at(id)).await?;
    let uplinks = list.uplinks.into_iter().map(|uplink| Uplink {
        role: UplinkRole::from_text(&uplink.role).unwrap_or_default(),
        metered: uplink.metered,
        allowance_bytes: uplink.allowance_bytes,
        renewal_day: uplink.renewal_day as u8,
        name: uplink.name,
    });
    peer.uplinks = uplinks.collect();
    Ok(())
}

/// Gives an uplink of a peer the settings in `body`, or deletes it if there are none.
pub(crate) async fn write(
    session: &CliSession,
    peer: PeerId,
    name: &str,
    body: Option<&Value>,
) -> Result<(), CliError> {
    let request =
        || body.map_or_else(|| ApiRequest::delete(path_of(name)), |body| ApiRequest::put(path_of(name), body)).at(peer);
    session.show_notices(&session.send_as_newcomer::<Value>(request).await?)
}
