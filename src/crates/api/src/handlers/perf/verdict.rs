//! Judges whether Arctic makes a path faster, from the throughputs that a comparison has measured.

use super::LIMITED;
use arctic_core::model::Transport;
use arctic_node::Measured;

/// Two measured throughputs count as equal if the higher one is at most this many times the lower one.
const SAME: f64 = 1.1;
/// A transport that is not in use is pointed out if it is this many times as fast. Samples of a few seconds vary too much
/// for a smaller factor.
const CLEARLY_FASTER: f64 = 1.25;
/// The resolution of a measured throughput.
const RESOLUTION_MBPS: f64 = 0.1;

/// Compares the slowest transport in use with the first direct connection. Returns a one-word verdict, unless there is
/// nothing to compare, and an explanation.
pub(super) fn judge(ways: &[Measured], in_use: &[Transport], max_mbps: u32) -> (Option<&'static str>, String) {
    let (direct, transports): (Vec<_>, Vec<_>) = ways.iter().partition(|way| way.way == "direct");
    let is_used = |way: &Measured| in_use.iter().any(|transport| transport.text() == way.way);
    let used = transports.iter().copied().filter(|way| is_used(way)).min_by(|a, b| rate(a).total_cmp(&rate(b)));
    let (Some(used), Some(&plain)) = (used, direct.first()) else {
        return (None, "There is no comparison, because a measurement is missing.".to_owned());
    };
    let (verdict, first) = compare(used, plain, max_mbps);
    let mut sentences = vec![first];
    match direct.get(1) {
        _ if verdict != Some("faster") => {}
        Some(tuned) if rate(tuned) * SAME >= rate(used) => {
            let buffers = if tuned.large_buffers { " and large TCP buffers" } else { "" };
            let speed = if rate(tuned) > rate(used) * SAME { "faster still" } else { "as fast" };
            let algorithm = congestion(tuned);
            sentences.push(format!("With {algorithm}{buffers} on both hosts, a direct connection would be {speed}."));
        }
        None if congestion(plain) != "bbr" => {
            sentences.push("The sending host has no BBR, so no direct connection with it was measured.".to_owned());
        }
        _ => {}
    }
    if let Some(other) = transports.iter().find(|way| rate(way) > rate(used) * CLEARLY_FASTER) {
        let (name, mbps) = (other.way, rate(other));
        sentences.push(format!(
            "The transport {name} reached {mbps:.1} Mbit/s in this test, and `--transport {name}` selects it for a \
             service."
        ));
    }
    (verdict, sentences.join(" "))
}

fn compare(used: &Measured, plain: &Measured, max_mbps: u32) -> (Option<&'static str>, String) {
    let (transport, algorithm) = (used.way, congestion(plain));
    if rate(used) <= 0.0 {
        let text =
            format!("No traffic gets through Arctic's transport {transport}. Run `arctic doctor` to find out why.");
        return (plain.mbps.map(|_| "slower"), text);
    }
    if let Some(reason) = &plain.reason {
        let text = format!(
            "Arctic carries {:.1} Mbit/s by its transport {transport}. There is no figure without Arctic, because {reason}.",
            rate(used)
        );
        return (None, text);
    }
    let is_limited = rate(used) >= LIMITED * f64::from(max_mbps);
    let factor = rate(used) / rate(plain).max(RESOLUTION_MBPS);
    let (verdict, text) = if factor > SAME {
        // Round down, so that the factor never claims more than was measured.
        let times = if factor < 10.0 { (factor * 10.0).floor() / 10.0 } else { factor.floor() };
        let least = if is_limited { "at least " } else { "" };
        let text = format!(
            "Through Arctic (transport {transport}) this path is {least}{times} times as fast as a direct connection \
             with {algorithm}."
        );
        ("faster", text)
    } else if is_limited {
        let text = format!(
            "Both Arctic and the direct connection reached the test's cap of {max_mbps} Mbit/s. Raise --max-mbps to \
             compare them."
        );
        ("same", text)
    } else if factor >= 1.0 / SAME {
        let text = format!(
            "Arctic gains nothing on this path: a direct connection with {algorithm} is as fast as its transport \
             {transport}."
        );
        ("same", text)
    } else {
        let text = format!(
            "Arctic is slower on this path: its transport {transport} reaches {:.0} % of the throughput of a direct \
             connection with {algorithm}.",
            factor * 100.0
        );
        ("slower", text)
    };
    (Some(verdict), text)
}

fn rate(way: &Measured) -> f64 {
    way.mbps.unwrap_or(0.0)
}

fn congestion(way: &Measured) -> &str {
    way.congestion.as_deref().unwrap_or("the default congestion control")
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transport::{Kcp, Tcp};

    /// Returns the results for a direct connection with cubic, a tuned one, `tcp` and `kcp`.
    fn ways(mbps: [f64; 4]) -> Vec<Measured> {
        let kinds = [("direct", Some("cubic")), ("direct", Some("bbr")), ("tcp", Some("bbr")), ("kcp", None)];
        let way = |((way, congestion), mbps): ((&'static str, Option<&str>), f64)| Measured {
            way,
            congestion: congestion.map(str::to_owned),
            large_buffers: (way, congestion) == ("direct", Some("bbr")),
            mbps: Some(mbps),
            ..Measured::default()
        };
        kinds.into_iter().zip(mbps).map(way).collect()
    }

    fn failed(way: &'static str, reason: &str) -> Measured {
        Measured { way, reason: Some(reason.to_owned()), ..Measured::default() }
    }

    #[track_caller]
    fn assert_says(ways: &[Measured], in_use: &[Transport], verdict: Option<&str>, words: &str) {
        let (found, text) = judge(ways, in_use, 250);
        assert!(found == verdict && text.contains(words), "{found:?}: {text}");
    }

    #[test]
    fn the_verdict_says_whether_arctic_is_faster_slower_or_the_same() {
        let text = "Through Arctic (transport kcp) this path is 13 times as fast as a direct connection with cubic.";
        assert_eq!(judge(&ways([12.0, 50.0, 150.0, 160.0]), &[Kcp], 250), (Some("faster"), text.to_owned()));
        assert_says(&ways([90.0, 90.0, 88.0, 88.0]), &[Tcp], Some("same"), "Arctic gains nothing on this path");
        assert_says(&ways([200.0, 200.0, 100.0, 90.0]), &[Tcp], Some("slower"), "tcp reaches 50 % of the");
    }

    #[test]
    fn the_verdict_is_about_the_slowest_transport_in_use() {
        let measured = ways([8.0, 8.0, 9.5, 6.0]);
        assert_says(&measured, &[Tcp], Some("faster"), "(transport tcp) this path is 1.1 times");
        assert_says(&measured, &[Kcp], Some("slower"), "its transport kcp reaches 75 %");
        assert_says(&measured, &[Tcp, Kcp], Some("slower"), "The transport tcp reached 9.5 Mbit/s");
    }

    #[test]
    fn the_factor_is_never_rounded_up() {
        assert_says(&ways([10.0, 10.0, 26.9, 26.9]), &[Kcp], Some("faster"), " 2.6 times");
        assert_says(&ways([10.0, 10.0, 249.0, 249.0]), &[Kcp], Some("faster"), "at least 24 times");
    }

    #[test]
    fn a_test_that_reaches_its_cap_does_not_claim_that_nothing_is_gained() {
        assert_says(&ways([249.0, 249.0, 240.0, 240.0]), &[Tcp], Some("same"), "cap of 250 Mbit/s");
        assert_says(&ways([225.0, 225.0, 240.0, 240.0]), &[Tcp], Some("same"), "cap of 250 Mbit/s");
    }

    #[test]
    fn the_verdict_says_when_tuning_the_hosts_would_do_as_well() {
        let tuning = "With bbr and large TCP buffers on both hosts, a direct connection would be";
        assert_says(&ways([12.0, 155.0, 150.0, 160.0]), &[Kcp], Some("faster"), &format!("{tuning} as fast."));
        assert_says(&ways([12.0, 200.0, 150.0, 160.0]), &[Kcp], Some("faster"), &format!("{tuning} faster still."));
    }

    #[test]
    fn a_missing_measurement_is_explained() {
        let mut measured = ways([1.0, 9.0, 9.0, 9.0]);
        measured.remove(1);
        assert_says(&measured, &[Kcp], Some("faster"), "The sending host has no BBR");
        measured[2] = failed("kcp", "no answer");
        assert_says(&measured, &[Kcp], Some("slower"), "No traffic gets through Arctic's transport kcp.");
        measured[0] = failed("direct", "only UDP gets through to tokyo");
        assert_says(&measured, &[Tcp], None, "no figure without Arctic, because only UDP gets through to tokyo.");
    }
}
