//! `/v1/capture` (api.md §4): the hook at which this host's firewall judges the TCP connections of clients.

use crate::api::{
    answer::{ApiAnswer, ApiResult},
    applied::wait_until_applied_locally,
    fields::Fields,
    request::Request,
    responses::{CaptureModeView, sorted},
    transaction,
};
use arctic_core::model::TcpCapture;

pub(in crate::api) async fn get(r: Request) -> ApiResult {
    shown(&r, r.node().doctor().tcp_capture()?).await
}

pub(in crate::api) async fn put(r: Request) -> ApiResult {
    let fields = Fields::parse(&r.body)?.only(&["mode"])?;
    let mode = TcpCapture::from_text(fields.required_text("mode")?);
    let mode = mode.ok_or_else(|| fields.wrong("mode", "forward or input"))?;
    r.node().doctor().check_capture(mode).await?;
    let answer = shown(&r, mode).await?;
    transaction::write(&r, move |tx| Ok(tx.set_tcp_capture(mode)?)).await?;
    if !r.dry_run {
        tracing::info!("{} set the capture mode to {}", r.caller, mode.text());
    }
    wait_until_applied_locally(&r, answer).await
}

async fn shown(r: &Request, mode: TcpCapture) -> ApiResult {
    let warnings = r.node().doctor().missing_rules(mode).await?;
    ApiAnswer::ok(&sorted(&CaptureModeView { mode: mode.text(), warnings }))
}
