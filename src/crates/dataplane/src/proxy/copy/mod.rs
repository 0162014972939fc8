//! Carries an open flow between a carrier and an edge socket, and releases both when everything is delivered.
//!
//! `copy` is the copy loop, `sizing` decides how large its buffers are, and `linger` delivers the rest to the edge after the
//! carrier is gone. None of them reads the clock, so `model` can test them against a model of TCP. This file drives them.

mod copy_loop;
mod edge;
mod linger;
#[cfg(test)]
mod model;
mod sizing;

pub(crate) use copy_loop::End;

use crate::{
    Core, carrier::Carrier, counters::Refusal, flows::OpenFlow, limits::WINDOW_MIN_BYTES, shaper::Turns, stop::Delivery,
};
use arctic_core::model::PeerId;
use arctic_linux::sockets;
use arctic_transport::{Role, budget::Pool};
use copy_loop::CopyLoop;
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
    time::{Instant, Sleep, sleep, sleep_until, timeout},
};

/// How often [`cut`] checks whether everything has arrived.
const DELIVERY_LOOK: Duration = Duration::from_millis(10);
/// The other end answers a cut within so long and so many round trips, or the carrier is reset.
const CUT_PATIENCE: Duration = Duration::from_millis(500);
const CUT_ROUND_TRIPS: u32 = 4;

/// A flow in the lanes of its service.
pub(crate) struct Shape {
    /// For what is read of the edge.
    pub outward: Turns,
    /// For what is read of the carrier.
    pub inward: Option<Turns>,
}

/// A flow whose stream the exit has opened.
pub(crate) struct Start {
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
pub(crate) fn accept(core: &Core, client: &TcpStream, source: SocketAddr, dest: SocketAddr) -> Option<Delivery> {
    if !has_memory(core, source, dest) {
        return None;
    }
    // It fails only if the connection has failed, and the first read reports that.
    let _ = start_small(client);
    Some(core.deliveries.track(source, dest))
}

/// Whether the budget has room for another flow. If not, the refusal is counted and logged.
pub(crate) fn has_memory(core: &Core, source: SocketAddr, dest: SocketAddr) -> bool {
    if !core.budget.is_spent() {
        return true;
    }
    let mebibytes = core.budget.total_bytes() >> 20;
    core.counters.refuse(
        Refusal::Busy,
        format_args!(
            "{source} to {dest}: connections with slow readers fill the memory budget of {mebibytes} MiB; \
             find them with `arctic flows`, or give the agent more memory"
        ),
    );
    false
}

/// Gives an edge socket the smallest window before anything is read from it. The kernel's autotuning would grow the
/// window outside the budget.
pub(crate) fn start_small(edge: &TcpStream) -> io::Result<()> {
    sockets::set_receive_buffer(edge, WINDOW_MIN_BYTES)
}

/// Carries a flow to its end. The carrier comes back if another stream may follow on it.
pub(crate) async fn carry<S: Carrier>(core: &Core, carrier: S, edge: Arc<TcpStream>, start: Start) -> Option<S> {
    let (role, peer) = (start.role, start.peer);
    let (end, (mut carrier, edge, mut flow, delivery)) = copy(core, carrier, edge, start).await;
    flow.relayed(end, role);
    core.repeats.end(peer, &mut carrier);
    drop(flow);
    if end.leaves_data_for_edge() && sockets::undelivered_bytes(&edge) > 0 {
        linger(core, edge, delivery.split());
    } else {
        drop(edge);
    }
    if end == End::Closed {
        return close(carrier, delivery).await;
    }
    drop(delivery);
    if end == End::EdgeReset || carrier.is_over() { cut(carrier, core.timing.drain).await } else { None }
}

/// Drives the copy loop with the clock, the failures of its two sockets and the stop of the engine.
async fn copy<S: Carrier>(
    core: &Core,
    carrier: S,
    edge: Arc<TcpStream>,
    start: Start,
) -> (End, (S, Arc<TcpStream>, OpenFlow, Delivery)) {
    let mut carrier_failure = pin!(Some(carrier.failed()));
    let mut edge_failure = pin!(Some(edge.ready(Interest::ERROR)));
    let mut stop = pin!(Some(core.deliveries.stopping.cancelled()));
    let mut timer = pin!(sleep_until(Instant::now()));
    let pace = core.paces.begin(start.peer, &carrier);
    let mut copying = CopyLoop::new(Instant::now(), carrier, edge.clone(), start, &core.budget, pace);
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

/// Delivers the rest to the edge in a task of its own, so that the carrier is free for the next stream.
fn linger(core: &Core, edge: Arc<TcpStream>, delivery: Delivery) {
    // The socket counts against the limit on flows. It stays open even at the limit, because its data was acknowledged.
    let permit = core.room.clone().try_acquire_owned().ok();
    let mut linger = Linger::new(Instant::now(), edge, delivery, core.budget.share(Pool::Sockets));
    core.spawn(async move {
        let mut timer = pin!(sleep_until(linger.next_check()));
        poll_fn(|cx| match linger.poll(cx, Instant::now()) {
            Poll::Pending => wake_at(timer.as_mut(), Some(linger.next_check()), cx),
            delivered => delivered,
        })
        .await;
        drop(permit);
    });
}

/// Ends a stream whose two directions have ended in order. The other gateway answers only once its reader has taken
/// everything, so there is no timeout: a dead path is found by the carrier.
async fn close<S: Carrier>(mut carrier: S, delivery: Delivery) -> Option<S> {
    carrier.let_go();
    let mut backoff = Backoff::new();
    while timeout(backoff.pause(), poll_fn(|cx| carrier.poll_done(cx))).await.is_err() {
        delivery.report(Some(carrier.undelivered_bytes()).filter(|bytes| *bytes > 0));
    }
    while !carrier.may_be_followed() && !carrier.is_delivered() {
        delivery.report(Some(carrier.undelivered_bytes()));
        sleep(backoff.pause()).await;
    }
    carrier.next_stream()
}

/// Ends a stream as cut, when it holds no data that anybody waits for. The carrier comes back if another stream may follow.
pub(crate) async fn cut<S: Carrier>(mut carrier: S, drain: Duration) -> Option<S> {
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
