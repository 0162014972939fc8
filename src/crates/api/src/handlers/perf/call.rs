//! `POST /v1/peers/{id}/perf/call` (api.md §4), which measures a call with and without Arctic.

use super::{LIMITED, limited_to};
use crate::{
    answer::{ApiAnswer, ApiResult},
    handlers::peers,
    request::Request,
};
use arctic_api_types::{
    requests::{self, MeasureCall},
    responses::{CallMeasurement, CallPerf},
};
use arctic_core::model::CallQuality;
use arctic_node::{Load, MeasuredCall};

/// Two scores count as equal if they differ by less than this, which a listener would not notice.
const SAME_SCORE: f64 = 0.15;

pub(crate) async fn measure(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let MeasureCall { seconds, max_mbps } = requests::parse(&r.body)?;
    let options = limited_to(seconds, max_mbps);
    let calls = r.node().diagnostics().perf.perf_call(peer.peer_id, options).await?;
    ApiAnswer::ok(&CallPerf {
        peer_id: peer.peer_id.to_string(),
        peer_name: peer.display_name(),
        seconds: options.seconds,
        max_mbps: options.max_mbps,
        message: Some(conclusion(&calls, options.max_mbps)),
        calls: calls.into_iter().map(shown).collect(),
    })
}

fn shown(MeasuredCall { is_direct, load, load_mbps, quality, .. }: MeasuredCall) -> CallMeasurement {
    let figure = |of: fn(&CallQuality) -> f64| quality.as_ref().ok().map(|found| (of(found) * 100.0).round() / 100.0);
    CallMeasurement {
        way: if is_direct { "direct" } else { "arctic" }.to_owned(),
        load: load.text().to_owned(),
        status: if quality.is_ok() { "ok" } else { "failed" }.to_owned(),
        load_mbps,
        delay_ms: figure(|found| found.median_ms),
        delay_p99_ms: figure(|found| found.p99_ms),
        loss_percent: figure(|found| found.loss * 100.0),
        score: figure(|found| found.score),
        reason: quality.err(),
    }
}

/// Compares the worst scores under load, or says why one of them is missing.
fn conclusion(calls: &[MeasuredCall], max_mbps: u32) -> String {
    let worst = |is_direct| {
        let mut loaded = calls.iter().filter(|call| call.is_direct == is_direct && call.load != Load::Idle);
        let lowest = loaded.try_fold(f64::INFINITY, |worst, call| call.quality.as_ref().map(|of| worst.min(of.score)));
        // Compare the scores as they are shown.
        lowest.map(|score| (score * 10.0).round() / 10.0)
    };
    let mut text = match (worst(false), worst(true)) {
        (Err(reason), _) => return format!("The call through Arctic has no score, because {reason}."),
        (Ok(with), Err(reason)) => format!(
            "Under load, a call scores {with:.1} through Arctic. The best score is 4.4. There is no score without \
             Arctic, because {reason}."
        ),
        (Ok(with), Ok(without)) => {
            let verdict = match with - without {
                gain if gain > SAME_SCORE => "",
                gain if gain < -SAME_SCORE => "Arctic makes calls worse on this path. ",
                _ => "Arctic gains nothing for calls on this path. ",
            };
            format!(
                "{verdict}Under load, a call scores {with:.1} through Arctic and {without:.1} without it. The best \
                 score is 4.4."
            )
        }
    };
    if calls.iter().any(|call| call.load_mbps >= Some(LIMITED * f64::from(max_mbps))) {
        text += &format!(" The load reached the test's cap of {max_mbps} Mbit/s. Raise --max-mbps to fill the link.");
    }
    if calls.iter().any(|call| call.uses_tcp) {
        text += " A service with this peer uses the transport tcp, which makes no room for calls, so the load did too. \
                 To protect calls, update that service with --transport kcp.";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn concluded(with: Result<f64, &str>, without: Result<f64, &str>) -> String {
        let call = |is_direct, score: Result<f64, &str>| MeasuredCall {
            is_direct,
            uses_tcp: false,
            load: Load::Download,
            load_mbps: Some(9.0),
            quality: score
                .map(|score| CallQuality { score, median_ms: 40.0, p99_ms: 50.0, loss: 0.0 })
                .map_err(str::to_owned),
        };
        conclusion(&[call(true, without), call(false, with)], 250)
    }

    #[test]
    fn the_conclusion_says_when_arctic_gains_nothing_or_does_harm() {
        assert!(
            concluded(Ok(4.3), Ok(2.0)).starts_with("Under load, a call scores 4.3 through Arctic and 2.0 without")
        );
        assert!(concluded(Ok(4.4), Ok(4.3)).starts_with("Arctic gains nothing for calls on this path."));
        assert!(concluded(Ok(3.9), Ok(4.3)).starts_with("Arctic makes calls worse on this path."));
    }

    #[test]
    fn a_missing_score_is_explained() {
        assert!(
            concluded(Ok(4.3), Err("UDP is blocked")).ends_with("no score without Arctic, because UDP is blocked.")
        );
        assert!(concluded(Err("it is off"), Ok(4.3)).ends_with("through Arctic has no score, because it is off."));
    }
}
