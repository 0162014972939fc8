//! `arctic usage`: shows who used the links of a host.

use crate::cli::{
    args::{Format, Globals, UsageArgs, parse_day},
    client::{ApiRequest, Received, list_of},
    errors::CliError,
    output::{Column, Noun, amounts::bytes_text, cell_plain, or_else, or_empty},
    session::CliSession,
    values::parse_time_in,
    zone::{DAY_S, Zone},
};
use arctic_api_types::responses::{UsageReport, UsageRow, key};
use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};
use std::collections::BTreeSet;

const ROW: Noun<Received<UsageRow>> = Noun::of_response(&[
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
    Column::new("PORT", key!(UsageRow.port), |row, _, _| or_else(&row.port, "-")),
]);

/// The period and the grouping of one request.
struct Question<'a> {
    period: [Option<UnixTime>; 2],
    by: Vec<&'a str>,
    limit: u32,
}

struct Answer {
    report: UsageReport,
    /// The rows of the report, as they are printed.
    rows: Vec<Received<UsageRow>>,
}

pub(crate) async fn run(globals: &Globals, args: &UsageArgs) -> Result<(), CliError> {
    let mut session = CliSession::open(globals).await?;
    let via = match &args.via {
        Some(peer) => Some(session.peer_id_for_write("peer", peer).await?),
        None => None,
    };
    let is_local = session.view.ages_from_ms.is_some() && matches!(session.view.format, Format::Table | Format::Wide);
    let zone = if is_local { Zone::LOCAL } else { Zone::UTC };
    let by = Vec::from_iter(args.by.iter().map(String::as_str));
    let question = Question { period: period(args, zone, is_local)?, by: by.clone(), limit: args.limit };
    let ask = async |question: Question<'_>| fetch(&session, args, via.clone(), question).await;
    let is_by_day = by.contains(&"day") && !by.contains(&"hour");
    let Answer { report, mut rows } =
        if is_local && is_by_day { by_local_day(question, zone, ask).await? } else { ask(question).await? };
    let UsageReport { since, until, has_clients, total_bytes, is_lower_bound, counts_bypass, .. } = report;
    let shown = |time: &str| time.parse().ok().filter(|_| is_local).map_or(time.to_owned(), |at| zone.text(at));
    for row in &mut rows {
        if let Some(time) = row.body.time.as_deref().filter(|_| is_local && !is_by_day) {
            row.json[key!(UsageRow.time)] = shown(time).into();
        }
        // A removed peer has no name any more, and CSV has no column for its id.
        if session.view.format == Format::Csv && row.peer_name.is_none() {
            row.json[key!(UsageRow.peer_name)] = row.peer_id.clone().into();
        }
    }
    if matches!(session.view.format, Format::Table) && session.view.columns.is_empty() {
        let groups = by.iter().map(|field| if matches!(*field, "hour" | "day") { "time" } else { field });
        for column in groups.chain(["kind", "bytes", "sent", "received"]).map(str::to_owned) {
            if !session.view.columns.contains(&column) {
                session.view.columns.push(column);
            }
        }
    }
    // Programs read the CSV by position, so it has the port only if that is asked for.
    if session.view.format == Format::Csv && session.view.columns.is_empty() && !by.contains(&"port") {
        let columns = ["time", "client", "destination", "peer", "uplink", "kind", "bytes", "sent", "received"];
        session.view.columns = columns.map(str::to_owned).to_vec();
    }
    let (since, until) = (shown(&since), shown(&until));
    let advice = if or_empty(&args.uplink).is_empty() { "" } else { " `arctic uplinks list` names the uplinks." };
    session.print_list(&ROW, rows, &format!("Nothing was recorded from {since} to {until}.{advice}"))?;
    let is_filtered = args.client.is_some() || args.destination.is_some() || via.is_some();
    if total_bytes > 0 && !session.view.is_structured() {
        let bound = if is_filtered && (has_clients || via.is_none()) && is_lower_bound == Some(true) {
            "At least "
        } else {
            ""
        };
        session.log.hint(&format!("{bound}{} in all, from {since} to {until}.", bytes_text(total_bytes)));
        if !has_clients {
            session.log.hint("This host records no clients and no destinations, because it has USAGE_CLIENTS=off.");
        }
        if counts_bypass == Some(false) && !is_filtered {
            session.log.hint(
                "Traffic outside Arctic is not counted while this host has no named uplink; see `arctic uplinks add`.",
            );
        }
    }
    if is_lower_bound == Some(true) && has_clients {
        session.log.warn(
            "these figures are lower bounds: the record is incomplete, because it keeps no details of small flows",
        );
    }
    Ok(())
}

async fn fetch(
    session: &CliSession,
    args: &UsageArgs,
    via: Option<String>,
    Question { period, by, limit }: Question<'_>,
) -> Result<Answer, CliError> {
    let [from, to] = period.map(|time| time.map(|time| time.to_string()));
    let [client, destination] = [args.client, args.destination].map(|ip| ip.map(|ip| ip.to_canonical().to_string()));
    let query = [
        ("by", Some(by.join(","))),
        ("limit", Some(limit.to_string())),
        ("from", from),
        ("to", to),
        ("client", client),
        ("destination", destination),
        ("via", via),
        ("uplink", args.uplink.clone()),
    ];
    let query = Vec::from_iter(query.into_iter().filter_map(|(key, value)| Some((key, value?))));
    let response: Received<UsageReport> =
        session.send(ApiRequest::get("/v1/usage").with_query(&query).no_failover()).await?;
    Ok(Answer { report: response.body.clone(), rows: list_of!(response, UsageReport.rows) })
}

/// Groups by the days of `zone`. An agent knows only days of UTC, so each local day that has traffic is asked for separately.
async fn by_local_day(
    question: Question<'_>,
    zone: Zone,
    ask: impl AsyncFn(Question<'_>) -> Result<Answer, CliError>,
) -> Result<Answer, CliError> {
    let mut report = ask(Question { period: question.period, by: vec!["hour"], limit: 1 }).await?.report;
    let mut rows = vec![];
    let hours = std::mem::take(&mut report.rows).into_iter().filter_map(|row| row.time?.parse().ok());
    let [since, until] = [&report.since, &report.until].map(|time| time.parse::<UnixTime>().ok());
    // A local day spans two days of UTC, which `day` would tell apart. Grouping by a field twice changes nothing.
    let other = question.by.iter().copied().find(|field| *field != "day");
    let by =
        Vec::from_iter(question.by.iter().map(|field| if *field == "day" { other.unwrap_or("hour") } else { field }));
    for day in BTreeSet::from_iter(hours.map(|hour| zone.day_of(hour))) {
        let [start, end] = [0, 24].map(|hour| zone.start_of(day, hour));
        let period = [since.max(Some(start)), Some(until.map_or(end, |until| until.min(end)))];
        let of_day = ask(Question { period, by: by.clone(), limit: question.limit }).await?;
        report.is_lower_bound = report.is_lower_bound.max(of_day.report.is_lower_bound);
        let date = format!("{} {}", &UnixTime::from_secs(day * DAY_S).to_string()[..10], zone.name(start));
        for mut row in if other.is_some() { of_day.rows } else { summed_by_kind(of_day.rows) } {
            row.json[key!(UsageRow.time)] = date.clone().into();
            rows.push(row);
        }
    }
    Ok(Answer { report, rows })
}

/// Adds up the rows of each kind, which differ only in their hour.
fn summed_by_kind(rows: Vec<Received<UsageRow>>) -> Vec<Received<UsageRow>> {
    let mut sums = Vec::<Received<UsageRow>>::new();
    for row in rows {
        let Some(sum) = sums.iter_mut().find(|sum| sum.kind == row.kind) else {
            sums.push(row);
            continue;
        };
        let add = |sum: Option<u64>, more: Option<u64>| Some(sum? + more?);
        sum.bytes += row.bytes;
        sum.bytes_sent = add(sum.bytes_sent, row.bytes_sent);
        sum.bytes_received = add(sum.bytes_received, row.bytes_received);
        sum.json[key!(UsageRow.bytes)] = sum.bytes.into();
        sum.json[key!(UsageRow.bytes_sent)] = sum.bytes_sent.into();
        sum.json[key!(UsageRow.bytes_received)] = sum.bytes_received.into();
    }
    sums
}

/// Returns the start and the end of the period. The agent chooses those that are left out, by its own clock and in UTC.
fn period(args: &UsageArgs, zone: Zone, is_local: bool) -> Result<[Option<UnixTime>; 2], CliError> {
    let day = parse_day(args.day.as_deref().unwrap_or("today"), zone.wall_time(SystemClock::new().unix()));
    let day = day.map_err(CliError::usage)?.as_secs() / DAY_S;
    if args.day.is_some() || args.hour.is_some() {
        return Ok(args.hour.map_or([0, 24], |hour| [hour, hour + 1]).map(|hour| Some(zone.start_of(day, hour))));
    }
    let time = |text: &Option<String>| text.as_deref().map(|text| parse_time_in(text, zone).map_err(CliError::usage));
    let since = time(&args.since).transpose()?.or(is_local.then(|| zone.start_of(day, 0)));
    Ok([since, time(&args.until).transpose()?])
}
