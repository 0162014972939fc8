//! The table of peers in `arctic status`.

use crate::cli::output::{
    self,
    amounts::{ms, rate_text},
};
use arctic_api_types::responses::Peer;
use arctic_core::model::OrderBy;
use std::cmp::Reverse;

const NAME_MAX_CHARS: usize = 20;

/// Lists the other peers in at most `lines` lines. If some do not fit, those that are unhealthy or busy come first.
pub(super) fn table(peers: &[Peer], lines: usize) -> String {
    let mut others = Vec::from_iter(peers.iter().filter(|peer| !peer.is_local));
    // An empty line and the headings come first. A table needs a row besides the line that counts the rest.
    let Some(space) = lines.checked_sub(2).filter(|space| *space >= others.len().min(2) && !others.is_empty()) else {
        return String::new();
    };
    let hidden = if others.len() > space { others.len() - space + 1 } else { 0 };
    others.order_by_key(|peer| (peer.status == "healthy", Reverse(peer.bps_sent.max(peer.bps_received)), &peer.name));
    others.truncate(others.len() - hidden);
    others.order_by_key(|peer| &peer.name);
    let rows = Vec::from_iter(others.into_iter().map(row));
    let more = if hidden > 0 { format!("and {hidden} more; see `arctic peers list`\n") } else { String::new() };
    format!("\n{}{more}", output::lines(&["PEER", "PATH", "RTT", "SENDING", "RECEIVING"], &rows))
}

fn row(peer: &Peer) -> Vec<String> {
    let name = short(&peer.name);
    if peer.status != "healthy" {
        return vec![name, peer.status.clone()];
    }
    let rate = |bps: Option<u64>| rate_text(bps.unwrap_or(0));
    vec![name, short(&path(peer)), ms(peer.rtt_ms), rate(peer.bps_sent), rate(peer.bps_received)]
}

/// Names the path that traffic takes. That is the session's if there is one, and otherwise that of the API.
fn path(peer: &Peer) -> String {
    let relay = peer.session_relay.as_deref();
    match (peer.session_path.as_deref(), peer.reached_by.as_deref()) {
        (Some("relay"), _) => format!("relay {}", relay.unwrap_or_default()),
        (Some("udp"), _) | (None, Some("endpoint" | "reverse")) => "direct".to_owned(),
        (_, Some(relay)) if relay.starts_with("relay ") => relay.to_owned(),
        (Some(_), _) => "direct, TCP only".to_owned(),
        (None, _) => "on demand".to_owned(),
    }
}

fn short(text: &str) -> String {
    match text.chars().count() <= NAME_MAX_CHARS {
        true => text.to_owned(),
        false => text.chars().take(NAME_MAX_CHARS - 1).chain(['…']).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;
    use serde_json::json;

    #[test]
    fn the_unhealthy_and_the_busy_peers_are_listed_if_not_all_fit() {
        let peers = Vec::<Peer>::read(&json!([
            {"name": "london", "is_local": true},
            {"name": "berlin", "status": "healthy"},
            {"name": "lima", "status": "healthy"},
            {"name": "oslo", "status": "unhealthy"},
            {"name": "tokyo", "status": "healthy", "bps_sent": 5_000_000, "session_path": "relay", "session_relay": "lima"},
        ]))
        .unwrap();
        let text = table(&peers, 5);
        let first_words = Vec::from_iter(text.lines().map(|line| line.split(' ').next().unwrap()));
        assert_eq!(first_words, ["", "PEER", "oslo", "tokyo", "and"]);
        assert!(text.contains("relay lima") && text.contains("and 2 more"), "{text}");
        assert_eq!(table(&peers, 6).lines().count(), 6);
    }
}
