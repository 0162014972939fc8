//! `arctic uplinks` (cli.md §3), which names the interfaces that a host uses for the traffic between peers.

use crate::cli::{
    args::{Globals, UplinkArgs, UplinksCommand},
    client::{ApiRequest, Received, given_options, list_of, percent_encoded},
    errors::CliError,
    output::{
        Column, Noun,
        amounts::{bytes_text, rate_text},
        cell_plain,
    },
    session::CliSession,
};
use arctic_api_types::responses::{Uplink, UplinkList, key};
use arctic_core::model::allowance_text;
use serde_json::{Value, json};

pub(super) const PATH: &str = "/v1/uplinks";

const UPLINK: Noun<Received<Uplink>> = Noun::of_response(&[
    Column::new("NAME", key!(Uplink.name), cell_plain),
    Column::new("ROLE", key!(Uplink.role), cell_plain),
    Column::new("STATE", key!(Uplink.state), |uplink, _, _| {
        let cause = uplink.degradation.as_ref().map(|cause| format!(" ({cause})")).unwrap_or_default();
        format!("{}{cause}{}", uplink.state, if uplink.preferred { " *" } else { "" })
    }),
    Column::new("SENT", key!(Uplink.bps_sent), |uplink, _, _| rate_text(uplink.bps_sent)),
    Column::new("RECEIVED", key!(Uplink.bps_received), |uplink, _, _| rate_text(uplink.bps_received)),
    Column::new("RTT", key!(Uplink.rtt_ms), |uplink, _, _| uplink.rtt_ms.map_or("-".into(), |ms| format!("{ms:.1}ms"))),
    Column::new("LOSS", key!(Uplink.loss_percent), |uplink, _, _| {
        uplink.loss_percent.map_or("-".into(), |percent| format!("{percent:.1}%"))
    }),
    Column::new("USED", key!(Uplink.used_bytes), |uplink, _, _| bytes_text(uplink.used_bytes)),
    Column::new("ALLOWANCE", key!(Uplink.allowance_bytes), |uplink, _, _| {
        uplink.allowance_bytes.map_or("-".into(), bytes_text)
    }),
    Column::wide("DEVICE", key!(Uplink.device), cell_plain),
    Column::wide("METERED", key!(Uplink.metered), cell_plain),
    Column::wide("RENEWS", key!(Uplink.renews_at), cell_plain),
    Column::wide("ADDRESSES", key!(Uplink.addresses), cell_plain),
]);

pub(crate) async fn run(globals: &Globals, command: &UplinksCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let uplinks = list(&session).await?;
    let has = |name: &str| uplinks.iter().any(|uplink| uplink.name == name);
    if session.client.target.is_some() && !session.writing.dry_run && !matches!(command, UplinksCommand::List) {
        session.log.hint("If this cuts the host off, it undoes the change after a minute.");
    }
    match command {
        UplinksCommand::List => {
            let reasons: Vec<String> = uplinks.iter().filter_map(|uplink| uplink.reason.clone()).collect();
            let empty = "This host has no named uplinks, so it follows its routing table. To name one, run: arctic \
                         uplinks add INTERFACE";
            session.print_list(&UPLINK, uplinks, empty)?;
            session.log.warn_all(&reasons);
            Ok(())
        }
        UplinksCommand::Update(args) if !has(&args.interface) => {
            Err(CliError::not_found(format!("this host has no uplink `{}`", args.interface))
                .with_hint("list the uplinks with: arctic uplinks list"))
        }
        UplinksCommand::Add(args) | UplinksCommand::Update(args) => put(&session, args, has(&args.interface)).await,
        UplinksCommand::Delete { interface } => {
            let response: Value = session.write(ApiRequest::delete(path_of(interface))).await?;
            session.print_deleted("Uplink", interface, &response)
        }
    }
}

/// Names the uplinks of `arctic up`. Those that exist keep their settings.
pub(super) async fn add_all(session: &CliSession, interfaces: &[String]) -> Result<(), CliError> {
    let mut warnings = None;
    for name in interfaces {
        let uplink: Uplink = session.write(ApiRequest::put(path_of(name.trim()), &json!({})).no_failover()).await?;
        session.log.hint(&format!("{} is an uplink with the role {}.", uplink.name, uplink.role));
        session.log.warn_all(uplink.reason.iter());
        // Only the last warnings are shown, because earlier ones are about interfaces that this loop adds next.
        warnings = uplink.warnings;
    }
    session.log.warn_all(warnings.iter().flatten());
    Ok(())
}

async fn list(session: &CliSession) -> Result<Vec<Received<Uplink>>, CliError> {
    Ok(list_of!(session.send(ApiRequest::get(PATH).no_failover()).await?, UplinkList.uplinks))
}

pub(super) fn path_of(interface: &str) -> String {
    format!("{PATH}/{}", percent_encoded(interface))
}

async fn put(session: &CliSession, args: &UplinkArgs, exists: bool) -> Result<(), CliError> {
    let body = given_options(json!({
        key!(Uplink.role): args.role,
        key!(Uplink.metered): args.metered,
        "allowance": args.allowance.map(allowance_text),
        key!(Uplink.renewal_day): args.renewal_day,
    }));
    let uplink: Received<Uplink> =
        session.write(ApiRequest::put(path_of(&args.interface), &body).no_failover()).await?;
    session.log.warn_all(uplink.warnings.iter().flatten());
    let (verb, done) =
        (if session.writing.dry_run { "would be" } else { "was" }, if exists { "updated" } else { "added" });
    session.print_result(&format!("Uplink {} {verb} {done}, with the role {}", uplink.name, uplink.role), uplink.json)
}
