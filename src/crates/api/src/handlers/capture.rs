//! `/v1/capture` (api.md §4): the hooks at which this host's firewall judges the TCP that it captures and delivers.

use crate::{
    answer::{ApiAnswer, ApiResult},
    applied::wait_until_applied_locally,
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, SetCaptureMode},
    responses::CaptureMode,
};
use arctic_core::model::{DeliveryMode, PeerId, Refused, TcpCapture};

const OPEN_DELIVERY: &str = "the delivery mode is output, so TCP from other sites bypasses this host's forward and input \
    rules, and reaches every server and every port of this host that no policy refuses. Try `arctic capture set --delivery \
    forward --dry-run`, or keep this mode with `arctic capture set --delivery output`.";

pub(crate) async fn get(r: Request) -> ApiResult {
    shown(&r, None, None).await
}

pub(crate) async fn put(r: Request) -> ApiResult {
    let SetCaptureMode { mode, delivery } = requests::parse(&r.body)?;
    if mode.is_none() && delivery.is_none() {
        return Err(requests::missing("mode"));
    }

    if let Some(mode) = mode {
        r.node().diagnostics().doctor.check_capture(mode).await?;
    }
    if let Some(delivery) = delivery {
        r.node().diagnostics().doctor.check_delivery_mode(delivery).await?;
    }
    let answer = shown(&r, mode, delivery).await?;
    transaction::write(&r, move |tx| {
        mode.map(|mode| tx.set_tcp_capture(mode)).transpose()?;
        delivery.map(|delivery| tx.choose_delivery_mode(delivery)).transpose()?;
        Ok(())
    })
    .await?;
    for (name, value) in [("capture", mode.map(TcpCapture::text)), ("delivery", delivery.map(DeliveryMode::text))] {
        if let Some(value) = value.filter(|_| !r.dry_run) {
            tracing::info!("{} set the {name} mode to {value}", r.caller);
        }
    }
    wait_until_applied_locally(&r, answer).await
}

/// Returns the warning of `arctic status` for a target peer that has the delivery mode `output` without its operator's choice.
pub(super) fn delivery_warning(r: &Request, own: PeerId) -> Result<Option<String>, Refused> {
    r.node().store().read(|v| {
        if v.delivery_mode()? != Some(DeliveryMode::Output) || v.is_delivery_mode_chosen()? {
            return Ok(None);
        }

        let is_target = v.services()?.iter().any(|service| service.body.targets().any(|target| target == own));
        Ok(is_target.then(|| OPEN_DELIVERY.to_owned()))
    })
}

/// Describes the given modes, or the host's current ones in place of `None`.
async fn shown(r: &Request, mode: Option<TcpCapture>, delivery: Option<DeliveryMode>) -> ApiResult {
    let doctor = &r.node().diagnostics().doctor;
    let asks_for_forward = mode == Some(TcpCapture::Forward) || delivery == Some(DeliveryMode::Forward);
    let (mode, delivery) = (mode.unwrap_or(doctor.tcp_capture()?), delivery.unwrap_or(doctor.delivery_mode()?));

    let mut warnings = doctor.missing_rules(mode, delivery).await?;
    if asks_for_forward {
        warnings.extend(doctor.unseen_firewall_warning().await);
    }
    let unencrypted_connections = doctor.plain_connections().await.ok().map(|connections| connections.len());
    ApiAnswer::ok(&CaptureMode {
        mode: mode.text().to_owned(),
        delivery: Some(delivery.text().to_owned()),
        warnings,
        unencrypted_connections,
    })
}
