//! Forwards an open flow between a carrier (the stream to the other peer) and an edge socket (the connection to the
//! client or server), and releases both when all data is delivered.
//!
//! `copy_loop` moves the bytes, `sizing` chooses the buffer sizes, and `linger` delivers the remaining data to the edge
//! socket after the carrier is released. None of them reads the clock, so `model` can test them against a model of TCP.
//! This file drives them.

mod copy_loop;
mod edge;
mod linger;
#[cfg(test)]
mod model;
mod sizing;

pub(super) use copy_loop::{Shape, Start};

use super::{
    admission::{Client, FlowAdmission},
    carrier::ProxyCarrier,
    deliveries::{Deliveries, Delivery},
};
use crate::{
    buffers::WINDOW_MIN_BYTES,
    lifecycle::{Lifecycle, Phase},
    stats::{Counters, OpenFlow, Refusal},
    tcp::{Target, TlsStream},
    timing::Timing,
};
use arctic_core::model::Findings;
use arctic_linux::{open_files_max, sockets};
use arctic_transport::budget::{Budget, Pool, Share};
use copy_loop::{CopyLoop, End};
use linger::{Backoff, Linger};
use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::Interest,
    net::TcpStream,
    time::{Instant, Sleep, sleep, sleep_until, timeout},
};

pub(super) const MAX_FLOWS: usize = 65_536;
/// The memory of an idle flow, in the agent and in the kernel.
const FLOW_BYTES: usize = 16 << 10;
/// How often an aborted stream checks whether the data sent before the abort has reached the other peer (see [`Copier::cut`]).
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of RTTs, in addition to [`Timing::cut_reply`], within which the other peer must confirm that a stream was aborted.
const CUT_ROUND_TRIPS: u32 = 4;

/// Returns the maximum number of open flows. Each flow uses two file descriptors. A quarter of the descriptors, but at
/// most 1,024, is reserved for everything else.
fn flows_max() -> usize {
    let open_files = open_files_max();
    let left = open_files - (open_files / 4).min(1024);
    usize::try_from(left / 2).unwrap_or(MAX_FLOWS).min(MAX_FLOWS)
}

/// Forwards this agent's flows, both as a source peer and as a target peer, within shared limits on the number of flows
/// and their memory.
pub(crate) struct Copier {
    pub budget: Arc<Budget>,
    pub deliveries: Arc<Deliveries>,
    pub admission: FlowAdmission,
    counters: Arc<Counters>,
    timing: Timing,
    lifecycle: Lifecycle,
}

impl Copier {
    pub(crate) fn new(
        budget: Arc<Budget>,
        counters: Arc<Counters>,
        findings: Findings,
        timing: Timing,
        lifecycle: Lifecycle,
    ) -> Self {
        Self {
            admission: FlowAdmission::new(flows_max(), budget.clone(), findings),
            budget,
            deliveries: Arc::default(),
            counters,
            timing,
            lifecycle,
        }
    }

    /// Spawns a task that aborts a stream that no client will use, and then returns its TLS connection to the pool if
    /// the connection is still usable.
    pub(super) fn release(self: &Arc<Self>, carrier: TlsStream, target: Arc<Target>) {
        let copier = self.clone();
        self.lifecycle.spawn_flow(async move {
            if let Some(carrier) = copier.cut(carrier).await {
                target.give_back(carrier);
            }
        });
    }

    /// Reserves the memory of a new flow while its stream opens. `queued` is the size of its receive buffer, which the kernel
    /// doubles.
    pub(super) fn reserve_memory(&self, queued: usize) -> Share {
        self.budget.charge(FLOW_BYTES + 2 * queued)
    }

    fn report_shortage(&self) {
        let mebibytes = self.budget.total_bytes() >> 20;
        self.counters.refuse(
            Refusal::Busy,
            format_args!(
                "an open connection was reset, because the others have used up the memory budget of {mebibytes} MiB; look for slow \
                 readers with `arctic flows`, or give the agent more memory"
            ),
        );
    }

    /// Forwards a flow until it ends. Returns the connection to the other peer if that connection can carry another stream.
    pub(super) async fn carry<S: ProxyCarrier>(
        &self,
        carrier: S,
        edge: Arc<TcpStream>,
        start: Start,
        client: Client,
    ) -> Option<S> {
        let (role, _memory) = (start.role, self.budget.charge(FLOW_BYTES));
        let (end, (carrier, edge, mut flow, delivery)) = self.copy(carrier, edge, start, client).await;
        flow.ends(end.reason(role));
        drop(flow);
        if end == End::OutOfMemory {
            self.report_shortage();
        }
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

    /// Runs the loop that copies a flow's bytes in both directions, and tells the loop about the time, socket failures
    /// and the engine's shutdown.
    async fn copy<S: ProxyCarrier>(
        &self,
        carrier: S,
        edge: Arc<TcpStream>,
        start: Start,
        client: Client,
    ) -> (End, (S, Arc<TcpStream>, OpenFlow, Delivery)) {
        let mut carrier_failure = pin!(Some(carrier.failed()));
        let mut edge_failure = pin!(Some(edge.ready(Interest::ERROR)));
        let mut stop = pin!(Some(self.lifecycle.reached(Phase::is_stopping)));
        let mut timer = pin!(sleep_until(Instant::now()));
        let mut copying = CopyLoop::new(Instant::now(), carrier, edge.clone(), start, &self.budget);
        copying.set_modest(self.admission.is_modest(client));
        let end = poll_fn(|cx| {
            // Check this first so that no write consumes the error. Only a read can tell whether a FIN preceded the error.
            if happened(edge_failure.as_mut(), cx) {
                copying.on_edge_failure();
            }
            loop {
                let now = Instant::now();
                let polled = copying.poll(cx, now);
                copying.observe_poll(Instant::now());
                if let Poll::Ready(end) = polled {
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

    /// Spawns a task that delivers the remaining data to the local client or server, so that the connection to the
    /// other peer is free for the next stream.
    fn linger(&self, edge: Arc<TcpStream>, delivery: Delivery) {
        // The socket counts against the limit on flows. It stays open even at the limit, because its data was acknowledged.
        let permit = self.admission.permits.clone().try_acquire_owned().ok();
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

    /// Aborts a stream whose buffered data is no longer needed. Returns the connection to the other peer if it can be reused.
    async fn cut<S: ProxyCarrier>(&self, mut carrier: S) -> Option<S> {
        let reply_timeout = self.timing.cut_reply + CUT_ROUND_TRIPS * carrier.round_trip()().unwrap_or_default();
        // Data sent before the reset must arrive before the abort signal. That signal is a `CUT` marker, a FIN without
        // close_notify, or a reset of the carrier if this direction has already ended cleanly.
        let told = async {
            poll_fn(|cx| carrier.poll_cut(cx)).await?;
            while !carrier.is_delivered() {
                tokio::select! {
                    biased;
                    () = poll_fn(|cx| carrier.poll_discard(cx)), if !carrier.is_over() => if !carrier.is_over() {
                        break;
                    },
                    () = sleep(DELIVERY_POLL_INTERVAL) => {}
                }
            }
            Ok::<_, io::Error>(())
        };
        if let Ok(Ok(())) = timeout(self.timing.drain, told).await {
            // Limit the wait for the confirmation: a peer that is blocked on a slow reader notices only the reset of the carrier.
            let _ = timeout(reply_timeout, poll_fn(|cx| carrier.poll_done(cx))).await;
        }
        carrier.reuse()
    }
}

/// Periodically charges a client's unread bytes to the memory budget while its stream opens, and never returns. Otherwise clients
/// that wait through an outage with full buffers would take the memory of other services.
pub(super) async fn charge_while_opening(client: &TcpStream, mut memory: Share) -> Infallible {
    loop {
        sleep(copy_loop::CHECK_INTERVAL).await;
        memory.set_backlog(FLOW_BYTES + sockets::unread_bytes(client));
    }
}

/// Sets the receive window of a client's or server's socket to the minimum before the first read. The kernel's
/// autotuning would otherwise grow the window outside the memory budget, as it still does in an unprivileged container.
pub(super) fn start_small(edge: &TcpStream) -> io::Result<()> {
    sockets::Buffer::Receive.set_for_tcp(edge, WINDOW_MIN_BYTES)
}

/// Finishes a stream after both directions have ended cleanly, and returns the connection to the other peer if it can
/// be reused. The wait for that peer's confirmation has no timeout, because it comes only after the client or server
/// there has taken all data. The transport itself detects a dead path.
async fn close<S: ProxyCarrier>(mut carrier: S, delivery: Delivery) -> Option<S> {
    carrier.disable_reset_on_drop();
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

/// Polls a future that signals a one-time event. Returns true only on the poll in which the event happens.
fn happened(mut event: Pin<&mut Option<impl Future>>, cx: &mut Context<'_>) -> bool {
    let is_ready = event.as_mut().as_pin_mut().is_some_and(|event| event.poll(cx).is_ready());
    if is_ready {
        event.set(None);
    }
    is_ready
}

/// Schedules a wakeup at the given time, if there is one. Always returns `Pending`.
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
