//! The kcp driver: the task that moves datagrams between the UDP sockets and the kcp state machine, and runs that state
//! machine's timers.

use super::{relayed::Relayed, shared::Shared, socket::Socket, stream::Stream, uplinks::Preferences};
use crate::{
    engine::{
        context::{BATCH_MAX, Context, Refused},
        lifecycle::{Lifecycle, Phase},
    },
    kcp::{
        connection::NetworkPath,
        endpoint::{Reject, switch_tag},
    },
    traversal::wire::Kind,
};
use arctic_core::model::Mono;
use arctic_transport::{
    Way,
    coalescing::{Coalescing, UNTIL_TICK, affordable_ticks},
};
use std::{net::SocketAddr, pin::pin, sync::Arc};
use tokio::{task::yield_now, time::sleep_until};

/// The most kcp datagrams that are sent before the UDP socket is read again.
const SENT_IN_A_ROW: usize = 4 * BATCH_MAX;
/// The most batches of kcp datagrams that are read from the UDP socket before sending resumes.
const RECEIVED_IN_A_ROW: usize = 4;
/// The most relayed datagrams in one batch. The rest of it is left to this host's own sessions.
const RELAYED_PER_BATCH: usize = BATCH_MAX / 2;

pub(super) struct Driver {
    pub shared: Arc<Shared>,
    pub socket: Socket,
    pub relayed: Relayed<(NetworkPath, Vec<u8>)>,
    pub context: Arc<Context>,
    pub preferences: Preferences,
}

struct Iteration {
    /// The number of kcp datagrams received in one iteration of the send and receive loop.
    received: u32,
    /// Whether more datagrams can be received or sent immediately.
    has_more: bool,
    /// When the next timer of the kcp state machine expires.
    due: Option<Mono>,
}

impl Driver {
    /// Sends and receives kcp datagrams until a reload or shutdown begins. The sessions then drain on a port that the
    /// new process can also bind.
    pub async fn run(mut self, lifecycle: Lifecycle) {
        self.move_until(&lifecycle, Phase::Retired).await;
        self.socket.has_tunnel_port = false;
        if let Err(e) = self.socket.own.share_port() {
            tracing::warn!(
                "cannot share the kcp port, so the new agent process cannot use it until this process exits: {e}"
            );
        }
        self.shared.run_as_driver(|state| state.endpoint.retire(&state.bridge_addresses()));
        lifecycle.spawn_session(self.drain(lifecycle.clone()));
    }

    /// Keeps the kcp sessions running during a reload or shutdown until the engine has finished draining them, and then
    /// closes them.
    async fn drain(mut self, lifecycle: Lifecycle) {
        self.move_until(&lifecycle, Phase::Closed).await;
        self.shared.run_as_driver(|state| state.endpoint.close());
        while self.socket.fill(&self.shared) {
            self.socket.flush().await;
        }
    }

    async fn move_until(&mut self, lifecycle: &Lifecycle, end: Phase) {
        let (mut coalescing, mut over) = (Coalescing::default(), pin!(lifecycle.reached(end)));
        while !lifecycle.has_reached(end) {
            let Iteration { received, has_more, due } = self.iterate().await;
            let Self { shared, socket, .. } = self;
            let now = shared.now();
            // This protocol does not know about calls, so it assumes that there is one.
            let affordable =
                || shared.lock().endpoint.shortest_round_trip().map_or(0, |rtt| affordable_ticks(rtt, true));
            let delay = coalescing.fetched(now, received, affordable);
            let next_poll = (!socket.watch(delay.is_none())).then(|| now + delay.unwrap_or(UNTIL_TICK));
            if has_more {
                // Let the tasks of the streams run. A timer would wait for the next tick instead.
                yield_now().await;
                continue;
            }
            let timer = async {
                match due.into_iter().chain(next_poll).min() {
                    Some(at) => sleep_until(shared.start + at.since_start()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = &mut over => return,
                _ = socket.own.readable() => {}
                () = shared.wake.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Runs one iteration of the kcp driver's loop: receives datagrams, handles timers and sends datagrams.
    async fn iterate(&mut self) -> Iteration {
        let (mut received, mut batches) = (0, 0);
        while batches < RECEIVED_IN_A_ROW
            && let Some(datagrams) = self.receive()
        {
            (received, batches) = (received + datagrams, batches + 1);
        }
        let Self { shared, socket, relayed, .. } = self;
        let now = shared.now();
        shared.run_as_driver(|state| state.endpoint.handle_timeout(now));
        let mut sent = 0;
        while sent < SENT_IN_A_ROW {
            relayed.take_turn(RELAYED_PER_BATCH, &mut shared.lock().others.leaving);
            if !socket.fill(shared) {
                break;
            }
            sent += socket.parts.len();
            socket.flush().await;
        }
        self.accept_streams();
        self.preferences.review(&self.shared, &self.context);
        let mut state = self.shared.lock();
        state.next_wakeup = state.endpoint.poll_timeout();
        Iteration { received, has_more: batches == RECEIVED_IN_A_ROW || sent >= SENT_IN_A_ROW, due: state.next_wakeup }
    }

    /// Receives one batch of kcp datagrams and returns their number, or `None` if no datagram is waiting.
    fn receive(&mut self) -> Option<u32> {
        let Self { shared, socket, relayed, context, .. } = self;
        let mut queued: Vec<_> = {
            let arrived = &mut shared.lock().arrived;
            arrived.drain(..arrived.len().min(SENT_IN_A_ROW)).collect()
        };
        if !socket.receive() && queued.is_empty() {
            return None;
        }
        let own = socket.buffers.datagrams().map(|(way, datagram)| (way, false, datagram));
        let all = own.chain(queued.iter_mut().map(|(way, datagram)| (*way, true, &mut datagram[..])));
        let now = shared.now();
        let (mut datagrams, mut rejected) = (0, vec![]);
        shared.run_as_driver(|state| {
            for (Way { remote, local }, is_tunnel_port, datagram) in all {
                let port = if is_tunnel_port { context.ports.iptun } else { context.ports.kcp };
                datagrams += 1;
                let local = local.map(|ip| SocketAddr::new(ip, port));
                if is_tunnel_port {
                    switch_tag(datagram);
                }
                if Kind::of(datagram).is_some() {
                    if let Some(onward) = state.relay.handle_datagram(now, NetworkPath { remote, local }, datagram)
                        && let Some(sender) = state.relay.sender(remote, datagram)
                    {
                        relayed.push(sender, onward);
                    }
                } else if let Err(reject) = state.endpoint.handle_datagram(now, remote, local, datagram) {
                    if matches!(reject, Reject::Index | Reject::Elsewhere) {
                        state.others.keep(NetworkPath { remote, local }, datagram);
                    }
                    rejected.push((remote, reject));
                }
            }
            state.others.forward();
        });
        for (from, reject) in rejected {
            match reject {
                Reject::Handshake => context.data_plane.refuse(Refused::Handshake, format_args!("{from}: {reject}")),
                Reject::Busy => context.data_plane.refuse(Refused::Busy, format_args!("{from}: {reject}")),
                Reject::Violation(_) => context.data_plane.refuse(Refused::Protocol, format_args!("{from}: {reject}")),
                _ => tracing::trace!("dropped a kcp datagram from {from}: {reject}"),
            }
        }
        Some(datagrams)
    }

    fn accept_streams(&self) {
        let opened: Vec<_> = {
            let mut state = self.shared.lock();
            let opened = std::mem::take(&mut state.opened);
            opened.into_iter().map(|(handle, stream)| (handle, stream, state.endpoint.peer(handle))).collect()
        };
        for (handle, id, peer) in opened {
            let stream = Stream::new(self.shared.clone(), handle, id);
            // If there is no peer, the session has already ended and the stream is simply dropped.
            if let Some(peer) = peer {
                self.context.data_plane.accept(stream, peer);
            }
        }
    }
}
