//! Bytes both ways between a carrier and an edge socket: half-close kept, resets told from ends.

use super::{
    Core,
    buffers::{Buffered, READ_BYTES, with_plain},
    carrier::{Carrier, Role},
    flows::OpenFlow,
    pace::Pace,
    shaper::Turns,
    stop::Delivery,
};
use crate::{model::PeerId, os::sockets};
use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::TcpStream,
    time::{Instant, sleep, sleep_until, timeout},
};

/// Reads of one direction in one poll; then other tasks have their turn.
const ROUNDS: usize = 8;
/// How often it is asked whether all has arrived.
const DELIVERY_LOOK: Duration = Duration::from_millis(10);
/// The other end answers a cut within so long and so many round trips, or the carrier is reset.
const CUT_PATIENCE: Duration = Duration::from_millis(500);
const CUT_ROUND_TRIPS: u32 = 4;

/// How a relayed stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Both directions closed in order and all bytes are with the kernel.
    Closed,
    EdgeReset,
    CarrierReset,
    Idle,
}

/// How far one direction is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HalfState {
    Open,
    /// The reader is at its end; what is held still has to leave.
    Ending,
    Closed,
}

/// A flow in the lanes of its service.
pub(super) struct Shape {
    /// For what is read of the edge.
    pub outward: Turns,
    /// For what is read of the carrier.
    pub inward: Option<Turns>,
}

/// A flow whose stream the exit has opened.
pub(super) struct Start {
    pub role: Role,
    /// The other gateway.
    pub peer: PeerId,
    pub flow: OpenFlow,
    pub delivery: Delivery,
    /// Bytes that were already read from the edge, and counted.
    pub to_carrier: Vec<u8>,
    /// Bytes that were already read from the carrier.
    pub to_edge: Vec<u8>,
    pub shape: Option<Shape>,
    /// A read has already returned the edge's error. The kernel reports it only once, and an orderly end after that.
    pub edge_was_reset: bool,
}

/// Takes responsibility for a client's connection: from now on a stop waits for it. `None` if it has to be refused.
pub(super) fn accept(core: &Core, _client: &TcpStream, source: SocketAddr, dest: SocketAddr) -> Option<Delivery> {
    Some(core.deliveries.track(source, dest))
}

/// Carries a flow to its end. The carrier comes back if another stream may follow on it.
pub(super) async fn carry<S: Carrier>(core: &Core, mut carrier: S, edge: Arc<TcpStream>, start: Start) -> Option<S> {
    let Start { role, peer, mut flow, to_carrier, to_edge, shape, .. } = start;
    let pace = core.paces.begin(peer, &carrier);
    let relay = Relay::new(&mut carrier, &edge, role, &flow, to_carrier, to_edge);
    let end = relay.shaped(shape).paced(pace).run(core.timing.idle, core.timing.drain).await;
    flow.relayed(end, role);
    core.repeats.end(peer, &mut carrier);
    drop(flow);
    conclude(end, carrier, edge, core.timing.idle, core.timing.drain).await
}

pub(super) struct Relay<'a, S> {
    carrier: &'a mut S,
    edge: &'a TcpStream,
    role: Role,
    flow: &'a OpenFlow,
    shape: Option<Shape>,
    pace: Option<Pace>,
    /// The rate that the carrier was told.
    expected_rate: u64,
    to_carrier: Buffered,
    to_edge: Buffered,
    outward: HalfState,
    inward: HalfState,
    last_byte: Instant,
}

impl<'a, S: Carrier> Relay<'a, S> {
    /// `to_carrier` and `to_edge` are bytes already read, to be sent first; the former are counted already.
    pub fn new(
        carrier: &'a mut S,
        edge: &'a TcpStream,
        role: Role,
        flow: &'a OpenFlow,
        to_carrier: Vec<u8>,
        to_edge: Vec<u8>,
    ) -> Self {
        flow.count(role == Role::Exit, to_edge.len());
        Self {
            carrier,
            edge,
            role,
            flow,
            shape: None,
            pace: None,
            expected_rate: 0,
            to_carrier: Buffered::new(to_carrier),
            to_edge: Buffered::new(to_edge),
            outward: HalfState::Open,
            inward: HalfState::Open,
            last_byte: Instant::now(),
        }
    }

    /// What is read waits for its turn.
    pub fn shaped(self, shape: Option<Shape>) -> Self {
        let rate = shape.as_ref().and_then(|shape| shape.inward.as_ref()).map_or(0, Turns::rate);
        if rate > 0 {
            self.carrier.expect_reads_at(rate);
        }
        Self { shape, expected_rate: rate, ..self }
    }

    /// Shares the path with other flows.
    pub fn paced(self, pace: Option<Pace>) -> Self {
        Self { pace, ..self }
    }

    /// Runs to the end. `drain` bounds what happens after a reset was seen behind bytes that cannot leave.
    pub async fn run(mut self, idle: Duration, drain: Duration) -> End {
        let edge = self.edge;
        let mut wan_error = std::pin::pin!(self.carrier.failed());
        let mut edge_error = std::pin::pin!(edge.ready(Interest::ERROR));
        let (mut wan_failed, mut edge_failed) = (false, false);
        let mut deadline = self.last_byte + idle;
        loop {
            tokio::select! {
                biased;
                end = poll_fn(|cx| self.poll(cx)) => return end,
                () = &mut wan_error, if !wan_failed => {
                    wan_failed = true;
                    deadline = deadline.min(Instant::now() + drain);
                }
                _ = &mut edge_error, if !edge_failed => {
                    edge_failed = true;
                    // Nothing more to read there, so nothing will tell; with bytes to read the relay meets the error itself.
                    if self.outward != HalfState::Open {
                        return End::EdgeReset;
                    }
                    deadline = deadline.min(Instant::now() + drain);
                }
                () = sleep_until(deadline) => {
                    if wan_failed {
                        return End::CarrierReset;
                    }
                    if edge_failed {
                        return End::EdgeReset;
                    }
                    deadline = self.last_byte + idle;
                    if deadline <= Instant::now() {
                        return End::Idle;
                    }
                }
            }
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        let mut more = false;
        // What has come is handed on before a reset is met by writing.
        for step in [Self::poll_inward, Self::poll_outward] {
            match step(self, cx) {
                Poll::Ready(Err(end)) => return Poll::Ready(end),
                Poll::Ready(Ok(closed)) => more |= !closed,
                Poll::Pending => {}
            }
        }
        if self.outward == HalfState::Closed && self.inward == HalfState::Closed {
            return Poll::Ready(End::Closed);
        }
        if self.inward == HalfState::Closed && self.carrier.poll_gone(cx).is_ready() {
            return Poll::Ready(End::CarrierReset);
        }
        // What the carrier has taken and not sent yet.
        if let Poll::Ready(Err(e)) = self.carrier.poll_flush(cx) {
            return Poll::Ready(carrier_end(e));
        }
        if more {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Edge to carrier. Ready with whether the way is closed; `false` = ran out of rounds.
    fn poll_outward(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, End>> {
        for _ in 0..ROUNDS {
            while !self.to_carrier.rest().is_empty() {
                let sent = ready!(self.carrier.poll_send(cx, self.to_carrier.rest())).map_err(carrier_end)?;
                self.to_carrier.advance(sent);
            }
            match self.outward {
                HalfState::Closed => return Poll::Ready(Ok(true)),
                HalfState::Ending => {
                    let closed = match self.inward {
                        HalfState::Closed => self.carrier.poll_close_last(cx),
                        _ => self.carrier.poll_close(cx),
                    };
                    ready!(closed).map_err(carrier_end)?;
                    self.outward = HalfState::Closed;
                }
                HalfState::Open => ready!(self.poll_edge_read(cx))?,
            }
        }
        Poll::Ready(Ok(false))
    }

    fn poll_edge_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        // No reading ahead of the link.
        ready!(self.carrier.poll_flush(cx)).map_err(carrier_end)?;
        let room = match &mut self.shape {
            Some(shape) => ready!(shape.outward.poll_room(cx)),
            None => usize::MAX,
        };
        ready!(self.edge.poll_read_ready(cx)).map_err(|_| End::EdgeReset)?;
        with_plain(|plain| {
            let room = room.min(READ_BYTES);
            let n = match self.edge.try_read(&mut plain[..room]) {
                Ok(0) => {
                    self.outward = HalfState::Ending;
                    return Poll::Ready(Ok(()));
                }
                Ok(n) => n,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Poll::Ready(Ok(())),
                Err(_) => return Poll::Ready(Err(End::EdgeReset)),
            };
            self.last_byte = Instant::now();
            self.flow.count(self.role == Role::Source, n);
            if let Some(shape) = &mut self.shape {
                shape.outward.went(n);
                if shape.outward.rate() > 0 {
                    // It has its rate, whatever the link carries.
                    self.pace = None;
                }
            }
            if let Some(pace) = &mut self.pace {
                pace.sends(self.last_byte, n);
            }
            let mut rest = &plain[..n];
            while !rest.is_empty() {
                match self.carrier.poll_send(cx, rest) {
                    Poll::Ready(Ok(sent)) => rest = &rest[sent..],
                    Poll::Ready(Err(e)) => return Poll::Ready(Err(carrier_end(e))),
                    Poll::Pending => {
                        self.to_carrier = Buffered::new(rest.to_vec());
                        return Poll::Pending;
                    }
                }
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Carrier to edge.
    fn poll_inward(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, End>> {
        for _ in 0..ROUNDS {
            while !self.to_edge.rest().is_empty() {
                let sent = ready!(poll_edge_write(self.edge, cx, self.to_edge.rest()))?;
                self.to_edge.advance(sent);
            }
            match self.inward {
                HalfState::Closed => return Poll::Ready(Ok(true)),
                HalfState::Ending => {
                    sockets::finish_sending(self.edge).map_err(|_| End::EdgeReset)?;
                    self.inward = HalfState::Closed;
                }
                HalfState::Open => ready!(self.poll_carrier_read(cx))?,
            }
        }
        Poll::Ready(Ok(false))
    }

    fn inward_turns(&mut self) -> Option<&mut Turns> {
        self.shape.as_mut()?.inward.as_mut()
    }

    /// A carrier that expects slow reads hears of a larger limit. Less room than was promised would lose what comes.
    fn follow_rate(&mut self) {
        let Some(rate) = self.inward_turns().map(|turns| turns.rate()) else { return };
        if self.expected_rate > 0 && (rate == 0 || rate > self.expected_rate) {
            self.carrier.expect_reads_at(rate);
            self.expected_rate = rate;
        }
    }

    fn poll_carrier_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        self.follow_rate();
        let room = match self.inward_turns() {
            Some(turns) => ready!(turns.poll_room(cx)),
            None => usize::MAX,
        };
        with_plain(|plain| {
            let n = ready!(self.carrier.poll_receive(cx, room.min(READ_BYTES), plain)).map_err(carrier_end)?;
            if n == 0 {
                self.inward = HalfState::Ending;
                return Poll::Ready(Ok(()));
            }
            self.last_byte = Instant::now();
            self.flow.count(self.role == Role::Exit, n);
            if let Some(turns) = self.inward_turns() {
                turns.went(n);
            }
            let mut rest = &plain[..n];
            while !rest.is_empty() {
                match poll_edge_write(self.edge, cx, rest) {
                    Poll::Ready(Ok(sent)) => rest = &rest[sent..],
                    Poll::Ready(Err(end)) => return Poll::Ready(Err(end)),
                    Poll::Pending => {
                        self.to_edge = Buffered::new(rest.to_vec());
                        return Poll::Pending;
                    }
                }
            }
            Poll::Ready(Ok(()))
        })
    }
}

fn carrier_end(_: io::Error) -> End {
    End::CarrierReset
}

fn poll_edge_write(edge: &TcpStream, cx: &mut Context<'_>, data: &[u8]) -> Poll<Result<usize, End>> {
    loop {
        ready!(edge.poll_write_ready(cx)).map_err(|_| End::EdgeReset)?;
        match edge.try_write(data) {
            Ok(n) => return Poll::Ready(Ok(n)),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return Poll::Ready(Err(End::EdgeReset)),
        }
    }
}

/// Lets both sockets go as the stream ended, which reset on drop unless told otherwise here. The carrier comes back where
/// another stream may follow.
pub(super) async fn conclude<S: Carrier>(
    end: End,
    mut carrier: S,
    edge: Arc<TcpStream>,
    idle: Duration,
    drain: Duration,
) -> Option<S> {
    match end {
        End::Closed => {
            // A failure here means the connection is gone already.
            let _ = sockets::set_reset_on_drop(&edge, false);
            drop(edge);
            carrier.let_go();
            // The other end may have much that its reader still has to take.
            let _ = timeout(idle, poll_fn(|cx| carrier.poll_done(cx))).await;
            return carrier.next_stream();
        }
        End::CarrierReset if carrier.is_ended() && carrier.is_over() => {
            // A reset here would overtake what came in order before the cut.
            let arrived = async {
                while sockets::unacknowledged_bytes(&edge).is_ok_and(|bytes| bytes > 0) {
                    sleep(DELIVERY_LOOK).await;
                }
            };
            return tokio::join!(cut(carrier, drain), timeout(drain, arrived)).0;
        }
        End::EdgeReset => {}
        End::CarrierReset if carrier.is_over() => {}
        End::CarrierReset | End::Idle => return None,
    }
    drop(edge);
    cut(carrier, drain).await
}

/// Ends the stream as cut. The carrier comes back where another one may follow.
pub(super) async fn cut<S: Carrier>(mut carrier: S, drain: Duration) -> Option<S> {
    let patience = CUT_PATIENCE + CUT_ROUND_TRIPS * carrier.round_trip()().unwrap_or_default();
    // Bytes sent before the reset arrive before its news: a cut, an end without close_notify, or a reset of the carrier where
    // the own direction has ended in order already.
    let told = async {
        poll_fn(|cx| carrier.poll_cut(cx)).await?;
        while !carrier.is_delivered() {
            tokio::select! {
                biased;
                () = poll_fn(|cx| carrier.poll_discard(cx)), if !carrier.is_over() => if !carrier.is_over() {
                    break;
                },
                () = sleep(DELIVERY_LOOK) => {}
            }
        }
        Ok::<_, io::Error>(())
    };
    if let Ok(Ok(())) = timeout(drain, told).await {
        // It may be busy with what its reader does not take, and hears of the reset only.
        let _ = timeout(patience, poll_fn(|cx| carrier.poll_done(cx))).await;
    }
    carrier.next_stream()
}
