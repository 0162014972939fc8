//! The response types for the usage record.

use super::view;
use crate::{api::schema::one_of, node::usage::RowKind};
use arctic_core::model::{PeerId, UnixTime};
use std::net::IpAddr;

view! {
    pub struct UsageRowView => UsageRow {
        /// What the row counts: traffic, other (too small to be listed), relayed, speed_test, overhead, or bypass (outside Arctic)
        kind: &'static str = one_of(RowKind::ALL.map(RowKind::text)),
        /// Start of the hour or of the day
        time: Option<UnixTime>,
        /// Address of the end that began the flows
        client: Option<IpAddr>,
        destination: Option<IpAddr>,
        /// Peer at the other end of the service
        peer_id: Option<PeerId>,
        peer_name: Option<String>,
        /// Named uplink of this host
        uplink: Option<String>,
        bytes: u64,
        /// Bytes that the clients sent; only for traffic and other
        bytes_sent: Option<u64>,
        bytes_received: Option<u64>,
    }

    pub struct UsageReportView => UsageReport {
        since: UnixTime,
        until: UnixTime,
        /// Whether clients and destinations are recorded
        has_clients: bool,
        total_bytes: u64,
        rows: Vec<UsageRowView>,
        ;
        /// Whether the rows may lack traffic that was too small to keep its client, destination or peer
        is_lower_bound: bool,
        /// Whether traffic outside Arctic was counted in every hour, which needs a named uplink
        counts_bypass: bool,
    }
}
