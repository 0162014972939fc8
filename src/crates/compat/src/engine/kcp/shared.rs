//! The kcp state machine ([`Endpoint`]) behind its lock. The task that drives the UDP sockets shares it with the tasks
//! of all streams.

use super::{bridges::Bridge, processes::Others};
use crate::{
    kcp::{
        connection::Connection,
        endpoint::{Endpoint, Event, Handle},
    },
    traversal::Relay,
};
use arctic_core::model::{Mono, PeerId, Way, lock};
use arctic_transport::{multiplexer::StreamEvent, packet::frame::StreamId};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Mutex, MutexGuard},
    task::Waker,
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

pub(super) struct Shared {
    state: Mutex<State>,
    /// Wakes the task that drives the kcp sockets when there may be datagrams to send.
    pub wake: Notify,
    /// Signals that a kcp session was established, lost or began to search for a path, or that another agent process
    /// connected or disconnected during a reload.
    pub changed: Notify,
    pub start: Instant,
}

pub(super) struct State {
    pub endpoint: Endpoint,
    /// Forwards the datagrams of other members, which arrive on the same sockets.
    pub relay: Relay,
    pub wakers: BTreeMap<(Handle, StreamId), Wakers>,
    /// When the task that drives the kcp sockets will next wake up without being notified.
    pub next_wakeup: Option<Mono>,
    pub opened: Vec<(Handle, StreamId)>,
    pub bridges: BTreeMap<PeerId, Bridge>,
    /// The target peers of this host's `kcp` services, whose new flows cannot take `tcp` instead.
    pub kcp_targets: BTreeSet<PeerId>,
    pub others: Others,
    /// The datagrams that have arrived on the IP tunnel's port, which the data plane reads.
    pub arrived: VecDeque<(Way, Vec<u8>)>,
}

/// The tasks that are waiting to read a stream, to write to it, or for its failure.
#[derive(Default)]
pub(super) struct Wakers {
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    pub failure: Option<Waker>,
}

impl Shared {
    pub fn new(endpoint: Endpoint, relay: Relay) -> Self {
        let state = State {
            endpoint,
            relay,
            wakers: BTreeMap::new(),
            next_wakeup: None,
            opened: vec![],
            bridges: BTreeMap::new(),
            kcp_targets: BTreeSet::new(),
            others: Others::default(),
            arrived: VecDeque::new(),
        };
        Self { state: Mutex::new(state), wake: Notify::new(), changed: Notify::new(), start: Instant::now() }
    }

    pub fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Runs `work` on the locked kcp state, then wakes the affected stream tasks and the task that drives the sockets.
    pub fn run<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let result = self.run_as_driver(work);
        self.wake.notify_one();
        result
    }

    /// Runs `work` on the locked kcp state like [`Self::run`], but wakes the task that drives the sockets only if the
    /// given session now has work that is due before that task's next wakeup.
    pub fn run_for<T>(&self, handle: Handle, work: impl FnOnce(&mut State) -> T) -> T {
        let (result, is_due) = self.run_as_driver(|state| {
            let result = work(state);
            let due = state.endpoint.session(handle).and_then(|session| session.poll_timeout());
            (result, due.is_some_and(|due| state.next_wakeup.is_none_or(|next| due < next)))
        });
        if is_due {
            self.wake.notify_one();
        }
        result
    }

    /// Waits until `check` returns a value. `check` is called again whenever a kcp session or another agent process
    /// appears or disappears.
    pub async fn until<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Register before checking, so that no change in between is missed.
            changed.as_mut().enable();
            if let Some(found) = check(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    pub fn run_as_driver<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state);
        let (wakers, changed) = state.settle();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if changed {
            self.changed.notify_waiters();
        }
        result
    }
}

impl State {
    /// Returns the addresses of this process's bridges. They close with its control plane, so sessions that use them
    /// cannot survive a reload.
    pub fn bridge_addresses(&self) -> BTreeSet<SocketAddr> {
        self.bridges.values().map(|bridge| bridge.address).collect()
    }

    /// Returns how long UDP to a peer has been blocked, if its session has moved to a bridge for that reason.
    pub fn blocked(&self, now: Mono, connection: &Connection) -> Option<Duration> {
        connection.blocked(now).filter(|_| !self.bridges.get(&connection.peer).is_some_and(|bridge| bridge.is_relayed))
    }

    fn settle(&mut self) -> (SmallVec<[Waker; 4]>, bool) {
        let (mut woken, mut changed) = (SmallVec::new(), false);
        while let Some(event) = self.endpoint.poll_event() {
            match event {
                Event::Established(_) | Event::Lost(_) | Event::Searching(_) => changed = true,
                Event::Stream(handle, StreamEvent::Opened(stream)) => self.opened.push((handle, stream)),
                Event::Stream(handle, StreamEvent::Readable(stream)) => {
                    if let Some(wakers) = self.wakers.get_mut(&(handle, stream)) {
                        woken.extend([wakers.reader.take(), wakers.failure.take()].into_iter().flatten());
                    }
                }
                Event::Stream(handle, StreamEvent::Writable(stream)) => {
                    woken.extend(self.wakers.get_mut(&(handle, stream)).and_then(|wakers| wakers.writer.take()));
                }
                // The streams of released peers never get a subflow.
                Event::Stream(_, StreamEvent::Subflow(_)) => {}
            }
        }
        (woken, changed)
    }
}
