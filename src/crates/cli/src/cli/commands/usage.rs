//! `arctic usage`: shows who used the links of a host.

use crate::cli::{
    args::{DAY_S, Format, Globals, UsageArgs},
    client::ApiRequest,
    errors::CliError,
    output::{Column, Noun, amounts::bytes_text, cell_plain, or_else, or_empty},
    session::CliSession,
};
use arctic_agent::api::responses::{UsageReport, UsageRow, UsageRowView, key};
use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};

const ROW: Noun<UsageRow> = Noun {
    keys: UsageRowView::KEYS,
    columns: &[
        Column::new("TIME", key!(UsageRow.time), cell_plain),
        Column::new("CLIENT", key!(UsageRow.client), |row, _, _| or_else(&row.client, "-")),
        Column::new("DESTINATION", key!(UsageRow.destination), |row, _, _| or_else(&row.destination, "-")),
        Column::new("PEER", key!(UsageRow.peer_name), |row, _, _| or_else(&row.peer_name, &or_else(&row.peer_id, "-"))),
        Column::new("UPLINK", key!(UsageRow.uplink), |row, _, _| or_else(&row.uplink, "-")),
        Column::new("KIND", key!(UsageRow.kind), cell_plain),
        Column::new("BYTES", key!(UsageRow.bytes), |row, _, _| bytes_text(row.bytes)),
        Column::new("SENT", key!(UsageRow.bytes_sent), |row, _, _| row.bytes_sent.map_or("-".into(), bytes_text)),
        Column::new("RECEIVED", key!(UsageRow.bytes_received), |row, _, _| {
            row.bytes_received.map_or("-".into(), bytes_text)
        }),
    ],
};

pub async fn run(globals: &Globals, args: &UsageArgs) -> Result<(), CliError> {
    let mut session = CliSession::open(globals).await?;
    let via = match &args.via {
        Some(peer) => Some(session.peer_id_for_write("peer", peer).await?),
        None => None,
    };
    let ([from, to], by) =
        (period(args).map(|time| time.map(|time| time.to_string())), args.by.join(",").to_lowercase());
    let [client, destination] = [args.client, args.destination].map(|ip| ip.map(|ip| ip.to_canonical().to_string()));
    let query = [
        ("by", Some(by.clone())),
        ("limit", Some(args.limit.to_string())),
        ("from", from),
        ("to", to),
        ("client", client),
        ("destination", destination),
        ("via", via),
        ("uplink", args.uplink.clone()),
    ];
    let query = Vec::from_iter(query.into_iter().filter_map(|(key, value)| Some((key, value?))));
    let too_old = |e: CliError| {
        if e.code == "NOT_FOUND" { e.with_hint("agents record their usage since Arctic 0.4.0") } else { e }
    };
    let report: UsageReport =
        session.send(ApiRequest::get("/v1/usage").with_query(&query).no_failover()).await.map_err(too_old)?;
    let UsageReport { since, until, has_clients, total_bytes, mut rows, .. } = report;
    if matches!(session.view.format, Format::Csv) {
        // A removed peer has no name any more, and CSV has no column for its id.
        for row in rows.iter_mut().filter(|row| row.peer_name.is_none()) {
            row.json[key!(UsageRow.peer_name)] = row.peer_id.clone().into();
        }
    }
    if matches!(session.view.format, Format::Table) && session.view.columns.is_empty() {
        let groups = by.split(',').map(|field| if matches!(field, "hour" | "day") { "time" } else { field });
        session.view.columns = groups.chain(["kind", "bytes", "sent", "received"]).map(str::to_owned).collect();
    }
    let advice = if or_empty(&args.uplink).is_empty() { "" } else { " `arctic uplinks list` names the uplinks." };
    session.print_list(&ROW, rows, &format!("Nothing was recorded from {since} to {until}.{advice}"))?;
    if total_bytes > 0 && !session.view.is_structured() {
        session.log.hint(&format!("{} in all, from {since} to {until}.", bytes_text(total_bytes)));
        if !has_clients {
            session.log.hint("This host records no clients and no destinations, because it has USAGE_CLIENTS=off.");
        }
    }
    Ok(())
}

fn period(args: &UsageArgs) -> [Option<UnixTime>; 2] {
    if args.day.is_none() && args.hour.is_none() {
        return [args.since, args.until];
    }
    let midnight = args.day.unwrap_or_else(|| SystemClock::new().unix()).as_secs() / DAY_S * DAY_S;
    args.hour.map_or([0, 24], |hour| [hour, hour + 1]).map(|hour| Some(UnixTime::from_secs(midnight + hour * 3600)))
}
