//! `POST /v1/peers/{id}/perf` (api.md §4), which measures the throughput of a path and whether Arctic improves it.

pub(in crate::api) mod call;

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
    node::{Measured, PathPerf, PerfOptions},
};
use arctic_core::model::Refused;
use arctic_core::wire::{
    handshake::decode,
    perf::{MBPS_MAX, Perf, SECONDS_MAX},
};

const SECONDS_DEFAULT: u32 = 3;
const MBPS_DEFAULT: u32 = 250;
/// Two measured throughputs count as equal if the higher one is at most this many times the lower one.
const SAME: f64 = 1.1;
/// A measured throughput of at least this fraction of the test's rate cap (`--max-mbps`) counts as limited by that cap.
const LIMITED: f64 = 0.93;

pub(in crate::api) async fn measure(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let fields = Fields::parse(&r.body)?.only(&["compare", "reverse", "seconds", "max_mbps"])?;
    let options = read_options(&fields)?;
    let path = r.node().perf(peer.peer_id, options).await?;
    let (verdict, message) = judge(&path, options.max_mbps).unzip();
    ApiAnswer::ok(&sorted(&PerfView {
        peer_id: peer.peer_id,
        peer_name: peer.display_name(),
        from_here: options.reverse,
        seconds: options.seconds,
        max_mbps: options.max_mbps,
        rtt_idle_ms: path.rtt_idle_ms,
        ways: path.ways.into_iter().map(shown).collect(),
        verdict: verdict.filter(|_| options.compare),
        message: message.filter(|_| options.compare),
    }))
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

/// Compares the throughput through Arctic with that of a direct connection, and returns a one-word verdict and an
/// explanation. Returns `None` if either measurement is missing.
fn judge(path: &PathPerf, max_mbps: u32) -> Option<(&'static str, String)> {
    let is_direct = |way: &&Measured| way.way == "direct";
    let rate = |way: &Measured| way.mbps.unwrap_or(0.0);
    let by_arctic = path.ways.iter().filter(|way| !is_direct(way)).max_by(|a, b| rate(a).total_cmp(&rate(b)))?;
    let mut direct = path.ways.iter().filter(is_direct).filter(|way| way.mbps.is_some());
    let plain = direct.next()?;
    let (best, usual) = (rate(by_arctic), rate(plain));
    let name = |way: &Measured| way.congestion.clone().unwrap_or_else(|| "the default congestion control".to_owned());
    let is_limited = |rate: f64| rate >= LIMITED * f64::from(max_mbps);
    if best <= 0.0 {
        return Some((
            "slower",
            "No traffic gets through Arctic on this path. Run `arctic doctor` to find out why.".to_owned(),
        ));
    }
    if is_limited(best) && is_limited(usual) {
        let text = format!(
            "Both Arctic and the direct connection reached the test's cap of {max_mbps} Mbit/s. Raise --max-mbps \
             to compare them."
        );
        return Some(("same", text));
    }
    let factor = best / usual.max(0.1);
    if factor < 1.0 / SAME {
        let percent = (factor * 100.0).round();
        let text = format!(
            "Arctic is slower on this path: it reaches {percent} % of the throughput of a direct connection with {}.",
            name(plain)
        );
        return Some(("slower", text));
    }
    if factor <= SAME {
        let text = format!("Arctic gains nothing on this path: a direct connection with {} is as fast.", name(plain));
        return Some(("same", text));
    }
    let times = if factor < 2.0 { format!("{factor:.1}") } else { format!("{factor:.0}") };
    let least = if is_limited(best) { "at least " } else { "" };
    let mut text = format!(
        "Through Arctic (transport {}) this path is {least}{times} times as fast as a direct connection with {}.",
        by_arctic.way,
        name(plain)
    );
    if let Some(other) = direct.find(|way| rate(way) * SAME >= best) {
        let buffers = if other.large_buffers { " and large TCP buffers" } else { "" };
        text.push_str(&format!(" With {}{buffers} on both hosts, a direct connection would be as fast.", name(other)));
    }
    Some(("faster", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(ways: &[(&'static str, &str, f64)]) -> (&'static str, String) {
        let way = |(way, congestion, mbps): &(&'static str, &str, f64)| Measured {
            way,
            congestion: Some((*congestion).to_owned()).filter(|name| !name.is_empty()),
            mbps: Some(*mbps),
            ..Measured::default()
        };
        judge(&PathPerf { rtt_idle_ms: None, ways: ways.iter().map(way).collect() }, 250).unwrap()
    }

    #[test]
    fn the_verdict_says_whether_arctic_is_faster_slower_or_the_same() {
        let slow = [("direct", "cubic", 12.0), ("tcp", "bbr", 150.0), ("kcp", "", 160.0)];
        let (verdict, text) = judged(&slow);
        assert_eq!(verdict, "faster");
        assert_eq!(
            text,
            "Through Arctic (transport kcp) this path is 13 times as fast as a direct connection with cubic."
        );
        let (_, text) = judged(&[slow[0], ("direct", "bbr", 155.0), slow[1], slow[2]]);
        assert!(text.ends_with(" With bbr on both hosts, a direct connection would be as fast."), "{text}");

        let (verdict, text) = judged(&[("direct", "cubic", 90.0), ("tcp", "bbr", 88.0)]);
        assert_eq!((verdict, text.starts_with("Arctic gains nothing on this path")), ("same", true), "{text}");
        let (verdict, text) = judged(&[("direct", "cubic", 200.0), ("tcp", "bbr", 100.0)]);
        assert_eq!(verdict, "slower");
        assert_eq!(
            text,
            "Arctic is slower on this path: it reaches 50 % of the throughput of a direct connection with cubic."
        );
        let (verdict, text) = judged(&[("direct", "cubic", 249.0), ("tcp", "bbr", 240.0)]);
        assert_eq!((verdict, text.contains("250 Mbit/s")), ("same", true), "{text}");
        assert!(judged(&[("direct", "cubic", 10.0), ("tcp", "bbr", 249.0)]).1.contains("at least 25 times"));
    }

    #[test]
    fn the_verdict_says_when_large_buffers_would_do_as_well() {
        let way = |way, large_buffers, mbps| Measured {
            way,
            congestion: Some("bbr".to_owned()),
            large_buffers,
            mbps: Some(mbps),
            ..Measured::default()
        };
        let ways = vec![way("direct", false, 370.0), way("direct", true, 900.0), way("tcp", false, 900.0)];
        let (_, text) = judge(&PathPerf { rtt_idle_ms: None, ways }, 2000).unwrap();
        assert!(text.contains(" With bbr and large TCP buffers on both hosts, a direct connection would"), "{text}");
    }

    #[test]
    fn gives_no_verdict_without_a_direct_measurement() {
        let way = |way, mbps| Measured { way, mbps, ..Measured::default() };
        let path = PathPerf { rtt_idle_ms: None, ways: vec![way("direct", None), way("tcp", Some(9.0))] };
        assert_eq!(judge(&path, 250), None);
    }
}
