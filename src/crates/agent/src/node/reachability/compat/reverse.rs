//! Spare reverse connections (cluster.md §12). A host that its peer cannot dial keeps some connections open to that peer,
//! which uses each for one call or one stream.

use crate::node::{
    reachability::{
        Reachability,
        peer_client::{CallError, PeerAnswer, PeerCall},
        switched::Switched,
    },
    state::peers,
};
use arctic_core::{
    model::{Mono, PeerId, lock},
    wire::detour::{HEADER_CALL_BACK, READY, REVERSE_PATH},
};
use arctic_host::env::BoxStream;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Waker},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// A host keeps twice as many unused connections to a peer as were used within `LATELY`, within these limits.
const SPARE_MIN: usize = 4;
const SPARE_MAX: usize = 256;
const LATELY: Duration = Duration::from_secs(2);
/// The host that dialled an unused connection replaces it after this time, because a firewall may forget it.
const REPLACED_AFTER: Duration = Duration::from_secs(55);
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_LONGEST: Duration = Duration::from_secs(4);
/// How long a call waits for the next connection of a peer that keeps some open.
const NEXT_WITHIN: Duration = Duration::from_secs(2);

/// The state of both ends of spare reverse connections.
#[derive(Default)]
pub struct Reverse {
    /// The connections that peers have opened for calls to them.
    held: Mutex<BTreeMap<PeerId, IdleStreams>>,
    added: watch::Sender<()>,
    /// The peers that cannot dial this host.
    wished: watch::Sender<BTreeSet<PeerId>>,
}

struct IdleStreams {
    streams: VecDeque<(BoxStream, Mono)>,
    last_came: Mono,
}

impl Reverse {
    /// Takes the newest connection that the peer has opened, which is the likeliest to be alive.
    fn take(&self, peer: PeerId, now: Mono) -> Option<BoxStream> {
        let mut held = lock(&self.held);
        let streams = &mut held.get_mut(&peer)?.streams;
        streams.retain(|(_, since)| now - *since < REPLACED_AFTER);
        while let Some((mut stream, _)) = streams.pop_back() {
            if !has_ended(&mut stream) {
                return Some(stream);
            }
        }
        None
    }

    /// Returns whether the peer keeps connections open.
    fn expects(&self, peer: PeerId, now: Mono) -> bool {
        lock(&self.held).get(&peer).is_some_and(|held| now - held.last_came < REPLACED_AFTER)
    }

    fn put(&self, peer: PeerId, stream: BoxStream, now: Mono) {
        let mut held = lock(&self.held);
        held.retain(|_, held| now - held.last_came < REPLACED_AFTER);
        let held = held.entry(peer).or_insert_with(|| IdleStreams { streams: VecDeque::new(), last_came: now });
        held.last_came = now;
        held.streams.push_back((stream, now));
        if held.streams.len() > SPARE_MAX {
            held.streams.pop_front();
        }
        self.added.send_replace(());
    }
}

/// Returns whether an unused connection has ended. The other end sends nothing on it, so any read shows that.
fn has_ended(stream: &mut BoxStream) -> bool {
    let mut byte = [0];
    Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut byte)).is_ready()
}

impl Reachability {
    /// Handles `POST /v1/gossip/reverse`, which offers a connection for calls to the peer.
    pub fn hold_reverse(self: &Arc<Self>, peer: PeerId, switched: Switched) {
        let this = self.clone();
        tokio::spawn(async move {
            match switched.ready().await {
                Ok(stream) => this.reverse.put(peer, stream, this.clock.mono()),
                Err(e) => tracing::debug!(%peer, error = %e, "cannot accept a reverse connection"),
            }
        });
    }

    /// Takes a connection that the peer keeps open for this host.
    pub async fn take_reverse(&self, peer: PeerId) -> Option<BoxStream> {
        let mut added = self.reverse.added.subscribe();
        let next = async {
            loop {
                let now = self.clock.mono();
                let taken = self.reverse.take(peer, now);
                if taken.is_some() || !self.reverse.expects(peer, now) {
                    return taken;
                }
                added.changed().await.ok()?;
            }
        };
        timeout(NEXT_WITHIN, next).await.ok().flatten()
    }

    /// Returns whether `peer` must open connections to this host.
    pub fn must_call_back(&self, peer: PeerId) -> bool {
        self.reached().is_silent(peer)
    }

    /// Returns whether `peer` can call this host only on connections that this host opens.
    pub fn is_called_by_reverse(&self, peer: PeerId) -> bool {
        self.reverse.wished.borrow().contains(&peer)
    }

    /// Records whether a peer's response asks for reverse connections.
    pub fn note_call_back(&self, peer: PeerId, answer: &PeerAnswer) {
        let is_wished = answer.headers.contains_key(HEADER_CALL_BACK);
        self.reverse.wished.send_if_modified(|wished| match is_wished {
            true => wished.insert(peer),
            false => wished.remove(&peer),
        });
    }

    /// Keeps connections open to the peers that cannot dial this host.
    pub async fn drive_reverse(self: Arc<Self>, stop: CancellationToken) {
        let mut wished = self.reverse.wished.subscribe();
        let mut keeping: BTreeMap<PeerId, AbortOnDropHandle<()>> = BTreeMap::new();
        loop {
            let now = wished.borrow_and_update().clone();
            keeping.retain(|peer, _| now.contains(peer));
            for peer in now {
                keeping.entry(peer).or_insert_with(|| {
                    tracing::info!(%peer, "the peer cannot connect to this host, so this agent keeps reverse connections open to it");
                    AbortOnDropHandle::new(tokio::spawn(self.clone().keep_open(peer)))
                });
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = wished.changed() => {}
            }
        }
    }

    async fn keep_open(self: Arc<Self>, peer: PeerId) {
        let clock = self.clock.clone();
        let mut opened: JoinSet<Result<bool, CallError>> = JoinSet::new();
        let (mut used, mut pause) = (VecDeque::new(), None);
        loop {
            while used.front().is_some_and(|at| clock.mono() - *at > LATELY) {
                used.pop_front();
            }
            // After a failure, one connection at a time finds out whether the peer is back.
            let wanted = if pause.is_some() { 1 } else { (2 * used.len()).clamp(SPARE_MIN, SPARE_MAX) };
            while opened.len() < wanted {
                // The pause precedes an attempt, so an event that ends many connections causes only one.
                let (this, pause) = (self.clone(), pause.unwrap_or_default());
                opened.spawn(async move {
                    sleep(pause).await;
                    this.open_reverse(peer).await
                });
            }
            if !peers::is_trusted(&self.store, peer) || self.link(peer).is_some() {
                self.reverse.wished.send_if_modified(|wished| wished.remove(&peer));
                return;
            }
            match opened.join_next().await {
                Some(Ok(Ok(was_used))) => {
                    used.extend(was_used.then(|| clock.mono()));
                    pause = None;
                }
                Some(Ok(Err(e))) => {
                    tracing::debug!(%peer, error = %e, "cannot open a reverse connection");
                    opened = JoinSet::new();
                    pause = Some(pause.map_or(RETRY_FIRST, |pause: Duration| (2 * pause).min(RETRY_LONGEST)));
                }
                Some(Err(e)) => tracing::error!(%peer, "a reverse connection task ended unexpectedly: {e}"),
                None => {}
            }
        }
    }

    /// Opens one connection, and returns whether the peer used it before it had to be replaced.
    async fn open_reverse(&self, peer: PeerId) -> Result<bool, CallError> {
        let identity = self.local.identity().ok_or(CallError::NotAnotherHost)?;
        let connection = self.connect_to_endpoint(peer, false).await?;
        let call = PeerCall::post(REVERSE_PATH, "");
        let mut stream = self.client().switch(Some((&identity, peer)), connection, &call).await?;
        stream.write_all(&[READY]).await.map_err(CallError::Io)?;
        self.serve_dialled(stream, REPLACED_AFTER).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};
    use tokio::io::{AsyncReadExt, duplex};

    fn peer() -> PeerId {
        PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]))
    }

    #[tokio::test]
    async fn the_newest_connection_that_is_alive_is_used_and_few_are_held() {
        let (reverse, peer, start) = (Reverse::default(), peer(), Mono::from_ms(0));
        let mut far = VecDeque::new();
        for _ in 0..SPARE_MAX + 10 {
            let (here, there) = duplex(8);
            reverse.put(peer, Box::new(here), start);
            far.push_back(there);
        }
        assert_eq!(lock(&reverse.held)[&peer].streams.len(), SPARE_MAX);
        assert_eq!(far.pop_front().unwrap().read(&mut [0]).await.unwrap(), 0, "the oldest is closed");
        drop(far.pop_back());
        let mut taken = reverse.take(peer, start).unwrap();
        taken.write_all(b"x").await.unwrap();
        assert_eq!(far.back_mut().unwrap().read_u8().await.unwrap(), b'x');
        assert!(reverse.take(peer, start + REPLACED_AFTER).is_none(), "a firewall may have forgotten it");
    }
}
