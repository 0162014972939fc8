//! `POST /v1/peers/{id}/perf` (api.md §4), which measures the throughput of a path and whether Arctic improves it.

pub(in crate::api) mod call;
mod verdict;

use super::{
    gossip::{malformed, switch},
    peers,
};
use crate::{
    api::{
        answer::{ApiAnswer, ApiResult},
        fields::Fields,
        request::Request,
        responses::{MeasurementView, PerfView, sorted},
    },
    node::{Measured, PerfOptions},
};
use arctic_core::model::Refused;
use arctic_core::wire::{
    handshake::decode,
    perf::{MBPS_MAX, Perf, SECONDS_MAX},
};

const SECONDS_DEFAULT: u32 = 3;
const MBPS_DEFAULT: u32 = 250;
/// A measured throughput of at least this fraction of the test's rate cap (`--max-mbps`) counts as limited by that cap.
const LIMITED: f64 = 0.93;

pub(in crate::api) async fn measure(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let fields = Fields::parse(&r.body)?.only(&["compare", "reverse", "seconds", "max_mbps"])?;
    let options = read_options(&fields)?;
    let path = r.node().perf(peer.peer_id, options).await?;
    let transports_in_use = r.node().diagnostics().perf.transports_in_use(peer.peer_id);
    let (verdict, message) =
        options.compare.then(|| verdict::judge(&path.ways, &transports_in_use, options.max_mbps)).unzip();
    let view = PerfView {
        peer_id: peer.peer_id,
        peer_name: peer.display_name(),
        from_here: options.reverse,
        seconds: options.seconds,
        max_mbps: options.max_mbps,
        rtt_idle_ms: path.rtt_idle_ms,
        ways: path.ways.into_iter().map(shown).collect(),
        verdict: verdict.flatten(),
        message,
        transports_in_use,
    };
    ApiAnswer::ok(&sorted(&view))
}

fn read_options(fields: &Fields) -> Result<PerfOptions, Refused> {
    let from_one = |field, max: u32, usual: u32| match fields.integer(field, max.into())? {
        Some(0) => Err(fields.wrong(field, &format!("a whole number from 1 to {max}"))),
        given => Ok(given.unwrap_or(usual)),
    };
    Ok(PerfOptions {
        compare: fields.flag("compare")?.unwrap_or(false),
        reverse: fields.flag("reverse")?.unwrap_or(false),
        seconds: from_one("seconds", SECONDS_MAX, SECONDS_DEFAULT)?,
        max_mbps: from_one("max_mbps", MBPS_MAX, MBPS_DEFAULT)?,
    })
}

fn shown(measured: Measured) -> MeasurementView {
    let Measured { way, status, congestion, large_buffers, mbps, segments, retransmits, rtt_loaded_ms, reason } =
        measured;
    MeasurementView { way, status, congestion, large_buffers, mbps, segments, retransmits, rtt_loaded_ms, reason }
}

/// Handles `POST /v1/gossip/perf`, which runs this agent's side of another peer's throughput test.
pub(in crate::api) async fn serve_peer(mut r: Request) -> ApiResult {
    let from = r.peer()?;
    let request: Perf = decode(&r.body).map_err(malformed)?;
    let (switched, answer) = switch(&mut r)?;
    r.node().serve_perf(from, request, switched).await?;
    Ok(answer)
}
