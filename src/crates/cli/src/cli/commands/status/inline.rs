//! What `arctic status` says about the traffic with the other inline servers.

use super::{LINE_MAX_CHARS, wrapped_at};
use crate::cli::output::{inline::text, visible};
use arctic_api_types::responses::{InlineTraffic, Peer};
use arctic_core::model::{InlineState, OrderBy};
use serde_json::{Value, json};

/// The most lines for the servers, besides the one that counts the rest.
const LINES_MAX: usize = 4;
const LABEL_CHARS: usize = 10;

fn servers(peers: &[Peer]) -> Vec<(&str, &InlineTraffic)> {
    peers.iter().filter_map(|peer| Some((peer.name.as_str(), peer.inline.as_ref()?))).collect()
}

/// Returns the state of each server under its name, unless there is none.
pub(super) fn object(peers: &[Peer]) -> Option<Value> {
    let servers = servers(peers);
    (!servers.is_empty()).then(|| servers.into_iter().map(|(name, traffic)| (name, json!(traffic))).collect())
}

/// Describes as many servers as fit. Those that have failed come first, and those that are carried last.
pub(super) fn lines(peers: &[Peer]) -> Vec<String> {
    let mut servers = servers(peers);
    servers.order_by_key(|(name, traffic)| (!traffic.is(InlineState::Failed), traffic.is(InlineState::Carried), *name));

    let mut lines = vec![];
    for (shown, (name, traffic)) in servers.iter().enumerate() {
        let entry = wrapped_at(&visible(&format!("{name}: {}", text(traffic))), LINE_MAX_CHARS - LABEL_CHARS);
        if shown > 0 && lines.len() + entry.len() > LINES_MAX {
            let carried = servers[shown..].iter().filter(|(_, traffic)| traffic.is(InlineState::Carried)).count();
            lines.push(format!(
                "and {} more, {carried} of them carried; see `arctic sites list`",
                servers.len() - shown
            ));
            break;
        }
        lines.extend(entry.iter().map(|line| line.trim_start().to_owned()));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    // accepts: 128-1
    #[test]
    fn a_failed_server_comes_first_and_the_rest_is_counted() {
        let peer = |name: &str, state: &str, reason: Option<&str>| json!({"name": name, "inline": {"state": state, "since": "noon", "reason": reason}});
        let mut peers = Vec::from_iter(["a", "b", "c", "d", "e"].map(|name| peer(name, "carried", None)));
        peers.extend([peer("z", "failed", Some("it is silent")), json!({"name": "gateway"})]);

        let lines = lines(&Vec::<Peer>::read(&json!(peers)).unwrap());
        assert_eq!(lines[..2], ["z: failed since noon, and in clear because it is silent", "a: carried since noon"]);
        assert_eq!(lines[4..], ["and 2 more, 2 of them carried; see `arctic sites list`"]);
    }
}
