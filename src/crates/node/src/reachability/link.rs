//! One peer's link: its state machine, and the channels that the state machine refers to.

#[allow(unreachable_pub, reason = "a feature for tests exports it")]
pub use arctic_cluster::link::Need;

use super::{channel::Channel, path_events::PathEvents, peer_client::RequestError};
use arctic_cluster::{
    handshake::{ANSWER_TIMEOUT, CONNECT_TIMEOUT},
    link::{Action, ChannelId, ChannelPath, Link},
};
use arctic_core::{
    model::{Endpoint, Mono, PeerId, PublicKey, lock},
    wire::channel::Frame,
};
use arctic_host::env::Clock;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// How long a request waits for a path. It is the sum of the timeouts for connecting and for the TLS handshake.
const PATH_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_add(ANSWER_TIMEOUT);
/// The limit on channels that one peer has dialled, including those that only finish their requests.
const ACCEPTED_MAX: usize = 32;

pub struct PeerLink {
    pub peer: PeerId,
    pub key: PublicKey,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    pub accepted: Arc<Semaphore>,
    /// Wakes the link's driver.
    pub wake: Notify,
    changed: watch::Sender<()>,
    /// Cancelled when the peer is removed or the agent stops.
    pub ended: CancellationToken,
}

pub struct State {
    pub machine: Link,
    slots: BTreeMap<ChannelId, Slot>,
    /// Why the last attempt to dial failed. A relay's failure does not replace that of an endpoint.
    failure: Option<String>,
    /// The private address that the peer has offered.
    pub offered: Option<Endpoint>,
    /// The members that may relay the session, best first.
    pub session_relays: Vec<PeerId>,
    pub path_events: PathEvents,
}

/// A channel that is open or being dialled.
struct Slot {
    channel: Option<Channel>,
    abort: CancellationToken,
}

/// The channel that a link has chosen.
pub struct Chosen {
    pub id: ChannelId,
    pub path: ChannelPath,
    pub channel: Channel,
}

impl State {
    /// Adds a channel that is being dialled or accepted, and returns the token that aborts it.
    pub fn add(&mut self, id: ChannelId) -> CancellationToken {
        let abort = CancellationToken::new();
        self.slots.insert(id, Slot { channel: None, abort: abort.clone() });
        abort
    }

    pub fn open(&mut self, id: ChannelId, channel: Channel) {
        if let Some(slot) = self.slots.get_mut(&id) {
            (slot.channel, self.failure) = (Some(channel), None);
        }
    }

    pub fn close(&mut self, id: ChannelId, now: Mono) {
        self.slots.remove(&id);
        self.machine.handle_closed(id, now);
    }

    pub fn fail(&mut self, id: ChannelId, path: &ChannelPath, e: &RequestError, now: Mono) {
        match path {
            ChannelPath::Endpoint(endpoint) => self.failure = Some(format!("{endpoint}: {e}")),
            _ => drop(self.failure.get_or_insert_with(|| e.to_string())),
        }
        self.close(id, now);
    }

    /// Carries out the state machine's actions, and returns the channels to dial.
    pub fn act(&mut self) -> Vec<(ChannelId, ChannelPath, CancellationToken)> {
        let mut dials = Vec::new();
        while let Some(action) = self.machine.poll_action() {
            match action {
                Action::Dial(id, path) => dials.push((id, path, self.add(id))),
                Action::Probe(id, probe) => self.send(id, Frame::Probe(probe)),
                Action::Retire(id) => self.retire(id),
                Action::Abort(id) => self.slots.remove(&id).into_iter().for_each(|slot| slot.abort.cancel()),
            }
        }
        dials
    }

    pub(crate) fn retire_all(&mut self) {
        self.slots.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.retire(id));
    }

    fn retire(&mut self, id: ChannelId) {
        self.send(id, Frame::Closing);
        self.slots.remove(&id);
    }

    /// Sends a frame unless the channel's queue is full. Such a channel is stuck, which the state machine notices.
    pub fn send(&self, id: ChannelId, frame: Frame) {
        if let Some(channel) = self.slots.get(&id).and_then(|slot| slot.channel.as_ref()) {
            let _ = channel.control.try_send(frame);
        }
    }

    fn chosen(&self, need: Need, since: Mono) -> Option<Chosen> {
        let (id, path) = self.machine.channel_for(need, since)?;
        Some(Chosen { id, path: path.clone(), channel: self.slots.get(&id)?.channel.clone()? })
    }
}

impl PeerLink {
    pub fn new(peer: PeerId, key: PublicKey, clock: Arc<dyn Clock>) -> Self {
        let state = State {
            machine: Link::new(clock.mono()),
            slots: BTreeMap::new(),
            failure: None,
            offered: None,
            session_relays: Vec::new(),
            path_events: PathEvents::default(),
        };
        let (wake, changed, ended) = Default::default();
        Self {
            peer,
            key,
            clock,
            state: Mutex::new(state),
            accepted: Arc::new(Semaphore::new(ACCEPTED_MAX)),
            wake,
            changed,
            ended,
        }
    }

    pub fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&lock(&self.state))
    }

    /// Changes the link, and wakes its driver and everything that waits for it.
    pub fn update<T>(&self, f: impl FnOnce(&mut State, Mono) -> T) -> T {
        let result = self.update_as_driver(f);
        self.wake.notify_one();
        result
    }

    pub(crate) fn update_as_driver<T>(&self, f: impl FnOnce(&mut State, Mono) -> T) -> T {
        let result = f(&mut lock(&self.state), self.clock.mono());
        self.changed.send_replace(());
        result
    }

    /// Waits until `find` returns something.
    pub async fn until<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(found) = self.read(&find) {
                return found;
            }
            changed.changed().await.expect("the link holds the sender");
        }
    }

    /// Waits for a channel that meets `need`. Fails once every path has been tried.
    pub async fn channel(&self, need: Need) -> io::Result<Chosen> {
        let since = self.update(|state, now| {
            state.machine.handle_request(need, now);
            now
        });
        let found = self.until(|state| {
            let has_failed = || state.machine.has_failed(since, need, self.clock.mono());
            state.chosen(need, since).map(Some).or_else(|| has_failed().then_some(None))
        });
        let found = timeout(PATH_TIMEOUT, self.ended.run_until_cancelled(found)).await;
        found.ok().flatten().flatten().ok_or_else(|| {
            let failure = self.read(|state| state.failure.clone());
            io::Error::other(failure.unwrap_or_else(|| "no path to the peer works".to_owned()))
        })
    }
}
