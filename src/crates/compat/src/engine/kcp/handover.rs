//! Passes kcp datagrams between the old and the new process during a reload (operations.md §5). The new process owns
//! the ports, and forwards datagrams for the old process's sessions. The old process sends from its own socket. When a
//! reply must come from a port that it no longer owns, the new process sends the reply for it.

use super::{
    processes::{Message, encode_served, read},
    sessions::Kcp,
    shared::Shared,
};
use crate::{
    engine::lifecycle::Phase,
    kcp::{connection::NetworkPath, handshake::SessionId},
};
use arctic_host::env::BoxStream;
use std::{collections::BTreeSet, io, time::Duration};
use tokio::{
    io::{AsyncWriteExt, BufReader, split},
    sync::mpsc,
    time::timeout,
};

/// The capacity of the queues that pass kcp datagrams between the old and the new agent process during a reload, in
/// inbound batches or outbound datagrams. Any excess is dropped, like packet loss.
const WAITING_MAX: usize = 1024;
/// How long the old process waits during a reload for the new process to start its engine, counted from when that
/// process begins serving.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// How long a draining agent process keeps its kcp sessions while no newer agent process is connected to it. During
/// this time, the process that disconnected can reconnect, or another new process can connect.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// An older process that is still draining its kcp sessions.
pub struct Retired {
    stream: BoxStream,
    served: BTreeSet<SessionId>,
}

/// Asks the older agent processes that are still draining which kcp sessions they serve. Call this before the first
/// datagram is received. The result has `None` for each process that did not respond.
pub async fn greet(streams: Vec<BoxStream>, limit: Duration) -> Vec<Option<Retired>> {
    let mut found = vec![];
    for mut stream in streams {
        match timeout(limit, read(&mut stream)).await {
            Ok(Ok(Message::Served(served))) => found.push(Some(Retired { stream, served })),
            _ => {
                tracing::debug!("a draining agent process did not respond, so its kcp flows will end");
                found.push(None);
            }
        }
    }
    found
}

impl Kcp {
    /// Forwards the datagrams that belong to a draining agent process's kcp sessions to that process, for as long as it
    /// runs.
    pub fn forward(&self, Retired { stream, served }: Retired) {
        let (process, waiting) = mpsc::channel(WAITING_MAX);
        let shared = self.shared.clone();
        let number = shared.run(|state| {
            let number = state.others.number();
            state.others.retired.insert(number, process);
            state.endpoint.set_elsewhere(number, Some(served));
            number
        });
        let lifecycle = self.context.lifecycle.clone();
        self.context.lifecycle.spawn_session(async move {
            let take = |message: Message| {
                shared.run(|state| match message {
                    Message::Served(served) => state.endpoint.set_elsewhere(number, Some(served)),
                    Message::Datagram(path, datagram) if state.others.leaving.len() < WAITING_MAX => {
                        state.others.leaving.push_back((path, datagram));
                    }
                    Message::Datagram(..) => {}
                });
            };
            lifecycle.run_until(Phase::Closed, carry(stream, waiting, take)).await;
            shared.run(|state| {
                state.others.retired.remove(&number);
                state.endpoint.set_elsewhere(number, None);
            });
        });
    }

    /// Accepts, during a reload, the kcp datagrams that the new agent process forwards for this draining process's
    /// sessions.
    pub fn take_from_next(&self, stream: BoxStream) {
        if !self.context.lifecycle.has_reached(Phase::Retired) {
            return;
        }
        let (process, waiting) = mpsc::channel(WAITING_MAX);
        let (shared, sender) = (self.shared.clone(), process.clone());
        let number = shared.run(|state| {
            let number = state.others.number();
            state.others.next.insert(number, process);
            number
        });
        shared.changed.notify_waiters();
        let lifecycle = self.context.lifecycle.clone();
        self.context.lifecycle.spawn_session(async move {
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
                () = lifecycle.reached(Phase::Closed) => {}
                () = publish_served(&shared, sender) => {}
                _ = carry(stream, waiting, take) => {}
            }
            shared.run(|state| state.others.next.remove(&number));
            shared.changed.notify_waiters();
        });
    }

    /// Waits during a reload for the new agent process to connect and start forwarding kcp datagrams. Returns whether
    /// it did so in time.
    pub async fn is_followed(&self) -> bool {
        let next = self.shared.until(|state| state.others.next.keys().next().copied());
        timeout(BEGINS_WITHIN, next).await.is_ok()
    }

    /// Waits until no newer agent process forwards kcp datagrams to this draining process any more.
    pub async fn abandoned(&self) {
        loop {
            self.shared.until(|state| state.others.next.is_empty().then_some(())).await;
            let next = self.shared.until(|state| state.others.next.keys().next().copied());
            if timeout(ABANDONED_AFTER, next).await.is_err() {
                return;
            }
        }
    }

    /// Tells peers during a reload to open new kcp streams with the new agent process.
    pub fn leave(&self) {
        self.shared.run(|state| state.endpoint.leave());
    }

    /// Waits until all peers have closed their kcp sessions with this draining agent process.
    pub async fn left(&self) {
        self.shared.until(|state| state.endpoint.served().is_empty().then_some(())).await;
    }

    /// Returns the number of kcp flows that cannot survive a reload, such as those via a relay.
    pub fn ending(&self) -> usize {
        self.shared.run(|state| state.endpoint.ending(&state.bridge_addresses()))
    }
}

/// Sends the list of this draining process's inbound kcp sessions to the new agent process, and again whenever the list
/// changes.
async fn publish_served(shared: &Shared, process: mpsc::Sender<Vec<u8>>) {
    let mut published = None;
    loop {
        let now =
            shared.until(|state| Some(state.endpoint.served()).filter(|now| published.as_ref() != Some(now))).await;
        if process.send(encode_served(&now)).await.is_err() {
            return;
        }
        published = Some(now);
    }
}

/// Exchanges kcp handover messages with another agent process on this host during a reload, until either end closes the
/// connection.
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
