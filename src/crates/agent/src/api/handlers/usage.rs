//! `GET /v1/usage` (api.md §5): who used this host's links.

use crate::{
    api::{
        answer::{ApiAnswer, ApiResult, clip, invalid},
        request::Request,
        responses::{UsageReportView, UsageRowView},
    },
    node::usage::{Dimension, Group, RowKind, UsageAnswer, UsageQuery},
    store::allowed_to_block,
};
use arctic_core::model::{Account, Refused, UnixTime};
use std::{fmt::Display, str::FromStr};

const HOUR_S: u64 = 3600;
const SHOWN_DEFAULT: usize = 20;

pub(in crate::api) async fn get(r: Request) -> ApiResult {
    let query = read(&r)?;
    let (record, peers) = (r.node().usage_record(), r.node().store().read(|v| v.peers())?);
    let show = |Group { time, kind, account, bytes }| {
        let [bytes_sent, bytes_received] = bytes.map(|bytes| (kind <= RowKind::Other).then_some(bytes));
        let Account { uplink, peer, client, destination, .. } = account;
        let peer_name = peers.iter().find(|row| Some(row.peer_id) == peer).map(|row| row.display_name());
        UsageRowView {
            kind: kind.text(),
            time,
            client,
            destination,
            peer_id: peer,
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
    ApiAnswer::ok(&UsageReportView {
        since: query.since,
        until: query.until,
        has_clients: record.has_clients(),
        total_bytes,
        rows,
        is_lower_bound: Some(is_lower_bound),
        counts_bypass: Some(counts_bypass),
    })
}

/// Parses the query, and widens its period to whole hours. Without `from`, the period starts at 00:00 UTC of its last day.
fn read(r: &Request) -> Result<UsageQuery, Refused> {
    let until = parsed(r, "to")?.map_or(r.now().as_secs() + 1, UnixTime::as_secs).next_multiple_of(HOUR_S);
    let since = parsed(r, "from")?.map_or(until.saturating_sub(1) / (24 * HOUR_S) * 24 * HOUR_S, UnixTime::as_secs);
    if since >= until {
        return Err(invalid("the period must begin before it ends; it ends now unless an end is given"));
    }
    let dimension = |word| {
        Dimension::from_text(word).ok_or_else(|| {
            invalid(format!(
                "cannot group by `{}`; choose from {}",
                clip(word),
                Dimension::ALL.map(Dimension::text).join(", ")
            ))
        })
    };
    Ok(UsageQuery {
        since: UnixTime::from_secs(since - since % HOUR_S),
        until: UnixTime::from_secs(until),
        by: r.query.get("by").unwrap_or("client").split(',').map(dimension).collect::<Result<_, _>>()?,
        filter: Account {
            uplink: parsed(r, "uplink")?,
            peer: parsed(r, "via")?,
            client: parsed(r, "client")?,
            destination: parsed(r, "destination")?,
            purpose: None,
        },
        limit: r.query.limit(SHOWN_DEFAULT)?,
    })
}

fn parsed<T: FromStr<Err: Display>>(r: &Request, key: &str) -> Result<Option<T>, Refused> {
    r.query.get(key).map(str::parse).transpose().map_err(|e| invalid(format!("parameter `{key}` is not valid: {e}")))
}
