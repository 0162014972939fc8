//! The [`Endpoint`] behind its lock, which the driver and the tasks of all streams share.

use super::processes::Others;
use arctic_core::model::{Mono, PeerId, lock};
use arctic_transport::kcp::{
    endpoint::{Endpoint, Event, Handle},
    frame::StreamId,
    session::StreamEvent,
};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Mutex, MutexGuard},
    task::Waker,
};
use tokio::{sync::Notify, time::Instant};

pub(super) struct Shared {
    state: Mutex<State>,
    /// There may be something to send.
    pub wake: Notify,
    /// A session was established or lost, or another process came or went.
    pub changed: Notify,
    pub start: Instant,
}

pub(super) struct State {
    pub endpoint: Endpoint,
    pub wakers: BTreeMap<(Handle, StreamId), Wakers>,
    /// When the driver looks again by itself.
    pub next_turn: Option<Mono>,
    pub opened: Vec<(Handle, StreamId)>,
    /// Addresses of peers at which the IP tunnel listens too.
    pub beside_tunnel: BTreeSet<SocketAddr>,
    /// Ports of this host that lead to peers by a relay.
    pub detours: BTreeMap<PeerId, SocketAddr>,
    pub others: Others,
}

/// Who waits for what of a stream.
#[derive(Default)]
pub(super) struct Wakers {
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    pub failure: Option<Waker>,
}

impl Shared {
    pub fn new(endpoint: Endpoint) -> Self {
        let state = State {
            endpoint,
            wakers: BTreeMap::new(),
            next_turn: None,
            opened: vec![],
            beside_tunnel: BTreeSet::new(),
            detours: BTreeMap::new(),
            others: Others::default(),
        };
        Self { state: Mutex::new(state), wake: Notify::new(), changed: Notify::new(), start: Instant::now() }
    }

    pub fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Works on the state, then wakes whom it concerns, and the driver.
    pub fn run<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let result = self.run_as_driver(work);
        self.wake.notify_one();
        result
    }

    /// The same for one session; the driver sleeps on unless something is due there before it would wake.
    pub fn run_for<T>(&self, handle: Handle, work: impl FnOnce(&mut State) -> T) -> T {
        let (result, is_due) = self.run_as_driver(|state| {
            let result = work(state);
            let due = state.endpoint.session(handle).and_then(|session| session.poll_timeout());
            (result, due.is_some_and(|due| state.next_turn.is_none_or(|next| due < next)))
        });
        if is_due {
            self.wake.notify_one();
        }
        result
    }

    /// What a look finds, once it finds something. Looks when a session or another process has come or gone.
    pub async fn until<T>(&self, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Registered before the look: no change in between is missed.
            changed.as_mut().enable();
            if let Some(found) = look(&mut self.lock()) {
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
    /// Addresses that lead to peers only as long as the node is there.
    pub fn ways(&self) -> BTreeSet<SocketAddr> {
        self.detours.values().copied().collect()
    }

    fn settle(&mut self) -> (SmallVec<[Waker; 4]>, bool) {
        let (mut woken, mut changed) = (SmallVec::new(), false);
        while let Some(event) = self.endpoint.poll_event() {
            match event {
                Event::Established(_) | Event::Lost(_) => changed = true,
                Event::Stream(handle, StreamEvent::Opened(stream)) => self.opened.push((handle, stream)),
                Event::Stream(handle, StreamEvent::Readable(stream)) => {
                    if let Some(wakers) = self.wakers.get_mut(&(handle, stream)) {
                        woken.extend([wakers.reader.take(), wakers.failure.take()].into_iter().flatten());
                    }
                }
                Event::Stream(handle, StreamEvent::Writable(stream)) => {
                    woken.extend(self.wakers.get_mut(&(handle, stream)).and_then(|wakers| wakers.writer.take()));
                }
            }
        }
        (woken, changed)
    }
}
