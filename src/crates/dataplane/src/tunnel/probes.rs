//! Measures the IP tunnel's path to a peer on demand, for `arctic ping` and `arctic doctor`. The functions ask, and
//! [`Probes`] answers in the tunnel's task.

use crate::traversal::DATAGRAM_MAX_BYTES;
use arctic_compat::iptun::{
    Outbox,
    sessions::{Answer, PathState, Sessions},
};
use arctic_core::model::{Mono, PeerId};
use arctic_host::env::{Echo, EchoError, TunnelLoss, TunnelMtu};
use arctic_linux::datagram::path_mtu;
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

/// The time limit for path MTU discovery, which takes up to 20 RTTs. It goes on afterwards.
const MTU_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of probes that every measurement of loss sends, and the number that follow if one of them was lost.
const FIRST_PROBES: u32 = 40;
const FURTHER_PROBES: u32 = 160;
const PROBE_SPACING: Duration = Duration::from_millis(2);
/// How long a measurement of loss waits for its first acknowledgement, and for each further one.
const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(2);
const NEXT_ACK_TIMEOUT: Duration = Duration::from_millis(300);

/// A request to the tunnel's task. It is dropped without a result if the peer cannot be probed.
pub(crate) enum TunnelProbe {
    Echo(PeerId, oneshot::Sender<Result<Echo, EchoError>>),
    /// Asks for one probe of a series. Its number is sent back if the peer acknowledges it.
    Numbered(PeerId, u32, mpsc::Sender<u32>),
    Mtu(PeerId, oneshot::Sender<TunnelMtu>),
}

/// Returns the MTU towards a peer's address as far as this host knows it. `mark` is the fwmark of the agent's sockets.
pub(super) fn outer_mtu(remote: SocketAddr, mark: u32) -> Option<u32> {
    const IPV4_AND_UDP_BYTES: usize = 20 + 8;
    match remote.ip().is_loopback() {
        true => Some((DATAGRAM_MAX_BYTES + IPV4_AND_UDP_BYTES) as u32),
        false => path_mtu(remote, mark).ok(),
    }
}

pub(crate) async fn measure_mtu(tunnel: &mpsc::Sender<TunnelProbe>, peer: PeerId) -> Option<TunnelMtu> {
    let (result, found) = oneshot::channel();
    let measured = async {
        tunnel.send(TunnelProbe::Mtu(peer, result)).await.ok()?;
        found.await.ok()
    };
    timeout(MTU_TIMEOUT, measured).await.ok()?
}

pub(crate) async fn measure_loss(tunnel: &mpsc::Sender<TunnelProbe>, peer: PeerId) -> Option<TunnelLoss> {
    let first = send_series(tunnel, peer, FIRST_PROBES).await?;
    let further = if first.lost > 0 { send_series(tunnel, peer, FURTHER_PROBES).await } else { None };
    Some(further.map_or(first, |more| TunnelLoss { sent: first.sent + more.sent, lost: first.lost + more.lost }))
}

/// Sends `count` probes. Those after the last acknowledged one are not counted, because they may only be late.
async fn send_series(tunnel: &mpsc::Sender<TunnelProbe>, peer: PeerId, count: u32) -> Option<TunnelLoss> {
    let (results, mut acknowledged) = mpsc::channel(count as usize);
    for number in 1..=count {
        let request = tunnel.send(TunnelProbe::Numbered(peer, number, results.clone()));
        timeout(FIRST_ACK_TIMEOUT, request).await.ok()?.ok()?;
        sleep(PROBE_SPACING).await;
    }
    drop(results);
    let (mut sent, mut answered) = (timeout(FIRST_ACK_TIMEOUT, acknowledged.recv()).await.ok()??, 1);
    while let Ok(Some(number)) = timeout(NEXT_ACK_TIMEOUT, acknowledged.recv()).await {
        (sent, answered) = (sent.max(number), answered + 1);
    }
    Some(TunnelLoss { sent, lost: sent - answered })
}

/// The requests that wait for a peer.
#[derive(Default)]
pub(super) struct Probes {
    /// The requests that wait for each answer, with the time at which their probe was sent.
    unanswered: BTreeMap<(PeerId, Answer), Vec<(TunnelProbe, Instant)>>,
    mtus: Vec<(PeerId, oneshot::Sender<TunnelMtu>)>,
}

impl Probes {
    pub fn start(&mut self, request: TunnelProbe, sessions: &mut Sessions, now: Mono, out: &mut Outbox) {
        let answers_probes = |peer| sessions.path(peer).is_some_and(|path| path.answers_probes);
        let peer = match request {
            TunnelProbe::Numbered(peer, ..) | TunnelProbe::Mtu(peer, _) if !answers_probes(peer) => return,
            TunnelProbe::Mtu(peer, result) => {
                sessions.probe_mtu(peer, now, out);
                return self.mtus.push((peer, result));
            }
            TunnelProbe::Echo(peer, _) | TunnelProbe::Numbered(peer, ..) => peer,
        };
        if let Some(answer) = sessions.probe(peer, now, out) {
            self.unanswered.entry((peer, answer)).or_default().push((request, Instant::now()));
        }
    }

    /// Gives each request its result if the peer has answered. `mark` is the fwmark of the agent's sockets.
    pub fn complete(&mut self, sessions: &mut Sessions, mark: u32) {
        let mut answers: Vec<_> = sessions.take_answered().map(|(peer, ..)| (peer, Answer::Handshake)).collect();
        answers.extend(sessions.take_acknowledged().into_iter().map(|(peer, token)| (peer, Answer::Token(token))));
        for (request, sent_at) in answers.iter().filter_map(|answer| self.unanswered.remove(answer)).flatten() {
            match request {
                TunnelProbe::Echo(peer, result) => _ = result.send(echo(sessions.path(peer), sent_at.elapsed())),
                TunnelProbe::Numbered(_, number, results) => _ = results.try_send(number),
                TunnelProbe::Mtu(..) => {}
            }
        }
        let is_over = |(peer, _): &mut (PeerId, _)| sessions.path(*peer).is_none_or(|path| path.is_mtu_settled);
        for (peer, result) in self.mtus.extract_if(.., is_over).collect::<Vec<_>>() {
            // The probes may have caused an ICMP error, from which the kernel has learned the MTU.
            sessions.measure_one(peer, |remote| outer_mtu(remote, mark));
            if let Some(PathState { mtu, kernel_mtu, overhead, .. }) = sessions.path(peer) {
                let _ = result.send(TunnelMtu { inner: mtu, outer: mtu + overhead, is_black_hole: mtu < kernel_mtu });
            }
        }
    }

    /// Forgets the requests for which nobody waits any more.
    pub fn expire(&mut self) {
        self.mtus.retain(|(_, result)| !result.is_closed());
        self.unanswered.retain(|_, requests| {
            requests.retain(|(request, _)| match request {
                TunnelProbe::Echo(_, result) => !result.is_closed(),
                TunnelProbe::Numbered(.., results) => !results.is_closed(),
                TunnelProbe::Mtu(_, result) => !result.is_closed(),
            });
            !requests.is_empty()
        });
    }
}

fn echo(path: Option<PathState>, round_trip: Duration) -> Result<Echo, EchoError> {
    if path.is_some_and(|path| path.is_fallback) {
        return Err(EchoError::Silent("no response over UDP, so datagrams go over TCP".to_owned()));
    }
    let (at, mtu) = path.map(|path| (path.remote, path.mtu.into())).unzip();
    Ok(Echo { round_trip, at, mtu, sent: 1, lost: 0 })
}
