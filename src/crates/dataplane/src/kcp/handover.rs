//! Between two processes of this host, of which one has retired (operations.md §5). The next one has the ports: what
//! arrives there for a session of the retired one goes to it. That sends by its own socket, but has leave from the next
//! one what answers to a port that it has not any more.

use super::{
    processes::{Message, encode_served, read},
    sessions::Kcp,
    shared::Shared,
};
use crate::lifecycle::Phase;
use arctic_host::env::BoxStream;
use arctic_transport::kcp::{connection::NetworkPath, handshake::SessionId};
use std::{collections::BTreeSet, io, time::Duration};
use tokio::{
    io::{AsyncWriteExt, BufReader, split},
    sync::mpsc,
    time::timeout,
};

/// Batches of datagrams that wait for another process, and datagrams that wait to leave; more get lost as on the way.
const WAITING_MAX: usize = 1024;
/// The engines of the next process begin within this time after it serves.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// Time for the one after it, or for another try.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// A retired process that goes on with its sessions.
pub(crate) struct Retired {
    stream: BoxStream,
    served: BTreeSet<SessionId>,
}

/// Asks retired processes what they serve: before the first datagram arrives.
pub(crate) async fn greet(streams: Vec<BoxStream>, limit: Duration) -> Vec<Retired> {
    let mut found = vec![];
    for mut stream in streams {
        match timeout(limit, read(&mut stream)).await {
            Ok(Ok(Message::Served(served))) => found.push(Retired { stream, served }),
            _ => tracing::debug!("a draining agent process did not respond, so its kcp flows will end"),
        }
    }
    found
}

impl Kcp {
    /// Hands on what arrives for the sessions of a retired process, as long as it is there.
    pub fn hand_on(&self, Retired { stream, served }: Retired) {
        let (process, waiting) = mpsc::channel(WAITING_MAX);
        let shared = self.shared.clone();
        let number = shared.run(|state| {
            let number = state.others.number();
            state.others.retired.insert(number, process);
            state.endpoint.set_elsewhere(number, Some(served));
            number
        });
        let lifecycle = self.lifecycle.clone();
        self.lifecycle.spawn_session(async move {
            let take = |message: Message| {
                shared.run(|state| match message {
                    Message::Served(served) => state.endpoint.set_elsewhere(number, Some(served)),
                    Message::Datagram(path, datagram) if state.others.leaving.len() < WAITING_MAX => {
                        state.others.leaving.push_back((path, datagram));
                    }
                    Message::Datagram(..) => {}
                });
            };
            lifecycle.run_until(Phase::has_closed_sessions, carry(stream, waiting, take)).await;
            shared.run(|state| {
                state.others.retired.remove(&number);
                state.endpoint.set_elsewhere(number, None);
            });
        });
    }

    /// Takes what arrives at the next process for the sessions here.
    pub fn take_from_next(&self, stream: BoxStream) {
        if !self.lifecycle.phase().is_retired() {
            return;
        }
        let (process, waiting) = mpsc::channel(WAITING_MAX);
        let (shared, tells) = (self.shared.clone(), process.clone());
        let number = shared.run(|state| {
            let number = state.others.number();
            state.others.next.insert(number, process);
            number
        });
        shared.changed.notify_waiters();
        let lifecycle = self.lifecycle.clone();
        self.lifecycle.spawn_session(async move {
            let take = |message: Message| {
                if let Message::Datagram(NetworkPath { remote, local }, datagram) = message {
                    let now = shared.now();
                    if let Err(reject) =
                        shared.run(|state| state.endpoint.handle_datagram(now, remote, local, &datagram))
                    {
                        tracing::trace!("dropped a kcp datagram from {remote}: {reject}");
                    }
                }
            };
            tokio::select! {
                biased;
                () = lifecycle.reached(Phase::has_closed_sessions) => {}
                () = tell_served(&shared, tells) => {}
                _ = carry(stream, waiting, take) => {}
            }
            shared.run(|state| state.others.next.remove(&number));
            shared.changed.notify_waiters();
        });
    }

    /// Whether the next process has begun to hand on, which this waits for.
    pub async fn is_followed(&self) -> bool {
        let next = self.shared.until(|state| state.others.next.keys().next().copied());
        timeout(BEGINS_WITHIN, next).await.is_ok()
    }

    /// Ready once no other process hands on any more.
    pub async fn abandoned(&self) {
        loop {
            self.shared.until(|state| state.others.next.is_empty().then_some(())).await;
            let next = self.shared.until(|state| state.others.next.keys().next().copied());
            if timeout(ABANDONED_AFTER, next).await.is_err() {
                return;
            }
        }
    }

    /// Has peers open their next streams with the next process.
    pub fn leave(&self) {
        self.shared.run(|state| state.endpoint.leave());
    }

    /// Ready once they have ended their sessions here.
    pub async fn left(&self) {
        self.shared.until(|state| state.endpoint.served().is_empty().then_some(())).await;
    }

    /// Connections that would end if the engine retired.
    pub fn ending(&self) -> usize {
        self.shared.run(|state| state.endpoint.ending(&state.ways()))
    }
}

/// Says what is served here, and again whenever that changes.
async fn tell_served(shared: &Shared, process: mpsc::Sender<Vec<u8>>) {
    let mut told = None;
    loop {
        let now = shared.until(|state| Some(state.endpoint.served()).filter(|now| told.as_ref() != Some(now))).await;
        if process.send(encode_served(&now)).await.is_err() {
            return;
        }
        told = Some(now);
    }
}

/// Carries messages both ways until either end is gone.
async fn carry(
    stream: BoxStream,
    mut waiting: mpsc::Receiver<Vec<u8>>,
    mut take: impl FnMut(Message),
) -> io::Result<()> {
    let (reader, mut writer) = split(stream);
    let mut reader = BufReader::with_capacity(64 << 10, reader);
    let there = async {
        while let Some(messages) = waiting.recv().await {
            writer.write_all(&messages).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    let back = async {
        loop {
            take(read(&mut reader).await?);
        }
    };
    tokio::select! {
        biased;
        ended = there => ended,
        ended = back => ended,
    }
}
