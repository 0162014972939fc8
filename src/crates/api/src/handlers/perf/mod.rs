//! `POST /v1/peers/{id}/perf` (api.md §4), which measures the throughput of a path and whether Arctic improves it.

pub(crate) mod call;
mod verdict;

use super::{
    gossip::{malformed, switch},
    peers,
};
use crate::{
    answer::{ApiAnswer, ApiResult, text, texts},
    request::Request,
};
use arctic_api_types::{
    requests::{self, MeasurePeer},
    responses::{self, Measurement},
};
use arctic_core::wire::{handshake::decode, perf::Perf};
use arctic_node::{Measured, PerfOptions};

const SECONDS_DEFAULT: u32 = 3;
const MBPS_DEFAULT: u32 = 250;
/// A measured throughput of at least this fraction of the test's rate cap (`--max-mbps`) counts as limited by that cap.
const LIMITED: f64 = 0.93;

pub(crate) async fn measure(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let MeasurePeer { compare, reverse, seconds, max_mbps } = requests::parse(&r.body)?;
    let options =
        PerfOptions { compare: compare == Some(true), reverse: reverse == Some(true), ..limited_to(seconds, max_mbps) };
    let path = r.node().diagnostics().perf.perf(peer.peer_id, options).await?;
    let transports_in_use = r.node().diagnostics().perf.transports_in_use(peer.peer_id);
    let (verdict, message) =
        options.compare.then(|| verdict::judge(&path.ways, &transports_in_use, options.max_mbps)).unzip();
    let view = responses::Perf {
        peer_id: peer.peer_id.to_string(),
        peer_name: peer.display_name(),
        from_here: options.reverse,
        seconds: options.seconds,
        max_mbps: options.max_mbps,
        rtt_idle_ms: path.rtt_idle_ms,
        ways: path.ways.into_iter().map(shown).collect(),
        verdict: text(verdict.flatten()),
        message,
        transports_in_use: texts(transports_in_use),
    };
    ApiAnswer::ok(&view)
}

/// Returns the options of a plain measurement, with the defaults for the limits that a request omits.
fn limited_to(seconds: Option<u32>, max_mbps: Option<u32>) -> PerfOptions {
    PerfOptions {
        compare: false,
        reverse: false,
        seconds: seconds.unwrap_or(SECONDS_DEFAULT),
        max_mbps: max_mbps.unwrap_or(MBPS_DEFAULT),
    }
}

fn shown(measured: Measured) -> Measurement {
    let Measured { way, status, congestion, large_buffers, mbps, segments, retransmits, rtt_loaded_ms, reason } =
        measured;
    Measurement {
        way: way.to_string(),
        status: status.to_string(),
        congestion,
        large_buffers,
        mbps,
        segments,
        retransmits,
        rtt_loaded_ms,
        reason,
    }
}

/// Handles `POST /v1/gossip/perf`, which runs this agent's side of another peer's throughput test.
pub(crate) async fn serve_peer(mut r: Request) -> ApiResult {
    let from = r.peer()?;
    let request: Perf = decode(&r.body).map_err(malformed)?;
    let (switched, answer) = switch(&mut r)?;
    r.node().diagnostics().perf.serve_perf(from, request, switched).await?;
    Ok(answer)
}
