//! `arctic capture` (cli.md §3), which shows and sets how a host captures and delivers TCP connections.

use crate::cli::{
    args::{CaptureCommand, Globals},
    client::{ApiRequest, Received},
    errors::CliError,
    session::CliSession,
};
use arctic_api_types::responses::{CaptureMode, key};
use arctic_core::model::{DeliveryMode, TcpCapture};
use serde_json::{Map, Value};

const PATH: &str = "/v1/capture";
const OWN_SERVERS: &str = "If other sites use SSH or another server on this host itself, its input rules must accept that traffic \
    from arctic-tun*. The dry run does not check this.";

pub(crate) async fn run(globals: &Globals, command: &CaptureCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let (response, changes) = match command {
        CaptureCommand::Get => (get(&session).await, [false; 2]),
        CaptureCommand::Set { mode, delivery } => {
            let fields = [(key!(CaptureMode.mode), mode), (key!(CaptureMode.delivery), delivery)];
            let given =
                fields.iter().filter_map(|(key, value)| Some(((*key).to_owned(), Value::from(value.as_deref()?))));
            let request = ApiRequest::put(PATH, &Value::from(Map::from_iter(given))).no_failover().applied();
            (session.write(request).await, fields.map(|(_, value)| value.is_some()))
        }
    };
    let capture = response?;
    session.log.warn_all(&capture.warnings);
    let changed = if session.writing.dry_run { "would be" } else { "is now" };
    let [capture_verb, delivery_verb] = changes.map(|is_changed| if is_changed { changed } else { "is" });
    let meaning = match TcpCapture::from_text(&capture.mode) {
        Some(TcpCapture::Forward) => ": the host's forward rules apply to captured TCP",
        Some(TcpCapture::Input) => ": the host's forward rules do not apply to captured TCP",
        None => "",
    };
    let mut text = format!("The capture mode {capture_verb} {}{meaning}", capture.mode);
    if let Some(delivery) = &capture.delivery {
        let meaning = match DeliveryMode::from_text(delivery) {
            Some(DeliveryMode::Forward) => ": its forward and input rules apply to the TCP that it delivers",
            Some(DeliveryMode::Output) => ": its forward and input rules do not apply to the TCP that it delivers",
            None => "",
        };
        text += &format!("\nThe delivery mode {delivery_verb} {delivery}{meaning}");
    }
    session.print_result(&text, capture.json.clone())?;
    if session.writing.dry_run && changes[1] && capture.delivery.as_deref() == Some(DeliveryMode::Forward.text()) {
        session.log.hint(OWN_SERVERS);
    }
    match command {
        CaptureCommand::Get => Ok(()),
        CaptureCommand::Set { .. } => session.writing.check(&capture.json),
    }
}

async fn get(session: &CliSession) -> Result<Received<CaptureMode>, CliError> {
    session.send(ApiRequest::get(PATH).no_failover()).await
}

/// Names the rules that the host's firewall lacks, and counts the connections that bypass its routes.
pub(crate) async fn warn_of_missing_rules(session: &CliSession) {
    match get(session).await {
        Ok(capture) => {
            session.log.warn_all(&capture.warnings);
            let still_plain = match capture.unencrypted_connections {
                None | Some(0) => return,
                Some(1) => "1 open TCP connection stays unencrypted until its client reconnects".to_owned(),
                Some(count) => format!("{count} open TCP connections stay unencrypted until their clients reconnect"),
            };
            session.log.warn(&format!("{still_plain}; see `arctic doctor`"));
        }
        Err(e) => session.log.warn(&format!("cannot check the host's firewall: {}; run `arctic doctor`", e.text)),
    }
}
