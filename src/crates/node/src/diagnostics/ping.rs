//! Pings a peer over the API, `tcp`, `kcp` and the IP tunnel for `arctic ping`.

use crate::{
    reachability::Reachability,
    state::{EngineHandle, Shared},
};
use arctic_core::model::{PeerId, Transport};
use arctic_host::env::{Echo, EchoError};
use serde::Serialize;
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// The pause between two probes of `arctic ping` over the same transport.
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout for one probe of `arctic ping`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// `arctic ping` counts a probe over the IP tunnel as lost after this multiple of the longest RTT so far, plus the
/// margin `LATE`. The tunnel does not retransmit, so waiting for the full probe timeout would not help.
const LATE_ROUND_TRIPS: u32 = 4;
const LATE: Duration = Duration::from_millis(300);
/// The time limit for a whole run of `arctic ping`. Probes that have not been sent by then are skipped.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of unanswered probes after which `arctic ping` gives up on the API, a transport or the IP tunnel, if no
/// probe over it has got a response.
const UNANSWERED_MAX: u32 = 2;

/// The result of pinging a peer over the API, one transport or the IP tunnel.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Plane {
    /// What the ping probes were sent over: `api`, `tcp`, `kcp` or `tunnel`.
    pub plane: &'static str,
    /// The outcome of the ping: `ok`, `silent` if no probe got a response, or `off` if the transport is not running or
    /// not licensed.
    pub status: &'static str,
    pub asked: u32,
    pub answered: u32,
    /// The packet loss that `arctic ping` measured, in percent.
    pub loss: Option<f64>,
    pub rtt_min_ms: Option<f64>,
    pub rtt_avg_ms: Option<f64>,
    pub rtt_p99_ms: Option<f64>,
    pub endpoint: Option<String>,
    /// The MTU in bytes that `arctic ping` reports. It is the size of the largest packet on the wire for `tcp`, of the
    /// largest datagram for `kcp`, and of the largest inner packet for the IP tunnel.
    pub mtu: Option<u32>,
    /// Why the peer did not respond to the ping probes.
    pub reason: Option<String>,
}

#[derive(Default)]
struct ProbeResults {
    round_trips: Vec<Duration>,
    asked: u32,
    sent: u32,
    lost: u32,
    endpoint: Option<String>,
    mtu: Option<u32>,
    reason: Option<String>,
    is_off: bool,
}

impl ProbeResults {
    fn plane(mut self, plane: &'static str) -> Plane {
        self.round_trips.sort();
        let count = self.round_trips.len();
        let ms = |time: Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
        let total: Duration = self.round_trips.iter().sum();
        let p99_index = (count * 99).div_ceil(100).saturating_sub(1);
        Plane {
            plane,
            status: if self.is_off {
                "off"
            } else if count > 0 {
                "ok"
            } else {
                "silent"
            },
            asked: self.asked,
            answered: u32::try_from(count).unwrap_or(u32::MAX),
            loss: (self.sent > 0).then(|| (f64::from(self.lost) * 1000.0 / f64::from(self.sent)).round() / 10.0),
            rtt_min_ms: self.round_trips.first().copied().map(ms),
            rtt_avg_ms: (count > 0).then(|| ms(total / u32::try_from(count).unwrap_or(1))),
            rtt_p99_ms: self.round_trips.get(p99_index).copied().map(ms),
            endpoint: self.endpoint,
            mtu: self.mtu,
            reason: self.reason.filter(|_| count == 0),
        }
    }

    /// Records the result of one ping probe and the endpoint that responded. Returns whether another probe is
    /// worthwhile.
    fn take(&mut self, answer: Result<(Echo, Option<String>), EchoError>) -> bool {
        self.asked += 1;
        match answer {
            Ok((Echo { round_trip, mtu, sent, lost, .. }, endpoint)) => {
                self.round_trips.push(round_trip);
                (self.sent, self.lost) = (self.sent + sent.max(1), self.lost + lost.min(sent.max(1)));
                (self.endpoint, self.mtu) = (endpoint, mtu);
            }
            Err(EchoError::Off(reason)) => {
                (self.is_off, self.asked, self.reason) = (true, 0, Some(reason.to_owned()));
                return false;
            }
            Err(e) => {
                (self.sent, self.lost) = (self.sent + 1, self.lost + 1);
                self.reason = Some(e.to_string());
            }
        }
        !self.round_trips.is_empty() || self.asked < UNANSWERED_MAX
    }
}

/// Probes a peer over the API, one transport or the IP tunnel.
struct Prober<'a> {
    pinger: &'a Pinger,
    peer: PeerId,
    by: By,
}

#[derive(Debug, Clone, Copy)]
enum By {
    Api,
    Transport(Transport),
    Tunnel,
}

impl Prober<'_> {
    async fn probe_repeatedly(self, count: u32) -> ProbeResults {
        let mut results = ProbeResults::default();
        let asked = async {
            for n in 0..count {
                if n > 0 {
                    sleep(PAUSE).await;
                }
                let longest = results.round_trips.iter().max().filter(|_| matches!(self.by, By::Tunnel));
                let probe_timeout = longest.map_or(PROBE_TIMEOUT, |longest| LATE_ROUND_TRIPS * *longest + LATE);
                let answer = timeout(probe_timeout, self.ask()).await;
                if !results.take(
                    answer.unwrap_or_else(|_| Err(EchoError::Silent("timed out waiting for a response".to_owned()))),
                ) {
                    break;
                }
            }
        };
        drop(timeout(PING_TIMEOUT, asked).await);
        results
    }

    async fn ask(&self) -> Result<(Echo, Option<String>), EchoError> {
        let by = match self.by {
            By::Api => {
                let probed = self.pinger.reachability.probe_api(self.peer).await;
                let (round_trip, host) = probed.map_err(|e| EchoError::Silent(e.to_string()))?;
                return Ok((Echo { round_trip, at: None, mtu: None, sent: 1, lost: 0 }, Some(host)));
            }
            By::Transport(transport) => Some(transport),
            By::Tunnel => None,
        };
        let questions = self.pinger.engines.questions().ok_or(EchoError::Off("the data plane is not running"))?;
        let echo = questions.echo(self.peer, by).await?;
        let at = echo.at.map(|at| at.to_string());
        Ok((echo, at))
    }
}

/// Measures round-trip times to a peer over the API and over each transport.
pub struct Pinger {
    engines: Arc<EngineHandle>,
    reachability: Arc<Reachability>,
}

impl Pinger {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self { engines: shared.engines.clone(), reachability: reachability.clone() })
    }

    /// Sends `count` probes each over the API, `tcp`, `kcp` and the IP tunnel, stopping after 20 s. It then
    /// probes the tunnel's MTU.
    pub async fn ping(&self, peer: PeerId, count: u32) -> [Plane; 4] {
        let by = |by| Prober { pinger: self, peer, by }.probe_repeatedly(count);
        let tunnel = async {
            let mut results = by(By::Tunnel).await;
            if let Some(questions) = self.engines.questions().filter(|_| !results.round_trips.is_empty()) {
                results.mtu = questions.tunnel_mtu(peer).await.map(|mtu| mtu.inner.into()).or(results.mtu);
            }
            results
        };
        let (api, tcp, kcp, tunnel) =
            tokio::join!(by(By::Api), by(By::Transport(Transport::Tcp)), by(By::Transport(Transport::Kcp)), tunnel);
        [api.plane("api"), tcp.plane("tcp"), kcp.plane("kcp"), tunnel.plane("tunnel")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_summarized_and_a_silent_transport_is_given_up() {
        let echo = |ms| Echo { round_trip: Duration::from_millis(ms), at: None, mtu: None, sent: 4, lost: 1 };
        let answer = |ms| Ok((echo(ms), None));
        let silent = || Err(EchoError::Silent("refused".to_owned()));
        let mut results = ProbeResults::default();
        assert!(
            results.take(silent()) && results.take(answer(30)) && results.take(answer(10)) && results.take(silent())
        );
        let plane = results.plane("tcp");
        assert_eq!((plane.status, plane.asked, plane.answered, plane.loss), ("ok", 4, 2, Some(40.0)));
        assert_eq!((plane.rtt_min_ms, plane.rtt_avg_ms, plane.rtt_p99_ms), (Some(10.0), Some(20.0), Some(30.0)));
        assert_eq!(plane.reason, None);

        let mut results = ProbeResults::default();
        assert!(results.take(silent()) && !results.take(silent()));
        let plane = results.plane("kcp");
        assert_eq!((plane.status, plane.loss, plane.reason.as_deref()), ("silent", Some(100.0), Some("refused")));
        let mut results = ProbeResults::default();
        assert!(!results.take(Err(EchoError::Off("no license"))));
        assert_eq!(results.plane("tunnel").status, "off");
    }
}
