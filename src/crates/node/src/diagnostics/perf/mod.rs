//! Measures the throughput to a peer for `arctic perf`. The transfers run one after another, over a plain TCP
//! connection and over the transports that services use. Each agent takes part in one measurement at a time, whichever
//! peer requested it.

mod arrivals;
mod call;

pub use call::{Load, MeasuredCall};

use super::transports;
use crate::{
    reachability::{
        Reachability,
        peer_client::{Connection, PeerRequest, RequestError},
        switched::Switched,
    },
    state::{EngineHandle, LocalPeer, Shared, peers},
};
use arctic_cluster::membership::Detour;
use arctic_core::{
    model::{AccountPurpose, Code, PeerId, Refused, Rng, TrafficClass, Transport},
    wire::{
        detour::READY,
        handshake::{Message, decode},
        perf::{Arrived, BLOCK_BYTES, PERF_PATH, Perf, Sent},
    },
};
use arctic_host::env::{BoxStream, Clock, Engines, MeasuredStream};
use arctic_store::Store;
use arrivals::Arrivals;
use serde::Serialize;
use std::{io, pin::pin, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split},
    sync::{Mutex, OwnedMutexGuard},
    time::{sleep, timeout},
};

/// How long a request for a throughput measurement waits for the previous measurement to end before it is rejected. The
/// wait is needed because a peer can request its next transfer just before this agent notices the end of the last one.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a throughput measurement waits for the other agent before it gives up, for example for the first byte of
/// test data.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How far the sender of a throughput measurement may fall behind its pacing schedule and still catch up by sending
/// faster. After a longer delay, the schedule restarts from the current time.
const CREDIT: Duration = Duration::from_millis(20);
/// The most test data that is written at once, expressed as the time needed to send it. On a slow transfer, a whole block would
/// fill the congestion window of `kcp`, and the requests of real flows would wait for a round trip.
const PIECE: Duration = Duration::from_millis(20);
/// How often a measurement renews its hold on the session's ports.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_PROBES: usize = 5;
/// The pause between two RTT probes of `arctic perf`.
const PAUSE: Duration = Duration::from_millis(100);

/// The operator's options for a throughput measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PerfOptions {
    /// Whether to measure `tcp`, `kcp` and a plain TCP connection, instead of only the transport that `auto` would
    /// choose for the peer.
    pub compare: bool,
    /// Whether this agent sends the test data of the throughput measurement to the peer. By default, the peer sends the
    /// data to this agent.
    pub reverse: bool,
    pub seconds: u32,
    pub max_mbps: u32,
}

/// The result of measuring the throughput of one transport or of a plain TCP connection.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Measured {
    /// What the throughput was measured over: `direct` (a plain TCP connection), `tcp` or `kcp`.
    pub way: &'static str,
    /// The outcome of the throughput measurement: `ok` or `failed`.
    pub status: &'static str,
    /// The TCP congestion control algorithm that the sender's kernel used in a throughput measurement. It is `None` for
    /// `kcp`, which does not use kernel TCP.
    pub congestion: Option<String>,
    /// Whether a direct connection had the buffers of the `tcp` transport, instead of those that its hosts allow.
    pub large_buffers: bool,
    pub mbps: Option<f64>,
    /// The number of TCP segments that the sender's kernel sent in a throughput measurement, or `None` for `kcp`.
    pub segments: Option<u32>,
    /// The number of TCP segments that the sender's kernel retransmitted in a throughput measurement, or `None` for
    /// `kcp`.
    pub retransmits: Option<u32>,
    pub rtt_loaded_ms: Option<f64>,
    /// Why the throughput measurement failed.
    pub reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PathPerf {
    pub rtt_idle_ms: Option<f64>,
    pub ways: Vec<Measured>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Over {
    /// A plain TCP connection. With `bbr`, it is tuned as an operator would tune it for a long path, and so also has
    /// large buffers. The usual limit of 4 MiB would hold it to about 370 Mbit/s at an RTT of 60 ms.
    Direct {
        bbr: bool,
    },
    Carrier(Transport),
}

/// Why the throughput measurement of one transport has no result.
pub enum Failure {
    /// The whole throughput measurement was rejected, so the remaining transports cannot be measured either.
    Refused(Refused),
    Transport(String),
    /// No direct connection to the peer can be opened. The text is a clause that gives the cause.
    NoDirectPath(String),
    /// This part of the throughput measurement is left out of the results without an error. Usually it is the plain TCP
    /// transfer with BBR congestion control, and the sending host lacks BBR.
    Absent,
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(refused) => Self::other(refused.to_string()),
            Failure::Transport(reason) | Failure::NoDirectPath(reason) => Self::other(reason),
            Failure::Absent => io::ErrorKind::Unsupported.into(),
        }
    }
}

/// Sends the test data of a throughput measurement at no more than `max_mbps` Mbit/s until the receiver closes the
/// connection.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    counters: &(dyn Fn() -> Sent + Send + Sync),
    max_mbps: u32,
    clock: &dyn Clock,
) -> io::Error {
    // Random data cannot be compressed anywhere on the path.
    let mut noise = Rng::from_seed([1; 32]);
    let mut block: Vec<u8> = (0..BLOCK_BYTES / 8).flat_map(|_| noise.u64().to_be_bytes()).collect();
    let bytes_per_second = f64::from(max_mbps) * 125_000.0;
    let piece_bytes = (bytes_per_second * PIECE.as_secs_f64()) as usize;
    let mut due = clock.mono();
    loop {
        block[..Sent::BYTES].copy_from_slice(&counters().encode());
        for piece in block.chunks(piece_bytes.max(1)) {
            if let Err(e) = stream.write_all(piece).await {
                return e;
            }
            let (now, pause) = (clock.mono(), Duration::from_secs_f64(piece.len() as f64 / bytes_per_second));
            due = if now - due > CREDIT { now } else { due } + pause;
            // Sleep only when ahead of schedule. Any sleep lasts a millisecond, in which a fast link carries several blocks.
            if due > now {
                sleep(due - now).await;
            }
        }
    }
}

/// Extracts the sender's kernel TCP statistics from the header of each block of test data in a throughput measurement.
struct HeaderReader {
    at: usize,
    head: [u8; Sent::BYTES],
    last: Sent,
}

impl HeaderReader {
    fn read(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let (now, rest) = data.split_at(data.len().min(BLOCK_BYTES - self.at));
            if let Some(room) = self.head.get_mut(self.at..).filter(|room| !room.is_empty()) {
                let length = room.len().min(now.len());
                room[..length].copy_from_slice(&now[..length]);
                if length == room.len() {
                    self.last = Sent::decode(&self.head);
                }
            }
            self.at = (self.at + now.len()) % BLOCK_BYTES;
            data = rest;
        }
    }
}

/// Counts the bytes of test data that arrive during the `seconds` of a throughput measurement, after a warm-up.
async fn count(stream: &mut (impl AsyncRead + Unpin), seconds: u32, clock: &dyn Clock) -> io::Result<(Arrived, Sent)> {
    let mut headers = HeaderReader { at: 0, head: [0; Sent::BYTES], last: Sent::default() };
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut read = async |within| match timeout(within, stream.read(&mut buffer)).await {
        Ok(Ok(0)) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(Ok(length)) => {
            headers.read(&buffer[..length]);
            Ok(Some(length as u64))
        }
        Ok(Err(e)) => Err(e),
        Err(_) => Ok::<_, io::Error>(None),
    };
    read(SILENCE_MAX).await?.ok_or(io::ErrorKind::TimedOut)?;
    let start = clock.mono() + Duration::from_millis(Perf::START_MS);
    let duration = Duration::from_secs(seconds.into());
    let (end, mut arrivals) = (start + duration, Arrivals::new(duration));
    let mut now = clock.mono();
    while now < end {
        let length = read(end - now).await?.unwrap_or(0);
        now = clock.mono();
        if now >= start {
            arrivals.record(now - start, length);
        }
    }
    Ok((arrivals.steady(), headers.last))
}

/// Runs throughput measurements, both those that this agent starts and those that a peer requests.
pub struct PerfRunner {
    clock: Arc<dyn Clock>,
    data_plane: Arc<dyn Engines>,
    store: Store,
    local: Arc<LocalPeer>,
    engines: Arc<EngineHandle>,
    reachability: Arc<Reachability>,
    /// The lock that is held during a throughput measurement, so that only one runs at a time.
    measuring: Arc<Mutex<()>>,
}

impl PerfRunner {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            data_plane: shared.env.engines.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            engines: shared.engines.clone(),
            reachability: reachability.clone(),
            measuring: Arc::default(),
        })
    }

    async fn lock_measurement(&self) -> Result<OwnedMutexGuard<()>, Refused> {
        let guard = timeout(LOCK_TIMEOUT, self.measuring.clone().lock_owned()).await;
        guard.map_err(|_| {
            Refused::new(Code::Conflict, "another throughput measurement is already running on this agent")
                .with_hint("only one measurement can run at a time; try again in a few seconds")
        })
    }

    /// Returns whether this agent is measuring a path for an operator or for a peer.
    pub(crate) fn is_measuring(&self) -> bool {
        self.measuring.try_lock().is_err()
    }

    /// Starts a transfer of test data, which the caller sends or reads until it drops the stream.
    pub async fn start_transfer(
        &self,
        peer: PeerId,
        connection: Connection,
        asked: &Perf,
    ) -> io::Result<MeasuredStream> {
        self.begin(peer, self.request(peer, connection, asked).await?, asked).await
    }

    /// Handles `POST /v1/gossip/perf`, a peer's request for a throughput measurement, by sending or receiving test data
    /// on the upgraded HTTP connection.
    pub async fn serve_perf(self: &Arc<Self>, from: PeerId, asked: Perf, switched: Switched) -> Result<(), Refused> {
        if asked.bbr && !self.data_plane.offers_bbr() {
            return Err(Refused::new(Code::InvalidRequest, "BBR congestion control is not available on this host"));
        }
        let guard = self.lock_measurement().await?;
        let this = self.clone();
        tokio::spawn(async move {
            let longest = Duration::from_millis(Perf::START_MS) + Duration::from_secs(asked.seconds.into());
            let taking_part = this.holding_ports(from, this.take_part(from, &asked, switched));
            let served = timeout(longest + 2 * SILENCE_MAX, taking_part).await;
            tracing::debug!(%from, ?served, "finished a throughput measurement for a peer");
            drop(guard);
        });
        Ok(())
    }

    /// Runs a measurement, and meanwhile keeps the session from trying other ports. A policer gives each new flow a burst.
    pub(crate) async fn holding_ports<T>(&self, peer: PeerId, measurement: impl Future<Output = T>) -> T {
        let mut measurement = pin!(measurement);
        loop {
            self.engines.questions().inspect(|engines| engines.hold_ports(peer));
            if let Ok(result) = timeout(HOLD_INTERVAL, &mut measurement).await {
                return result;
            }
        }
    }

    async fn take_part(&self, peer: PeerId, asked: &Perf, switched: Switched) -> io::Result<()> {
        let clock = &*self.clock;
        let mut line = self.data_plane.prepare_measurement(switched.ready().await?, asked.bbr)?;
        self.reachability.meter.count_as(AccountPurpose::SpeedTest, peer, &mut line.stream);
        if asked.sends {
            return Err(send(&mut line.stream, &line.counters, asked.max_mbps, clock).await);
        }
        line.stream.write_all(&[READY]).await?;
        let (arrived, _) = count(&mut line.stream, asked.seconds, clock).await?;
        let mut told = serde_json::to_vec(&arrived)?;
        told.push(b'\n');
        line.stream.write_all(&told).await?;
        line.stream.flush().await?;
        // Read until the peer closes. Closing with unread bytes would reset the connection and discard the result.
        let mut rest = vec![0; BLOCK_BYTES];
        while line.stream.read(&mut rest).await? > 0 {}
        Ok(())
    }

    /// Measures the throughput to a peer, one transport after another.
    pub async fn perf(&self, peer: PeerId, options: PerfOptions) -> Result<PathPerf, Refused> {
        let _guard = self.lock_measurement().await?;
        let mut idle = Vec::new();
        drop(timeout(SILENCE_MAX, self.watch_round_trip(peer, IDLE_PROBES, &mut idle)).await);
        let chosen = match self.transports_in_use(peer)[..] {
            [only] => only,
            _ => self.chosen_by_auto(peer, TrafficClass::Normal),
        };
        let direct = |bbr| Over::Direct { bbr };
        let compared = [direct(false), direct(true), Over::Carrier(Transport::Tcp), Over::Carrier(Transport::Kcp)];
        let mut ways = Vec::<Measured>::new();
        for over in compared.into_iter().filter(|over| options.compare || *over == Over::Carrier(chosen)) {
            // Skip the tuned direct connection if the first direct connection failed.
            if over == direct(true) && !ways.iter().any(|way| way.status == "ok") {
                continue;
            }
            let way = match over {
                Over::Direct { .. } => "direct",
                Over::Carrier(transport) => transport.text(),
            };
            match self.measure(peer, over, options).await {
                Ok(measured) => ways.push(Measured { way, status: "ok", ..measured }),
                Err(Failure::Refused(refused)) => return Err(refused),
                Err(Failure::Transport(reason) | Failure::NoDirectPath(reason)) => {
                    ways.push(Measured { way, status: "failed", reason: Some(reason), ..Measured::default() });
                }
                Err(Failure::Absent) => {}
            }
        }
        Ok(PathPerf { rtt_idle_ms: median_ms(idle), ways })
    }

    /// Returns the transports by which the services with a peer carry new connections. Without such a service, it returns
    /// the one that `auto` would choose.
    pub fn transports_in_use(&self, peer: PeerId) -> Vec<Transport> {
        let used = self.transports_of_services(peer);
        if used.is_empty() { vec![self.chosen_by_auto(peer, TrafficClass::Normal)] } else { used }
    }

    fn transports_of_services(&self, peer: PeerId) -> Vec<Transport> {
        let Some(own) = self.local.identity() else { return vec![] };
        let options = self.store.read(|v| v.service_options()).unwrap_or_default();
        let services = transports::between(&self.engines.forwarding.borrow(), own.peer_id, peer);
        let used = Vec::from_iter(services.into_iter().map(|(id, transport)| match transport {
            Transport::Auto => self.chosen_by_auto(peer, options.get(&id).and_then(|of| of.class).unwrap_or_default()),
            fixed => fixed,
        }));
        [Transport::Tcp, Transport::Kcp].into_iter().filter(|transport| used.contains(transport)).collect()
    }

    fn chosen_by_auto(&self, peer: PeerId, class: TrafficClass) -> Transport {
        let choice = self.engines.questions().and_then(|engines| engines.choice(peer, class));
        choice.map_or(Transport::Tcp, |choice| choice.transport)
    }

    /// Explains in a clause why connecting to a peer without Arctic has failed with `error`.
    fn why_no_direct_path(&self, peer: PeerId, error: &RequestError) -> String {
        let name = peers::name_of(&self.store, peer);
        match self.reachability.view(peer).detour {
            Some(Detour::Relay(relay)) => format!(
                "neither this host nor {name} accepts TCP connections from the other, so those need the relay {}",
                peers::name_of(&self.store, relay)
            ),
            _ if self.reachability.has_only_session(peer) => format!("only UDP gets through to {name}"),
            _ => format!("this host cannot open a direct connection to {name} ({error})"),
        }
    }

    /// Measures the RTT to the peer's API `count` times and appends the samples to `round_trips`. The probes use their
    /// own connection, so they can run during a throughput measurement.
    async fn watch_round_trip(&self, peer: PeerId, count: usize, round_trips: &mut Vec<Duration>) {
        for _ in 0..count {
            match self.reachability.probe_api(peer).await {
                Ok((round_trip, _)) => round_trips.push(round_trip),
                Err(e) => tracing::debug!(%peer, error = %e, "an RTT probe failed"),
            }
            sleep(PAUSE).await;
        }
    }

    /// Requests a throughput measurement from the peer, and returns the upgraded connection.
    async fn request(&self, peer: PeerId, connection: Connection, asked: &Perf) -> Result<BoxStream, Failure> {
        let bbr = asked.bbr;
        // The peer needs BBR only if it is the sender.
        let told = Perf { bbr: bbr && asked.sends, ..*asked };
        let request = PeerRequest::post(PERF_PATH, serde_json::to_vec(&told).unwrap_or_default());
        let switched = self.reachability.switch(peer, connection, request).await;
        switched.map_err(|e| match e {
            RequestError::Denied { status: 400, .. } if bbr => Failure::Absent,
            RequestError::Denied { status: 409, text } => {
                Failure::Refused(Refused::new(Code::Conflict, format!("{}: {text}", peers::name_of(&self.store, peer))))
            }
            other => Failure::Transport(other.to_string()),
        })
    }

    async fn measure(&self, peer: PeerId, over: Over, options: PerfOptions) -> Result<Measured, Failure> {
        let bbr = over == Over::Direct { bbr: true };
        let asked = Perf { sends: !options.reverse, bbr, seconds: options.seconds, max_mbps: options.max_mbps };
        if bbr && options.reverse && !self.data_plane.offers_bbr() {
            return Err(Failure::Absent);
        }
        let connection = match over {
            Over::Direct { .. } => self
                .reachability
                .connect_for_baseline(peer, !bbr)
                .await
                .map_err(|e| Failure::NoDirectPath(self.why_no_direct_path(peer, &e)))?,
            Over::Carrier(transport) => self.connect_by(peer, transport).await?,
        };
        let stream = self.request(peer, connection, &asked).await?;
        let mut loaded = Vec::new();
        let transferred = tokio::select! {
            biased;
            transferred = self.transfer(peer, stream, &asked) => transferred,
            () = self.watch_round_trip(peer, usize::MAX, &mut loaded) => Err(io::ErrorKind::TimedOut.into()),
        };
        let (Arrived { bytes, micros }, sent) = transferred.map_err(|e| Failure::Transport(e.to_string()))?;
        let by_kernel = !sent.congestion.is_empty();
        Ok(Measured {
            large_buffers: bbr,
            congestion: by_kernel.then_some(sent.congestion),
            mbps: Some((bytes as f64 * 80.0 / micros.max(1) as f64).round() / 10.0),
            segments: by_kernel.then_some(sent.segments),
            retransmits: by_kernel.then_some(sent.repeated),
            rtt_loaded_ms: median_ms(loaded),
            ..Measured::default()
        })
    }

    /// Tells the peer that the upgraded connection is ready. If this agent is the sender, waits until the peer is ready
    /// too.
    async fn begin(&self, peer: PeerId, mut stream: BoxStream, asked: &Perf) -> io::Result<MeasuredStream> {
        stream.write_all(&[READY]).await?;
        let mut line = self.data_plane.prepare_measurement(stream, asked.bbr && !asked.sends)?;
        self.reachability.meter.count_as(AccountPurpose::SpeedTest, peer, &mut line.stream);
        if !asked.sends {
            timeout(SILENCE_MAX, line.stream.read_u8()).await??;
        }
        Ok(line)
    }

    async fn transfer(&self, peer: PeerId, stream: BoxStream, asked: &Perf) -> io::Result<(Arrived, Sent)> {
        let clock = &*self.clock;
        let MeasuredStream { mut stream, counters, .. } = self.begin(peer, stream, asked).await?;
        if asked.sends {
            return count(&mut stream, asked.seconds, clock).await;
        }
        let (mut from, mut to) = split(stream);
        let told = async {
            let mut text = Vec::new();
            while text.last() != Some(&b'\n') && text.len() < Arrived::MAX_BYTES {
                text.push(from.read_u8().await?);
            }
            decode::<Arrived>(&text).map_err(io::Error::other)
        };
        tokio::select! {
            biased;
            told = told => Ok((told?, counters())),
            e = send(&mut to, &counters, asked.max_mbps, clock) => Err(e),
        }
    }

    /// Opens a connection over a transport, for a transfer of test data.
    pub async fn connect_by(&self, peer: PeerId, transport: Transport) -> Result<Connection, Failure> {
        let questions =
            self.engines.questions().ok_or_else(|| Failure::Transport("the data plane is not running".to_owned()))?;
        match questions.call(peer, transport).await {
            Ok(stream) => Ok(Connection::to(peer, stream)),
            Err(e) => Err(Failure::Transport(e.to_string())),
        }
    }
}

fn median_ms(mut times: Vec<Duration>) -> Option<f64> {
    times.sort();
    let median = times.get(times.len() / 2)?;
    Some((median.as_secs_f64() * 10_000.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::VirtualClock;
    use tokio::io::duplex;

    #[test]
    fn the_counters_of_the_sender_are_read_however_the_stream_is_split() {
        let said = |n| Sent { segments: n, repeated: 1, congestion: "bbr".to_owned() };
        let blocks = [said(1), said(2)].map(|sent| {
            let mut block = vec![0xee; BLOCK_BYTES];
            block[..Sent::BYTES].copy_from_slice(&sent.encode());
            block
        });
        for piece in [1, 7, 1000, BLOCK_BYTES, 2 * BLOCK_BYTES] {
            let mut headers = HeaderReader { at: 0, head: [0; Sent::BYTES], last: Sent::default() };
            blocks.concat().chunks(piece).for_each(|piece| headers.read(piece));
            assert_eq!(headers.last, said(2), "in pieces of {piece}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_sender_does_not_exceed_the_requested_rate() {
        let clock = VirtualClock::start();
        let (mut here, mut there) = duplex(BLOCK_BYTES);
        let ((arrived, sent), _) = tokio::join!(
            async {
                let counted = count(&mut here, 1, &clock).await.unwrap();
                drop(here);
                counted
            },
            send(&mut there, &Sent::default, 20, &clock)
        );
        let mbps = arrived.bytes as f64 * 8.0 / arrived.micros as f64;
        assert!((19.0..21.0).contains(&mbps), "{mbps}");
        assert_eq!(sent, Sent::default());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_test_data_leaves_in_small_pieces() {
        let (clock, (mut here, mut there)) = (VirtualClock::start(), duplex(2 * BLOCK_BYTES));
        tokio::select! {
            biased;
            e = send(&mut there, &Sent::default, 1, &clock) => panic!("{e}"),
            () = sleep(Duration::from_millis(90)) => {}
        }
        drop(there);
        assert_eq!(here.read_to_end(&mut vec![]).await.unwrap(), 12_500);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sender_that_is_not_ahead_of_its_schedule_does_not_pause() {
        let room = 16 * BLOCK_BYTES;
        let (clock, (mut here, mut there)) = (VirtualClock::start(), duplex(room));
        tokio::select! {
            biased;
            e = send(&mut there, &Sent::default, u32::MAX, &clock) => panic!("{e}"),
            () = std::future::ready(()) => {}
        }
        drop(there);
        let mut sent = vec![];
        here.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent.len(), room, "the sender continued until the buffer was full");
    }
}
