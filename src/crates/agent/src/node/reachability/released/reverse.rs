//! Spare reverse connections (cluster.md §12). A host that its peer cannot dial keeps some connections open to that peer,
//! which uses each for one request or one stream.

use super::Reachability;
use arctic_core::model::{Mono, PeerId, lock};
use arctic_host::env::BoxStream;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Waker},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, ReadBuf},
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
/// How long a request waits for the next connection of a peer that keeps some open.
const NEXT_WITHIN: Duration = Duration::from_secs(2);

/// The state of both ends of spare reverse connections.
#[derive(Default)]
pub struct Reverse {
    /// The connections that peers have opened for requests to them.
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

    /// Holds a connection that the peer has offered.
    pub fn put(&self, peer: PeerId, stream: BoxStream, now: Mono) {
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

    /// Returns whether `peer` can send requests to this host only on connections that this host opens.
    pub fn is_wished(&self, peer: PeerId) -> bool {
        self.wished.borrow().contains(&peer)
    }

    pub(super) fn set_wished(&self, peer: PeerId, is_wished: bool) {
        self.wished.send_if_modified(|wished| if is_wished { wished.insert(peer) } else { wished.remove(&peer) });
    }
}

/// Returns whether an unused connection has ended. The other end sends nothing on it, so a read completes only if it has.
fn has_ended(stream: &mut BoxStream) -> bool {
    let mut byte = [0];
    Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut byte)).is_ready()
}

/// Takes a connection that the peer keeps open for this host.
pub async fn take(agent: &Reachability, peer: PeerId) -> Option<BoxStream> {
    let mut added = agent.released.reverse.added.subscribe();
    let next = async {
        loop {
            let now = agent.clock.mono();
            let taken = agent.released.reverse.take(peer, now);
            if taken.is_some() || !agent.released.reverse.expects(peer, now) {
                return taken;
            }
            added.changed().await.ok()?;
        }
    };
    timeout(NEXT_WITHIN, next).await.ok().flatten()
}

/// Keeps connections open to the peers that cannot dial this host.
pub async fn drive(agent: Arc<Reachability>, stop: CancellationToken) {
    let mut wished = agent.released.reverse.wished.subscribe();
    let mut keeping: BTreeMap<PeerId, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let now = wished.borrow_and_update().clone();
        keeping.retain(|peer, _| now.contains(peer));
        for peer in now {
            keeping.entry(peer).or_insert_with(|| {
                    tracing::info!(%peer, "the peer cannot connect to this host, so this agent keeps reverse connections open to it");
                    AbortOnDropHandle::new(tokio::spawn(keep_open(agent.clone(), peer)))
                });
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            _ = wished.changed() => {}
        }
    }
}

async fn keep_open(agent: Arc<Reachability>, peer: PeerId) {
    let mut opened: JoinSet<io::Result<bool>> = JoinSet::new();
    let (mut used, mut pause) = (VecDeque::new(), None);
    loop {
        while used.front().is_some_and(|at| agent.clock.mono() - *at > LATELY) {
            used.pop_front();
        }
        // After a failure, open only one connection at a time until the peer is reachable again.
        let wanted = if pause.is_some() { 1 } else { (2 * used.len()).clamp(SPARE_MIN, SPARE_MAX) };
        while opened.len() < wanted {
            // Pause before the attempt and not after a failure, so that many connections ending at once cause only one pause.
            let (agent, pause) = (agent.clone(), pause.unwrap_or_default());
            opened.spawn(async move {
                sleep(pause).await;
                agent.open_reverse(peer, REPLACED_AFTER).await
            });
        }
        if !agent.is_trusted(peer) || agent.link(peer).is_some() {
            agent.released.reverse.set_wished(peer, false);
            return;
        }
        match opened.join_next().await {
            Some(Ok(Ok(was_used))) => {
                used.extend(was_used.then(|| agent.clock.mono()));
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

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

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
