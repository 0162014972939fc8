//! Carries an open flow between a carrier and an edge socket, and releases both when everything is delivered.
//!
//! `copy_loop` moves the bytes, `sizing` decides how large its buffers are, and `linger` delivers the rest to the edge after
//! the carrier is gone. None of them reads the clock, so `model` can test them against a model of TCP. This file drives them.

mod copy_loop;
mod edge;
mod linger;
#[cfg(test)]
mod model;
mod sizing;

pub(super) use copy_loop::{Shape, Start};

use super::{
    carrier::ProxyCarrier,
    deliveries::{Deliveries, Delivery},
};
use crate::{
    buffers::WINDOW_MIN_BYTES,
    lifecycle::{Lifecycle, Phase},
    stats::{Counters, OpenFlow, Refusal},
    tcp::{Target, TlsStream, Tuning},
    timing::Timing,
};
use arctic_linux::{open_files_max, sockets};
use arctic_transport::budget::{Budget, Pool};
use copy_loop::{CopyLoop, End};
use linger::{Backoff, Linger};
use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep, sleep_until, timeout},
};

pub(super) const MAX_FLOWS: usize = 65_536;
/// How often [`Copier::cut`] checks whether everything has arrived.
const DELIVERY_LOOK: Duration = Duration::from_millis(10);
/// The other end has this many RTTs to answer a cut, in addition to [`Timing::cut_reply`].
const CUT_ROUND_TRIPS: u32 = 4;

/// The most flows that can be open at once. Each takes two file descriptors. A quarter of the descriptors, and at most
/// 1,024, is left for everything else.
pub(super) fn flows_max() -> usize {
    let open_files = open_files_max();
    let left = open_files - (open_files / 4).min(1024);
    usize::try_from(left / 2).unwrap_or(MAX_FLOWS).min(MAX_FLOWS)
}

/// Carries the flows of both the source and the exit, within the limits that they share.
pub(crate) struct Copier {
    pub budget: Arc<Budget>,
    pub deliveries: Arc<Deliveries>,
    /// One permit for each flow.
    pub permits: Arc<Semaphore>,
    counters: Arc<Counters>,
    tuning: Arc<Tuning>,
    timing: Timing,
    lifecycle: Lifecycle,
}

impl Copier {
    pub fn new(
        budget: Arc<Budget>,
        counters: Arc<Counters>,
        tuning: Arc<Tuning>,
        timing: Timing,
        lifecycle: Lifecycle,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(flows_max()));
        Self { budget, deliveries: Arc::default(), permits, counters, tuning, timing, lifecycle }
    }

    /// Returns `None` if the limit on flows is reached.
    pub(super) fn take_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_owned().ok()
    }

    /// Cuts a stream that has carried nothing, in a task of its own, and returns its connection to the pool.
    pub(super) fn release(self: &Arc<Self>, carrier: TlsStream, target: Arc<Target>) {
        let copier = self.clone();
        self.lifecycle.spawn_flow(async move {
            if let Some(carrier) = copier.cut(carrier).await {
                target.give_back(carrier);
            }
        });
    }

    /// Whether the budget has room for another flow. If not, the refusal is counted and logged.
    pub(super) fn has_memory(&self, source: SocketAddr, dest: SocketAddr) -> bool {
        if !self.budget.is_spent() {
            return true;
        }
        let mebibytes = self.budget.total_bytes() >> 20;
        self.counters.refuse(
            Refusal::Busy,
            format_args!(
                "{source} to {dest}: connections with slow readers have used up the memory budget of \
                     {mebibytes} MiB; find them with `arctic flows`, or give the agent more memory"
            ),
        );
        false
    }

    /// Carries a flow to its end. The carrier comes back if another stream may follow on it.
    pub(super) async fn carry<S: ProxyCarrier>(&self, carrier: S, edge: Arc<TcpStream>, start: Start) -> Option<S> {
        let (role, peer) = (start.role, start.peer);
        let (end, (mut carrier, edge, mut flow, delivery)) = self.copy(carrier, edge, start).await;
        flow.ends(end.reason(role));
        if let Some(stream) = carrier.as_tcp_mut() {
            self.tuning.record_losses(peer, stream);
        }
        drop(flow);
        if end.leaves_data_for_edge() && sockets::undelivered_bytes(&edge) > 0 {
            self.linger(edge, delivery.split());
        } else {
            drop(edge);
        }
        if end == End::Closed {
            return close(carrier, delivery).await;
        }
        drop(delivery);
        if end == End::EdgeReset || carrier.is_over() { self.cut(carrier).await } else { None }
    }

    /// Drives the copy loop with the clock, the failures of its two sockets and the stop of the engine.
    async fn copy<S: ProxyCarrier>(
        &self,
        carrier: S,
        edge: Arc<TcpStream>,
        start: Start,
    ) -> (End, (S, Arc<TcpStream>, OpenFlow, Delivery)) {
        let mut carrier_failure = pin!(Some(carrier.failed()));
        let mut edge_failure = pin!(Some(edge.ready(Interest::ERROR)));
        let mut stop = pin!(Some(self.lifecycle.reached(Phase::is_stopping)));
        let mut timer = pin!(sleep_until(Instant::now()));
        let pace = carrier.as_tcp().map(|stream| self.tuning.pace(start.peer, stream));
        let mut copying = CopyLoop::new(Instant::now(), carrier, edge.clone(), start, &self.budget, pace);
        let end = poll_fn(|cx| {
            // This comes first so that no write takes the error. Only a read can tell whether a FIN came before it.
            if happened(edge_failure.as_mut(), cx) {
                copying.on_edge_failure();
            }
            loop {
                let now = Instant::now();
                if let Poll::Ready(end) = copying.poll(cx, now) {
                    return Poll::Ready(end);
                }
                if happened(carrier_failure.as_mut(), cx) {
                    copying.on_carrier_failure();
                } else if happened(stop.as_mut(), cx) {
                    copying.on_stop(now);
                } else {
                    return wake_at(timer.as_mut(), copying.next_check(), cx);
                }
            }
        })
        .await;
        (end, copying.into_parts())
    }

    /// Delivers the rest to the edge in a task of its own, so that the carrier is free for the next stream.
    fn linger(&self, edge: Arc<TcpStream>, delivery: Delivery) {
        // The socket counts against the limit on flows. It stays open even at the limit, because its data was acknowledged.
        let permit = self.take_permit();
        let mut linger = Linger::new(Instant::now(), edge, delivery, self.budget.share(Pool::Sockets));
        self.lifecycle.spawn_flow(async move {
            let mut timer = pin!(sleep_until(linger.next_check()));
            poll_fn(|cx| match linger.poll(cx, Instant::now()) {
                Poll::Pending => wake_at(timer.as_mut(), Some(linger.next_check()), cx),
                delivered => delivered,
            })
            .await;
            drop(permit);
        });
    }

    /// Ends a stream as cut, when it holds no data that anybody waits for. The carrier comes back if another stream may follow.
    async fn cut<S: ProxyCarrier>(&self, mut carrier: S) -> Option<S> {
        let reply_timeout = self.timing.cut_reply + CUT_ROUND_TRIPS * carrier.round_trip()().unwrap_or_default();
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
        if let Ok(Ok(())) = timeout(self.timing.drain, told).await {
            // It may be busy with what its reader does not take, and hears of the reset only.
            let _ = timeout(reply_timeout, poll_fn(|cx| carrier.poll_done(cx))).await;
        }
        carrier.reuse()
    }
}

/// Gives an edge socket the smallest window before anything is read from it. The kernel's autotuning would grow the
/// window outside the budget.
pub(super) fn start_small(edge: &TcpStream) -> io::Result<()> {
    sockets::set_receive_buffer(edge, WINDOW_MIN_BYTES)
}

/// Ends a stream whose two directions have ended in order. The other gateway answers only once its reader has taken
/// everything, so there is no timeout: a dead path is found by the carrier.
async fn close<S: ProxyCarrier>(mut carrier: S, delivery: Delivery) -> Option<S> {
    carrier.let_go();
    let mut backoff = Backoff::new();
    while timeout(backoff.pause(), poll_fn(|cx| carrier.poll_done(cx))).await.is_err() {
        delivery.report(Some(carrier.undelivered_bytes()).filter(|bytes| *bytes > 0));
    }
    while !carrier.as_tcp().is_some_and(TlsStream::may_be_followed) && !carrier.is_delivered() {
        delivery.report(Some(carrier.undelivered_bytes()));
        sleep(backoff.pause()).await;
    }
    carrier.reuse()
}

/// Polls an event that happens once. Returns true only that one time.
fn happened(mut event: Pin<&mut Option<impl Future>>, cx: &mut Context<'_>) -> bool {
    let is_ready = event.as_mut().as_pin_mut().is_some_and(|event| event.poll(cx).is_ready());
    if is_ready {
        event.set(None);
    }
    is_ready
}

/// Has the task woken at the given time, if there is one. Always pending.
fn wake_at<T>(mut timer: Pin<&mut Sleep>, at: Option<Instant>, cx: &mut Context<'_>) -> Poll<T> {
    if let Some(at) = at {
        if timer.deadline() != at {
            timer.as_mut().reset(at);
        }
        if timer.poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
    Poll::Pending
}
