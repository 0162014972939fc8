//! `GET /v1/usage` (api.md §5): who used this host's links.

use crate::{
    answer::{ApiAnswer, ApiResult, invalid, text},
    request::Request,
};
use arctic_api_types::{
    queries::{self, Dimension},
    responses::{RowKind, UsageReport, UsageRow},
};
use arctic_core::model::{Account, Refused, UnixTime};
use arctic_node::usage::{Group, UsageAnswer, UsageQuery};
use arctic_store::allowed_to_block;

const HOUR_S: u64 = 3600;
const SHOWN_DEFAULT: usize = 20;

pub(crate) async fn get(r: Request) -> ApiResult {
    let query = read(&r)?;
    r.node().engines().draining.save_usage().await;
    let (record, peers) = (r.node().usage_record(), r.node().store().read(|v| v.peers())?);
    let show = |Group { time, kind, account, bytes }| {
        let [bytes_sent, bytes_received] = bytes.map(|bytes| (kind <= RowKind::Other).then_some(bytes));
        let Account { uplink, peer, client, destination, port, .. } = account;
        let peer_name = peers.iter().find(|row| Some(row.peer_id) == peer).map(|row| row.display_name());
        UsageRow {
            kind: kind.text().to_owned(),
            time: text(time),
            client: text(client),
            destination: text(destination),
            port: text(port),
            peer_id: text(peer),
            peer_name,
            uplink,
            bytes: bytes.iter().sum(),
            bytes_sent,
            bytes_received,
        }
    };
    let UsageAnswer { groups, is_lower_bound, counts_bypass } = allowed_to_block(|| record.query(&query));
    let rows = Vec::from_iter(groups.into_iter().map(show));
    let total_bytes = rows.iter().map(|row| row.bytes).sum();
    ApiAnswer::ok(&UsageReport {
        since: query.since.to_string(),
        until: query.until.to_string(),
        has_clients: record.has_clients(),
        total_bytes,
        rows,
        is_lower_bound: Some(is_lower_bound),
        counts_bypass: Some(counts_bypass),
    })
}

/// Parses the query, and widens its period to whole hours. Without `from`, the period starts at 00:00 UTC of its last day.
fn read(r: &Request) -> Result<UsageQuery, Refused> {
    let queries::Usage { from, to, by, client, destination, via, uplink, limit } = r.query.read()?;
    let until = to.map_or(r.now().as_secs() + 1, UnixTime::as_secs).next_multiple_of(HOUR_S);
    let since = from.map_or(until.saturating_sub(1) / (24 * HOUR_S) * 24 * HOUR_S, UnixTime::as_secs);
    if since >= until {
        return Err(invalid("the period must begin before it ends; it ends now unless an end is given"));
    }
    Ok(UsageQuery {
        since: UnixTime::from_secs(since - since % HOUR_S),
        until: UnixTime::from_secs(until),
        by: by.unwrap_or(vec![Dimension::Client]),
        filter: Account { uplink, peer: via, client, destination, ..Account::default() },
        limit: limit.unwrap_or(SHOWN_DEFAULT),
    })
}
