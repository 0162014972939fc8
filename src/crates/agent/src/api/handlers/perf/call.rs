//! `POST /v1/peers/{id}/perf/call` (api.md §4), which measures a call with and without Arctic.

use super::{LIMITED, read_options};
use crate::{
    api::{
        answer::{ApiAnswer, ApiResult},
        fields::Fields,
        handlers::peers,
        request::Request,
        responses::{CallMeasurementView, CallPerfView, sorted},
    },
    node::{Load, MeasuredCall},
};
use arctic_core::model::CallQuality;

pub(in crate::api) async fn measure(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let options = read_options(&Fields::parse(&r.body)?.only(&["seconds", "max_mbps"])?)?;
    let calls = r.node().diagnostics().perf.perf_call(peer.peer_id, options).await?;
    ApiAnswer::ok(&sorted(&CallPerfView {
        peer_id: peer.peer_id,
        peer_name: peer.display_name(),
        seconds: options.seconds,
        max_mbps: options.max_mbps,
        message: conclusion(&calls, options.max_mbps),
        calls: calls.into_iter().map(shown).collect(),
    }))
}

fn shown(MeasuredCall { is_direct, load, load_mbps, quality, .. }: MeasuredCall) -> CallMeasurementView {
    let figure = |of: fn(&CallQuality) -> f64| quality.as_ref().ok().map(|found| (of(found) * 100.0).round() / 100.0);
    CallMeasurementView {
        way: if is_direct { "direct" } else { "arctic" },
        load: load.text(),
        status: if quality.is_ok() { "ok" } else { "failed" },
        load_mbps,
        delay_ms: figure(|found| found.median_ms),
        delay_p99_ms: figure(|found| found.p99_ms),
        loss_percent: figure(|found| found.loss * 100.0),
        score: figure(|found| found.score),
        reason: quality.err(),
    }
}

/// Compares the worst scores under load. Returns `None` if one of them is missing.
fn conclusion(calls: &[MeasuredCall], max_mbps: u32) -> Option<String> {
    let worst = |is_direct| {
        let mut loaded = calls.iter().filter(|call| call.is_direct == is_direct && call.load != Load::Idle);
        loaded.try_fold(f64::INFINITY, |worst, call| Some(worst.min(call.quality.as_ref().ok()?.score)))
    };
    let (with, without) = (worst(false)?, worst(true)?);
    let mut text = format!(
        "Under load, a call scores {with:.1} through Arctic and {without:.1} without it. The best score is 4.4."
    );
    if calls.iter().any(|call| call.load_mbps >= Some(LIMITED * f64::from(max_mbps))) {
        text += &format!(" The load reached the test's cap of {max_mbps} Mbit/s. Raise --max-mbps to fill the link.");
    }
    if calls.iter().any(|call| call.uses_tcp) {
        text += " A service with this peer uses the transport tcp, which makes no room for calls, so the load did too. \
                 To protect calls, update that service with --transport kcp.";
    }
    Some(text)
}
