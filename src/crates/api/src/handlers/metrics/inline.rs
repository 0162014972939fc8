//! The metrics of an inline server's traffic with each of the others.

use super::Page;
use arctic_core::model::{InlineState, Refused};
use arctic_node::{InlineTraffic, Node};

struct Row<'a> {
    id: String,
    name: String,
    traffic: &'a InlineTraffic,
}

impl Row<'_> {
    fn labels(&self) -> Vec<(&'static str, &str)> {
        vec![("peer", &self.id), ("name", &self.name)]
    }
}

pub(super) fn add(page: &mut Page, node: &Node) -> Result<(), Refused> {
    let report = node.cluster().sites.inline_report()?;
    let peers = node.store().read(|v| v.trusted_peers())?;
    let rows = Vec::from_iter(peers.iter().filter_map(|peer| {
        Some(Row { traffic: report.of_peer(peer.peer_id)?, id: peer.peer_id.to_string(), name: peer.display_name() })
    }));

    let states = rows.iter().flat_map(|row| {
        InlineState::ALL.map(|state| {
            let labels = [row.labels(), vec![("state", state.text())]].concat();
            (labels, f64::from(state == row.traffic.state()))
        })
    });
    let help =
        "The state of the traffic with another inline server, given by the state label of the sample whose value is 1.";
    page.add("inline_state", "gauge", help, states);

    let times = rows.iter().map(|row| (row.labels(), row.traffic.since.as_ms() as f64 / 1000.0));
    let help = "Unix time at which the traffic with another inline server entered its state.";
    page.add("inline_state_since_timestamp_seconds", "gauge", help, times);
    Ok(())
}
