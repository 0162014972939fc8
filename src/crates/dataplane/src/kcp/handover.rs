//! Between two processes of this host, of which one has retired (operations.md §5). The next one has the ports: what
//! arrives there for a session of the retired one goes to it. That sends by its own socket, but has leave from the next
//! one what answers to a port that it has not any more.

use super::driver::{Kcp, Shared};
use crate::Core;
use arctic_host::env::BoxStream;
use arctic_transport::kcp::{connection::NetworkPath, handshake::SessionId};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, split},
    sync::mpsc,
    time::timeout,
};

/// Batches of datagrams that wait for another process, and datagrams that wait to leave; more get lost as on the way.
const WAITING_MAX: usize = 1024;
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// The engines of the next process begin within this time after it serves.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// Time for the one after it, or for another try.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

const DATAGRAM: u8 = 0;
const SERVED: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
enum Message {
    /// Sessions that the retired process serves.
    Served(BTreeSet<SessionId>),
    /// To the retired process: arrived. From it: to be sent.
    Datagram(NetworkPath, Vec<u8>),
}

/// Other processes of this host, by their numbers.
#[derive(Default)]
pub(super) struct Others {
    retired: BTreeMap<u64, mpsc::Sender<Vec<u8>>>,
    /// The last one has the ports.
    next: BTreeMap<u64, mpsc::Sender<Vec<u8>>>,
    known: u64,
    handed: Vec<u8>,
    pub leaving: VecDeque<(NetworkPath, Vec<u8>)>,
}

impl Others {
    /// Keeps a datagram that may be for a retired process.
    pub fn keep(&mut self, path: NetworkPath, datagram: &[u8]) {
        if !self.retired.is_empty() {
            put_datagram(&mut self.handed, path, datagram);
        }
    }

    /// Hands on what was kept.
    pub fn hand_on(&mut self) {
        if !self.handed.is_empty() {
            let handed = std::mem::take(&mut self.handed);
            self.retired.values().for_each(|process| drop(process.try_send(handed.clone())));
        }
    }

    /// Has a datagram leave from the next process.
    pub fn send(&self, path: NetworkPath, datagram: &[u8]) {
        let mut message = vec![];
        put_datagram(&mut message, path, datagram);
        self.next.values().next_back().into_iter().for_each(|process| drop(process.try_send(message.clone())));
    }

    fn number(&mut self) -> u64 {
        self.known += 1;
        self.known
    }
}

/// A retired process that goes on with its sessions.
pub(crate) struct Retired {
    stream: BoxStream,
    served: BTreeSet<SessionId>,
}

/// Asks retired processes what they serve: before the first datagram arrives.
pub(crate) async fn greet(streams: Vec<BoxStream>) -> Vec<Retired> {
    let mut found = vec![];
    for mut stream in streams {
        match timeout(ANSWER_WITHIN, read(&mut stream)).await {
            Ok(Ok(Message::Served(served))) => found.push(Retired { stream, served }),
            _ => tracing::debug!("engines of a retired agent do not answer: what they carry by kcp ends"),
        }
    }
    found
}

impl Kcp {
    /// Hands on what arrives for the sessions of a retired process, as long as it is there.
    pub fn hand_on(&self, core: &Arc<Core>, Retired { stream, served }: Retired) {
        let (process, waiting) = mpsc::channel(WAITING_MAX);
        let shared = self.shared.clone();
        let number = shared.run(|state| {
            let number = state.others.number();
            state.others.retired.insert(number, process);
            state.endpoint.set_elsewhere(number, Some(served));
            number
        });
        let over = core.over.clone();
        core.sessions.spawn(async move {
            let take = |message: Message| {
                shared.run(|state| match message {
                    Message::Served(served) => state.endpoint.set_elsewhere(number, Some(served)),
                    Message::Datagram(path, datagram) if state.others.leaving.len() < WAITING_MAX => {
                        state.others.leaving.push_back((path, datagram));
                    }
                    Message::Datagram(..) => {}
                });
            };
            over.run_until_cancelled(carry(stream, waiting, take)).await;
            shared.run(|state| {
                state.others.retired.remove(&number);
                state.endpoint.set_elsewhere(number, None);
            });
        });
    }

    /// Takes what arrives at the next process for the sessions here.
    pub fn take_from_next(&self, core: &Arc<Core>, stream: BoxStream) {
        if !core.retired.is_cancelled() {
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
        let over = core.over.clone();
        core.sessions.spawn(async move {
            let take = |message: Message| {
                if let Message::Datagram(NetworkPath { remote, local }, datagram) = message {
                    let now = shared.now();
                    if let Err(reject) =
                        shared.run(|state| state.endpoint.handle_datagram(now, remote, local, &datagram))
                    {
                        tracing::trace!("datagram of {remote} dropped: {reject}");
                    }
                }
            };
            tokio::select! {
                biased;
                () = over.cancelled() => {}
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

fn encode_served(served: &BTreeSet<SessionId>) -> Vec<u8> {
    let mut out = vec![SERVED];
    out.extend((served.len() as u32).to_be_bytes());
    served.iter().for_each(|id| out.extend(id));
    out
}

fn put_datagram(out: &mut Vec<u8>, path: NetworkPath, datagram: &[u8]) {
    out.push(DATAGRAM);
    for address in [Some(path.remote), path.local] {
        match address.map(|address| address.ip()) {
            None => out.push(0),
            Some(IpAddr::V4(ip)) => {
                out.push(4);
                out.extend(ip.octets());
            }
            Some(IpAddr::V6(ip)) => {
                out.push(6);
                out.extend(ip.octets());
            }
        }
        out.extend(address.map(|address| address.port().to_be_bytes()).into_iter().flatten());
    }
    out.extend((datagram.len() as u16).to_be_bytes());
    out.extend_from_slice(datagram);
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
    if stream.read_u8().await? == SERVED {
        let mut served = BTreeSet::new();
        for _ in 0..stream.read_u32().await? {
            let mut id = SessionId::default();
            stream.read_exact(&mut id).await?;
            served.insert(id);
        }
        return Ok(Message::Served(served));
    }
    let remote = read_address(stream).await?.ok_or(io::ErrorKind::InvalidData)?;
    let local = read_address(stream).await?;
    let mut datagram = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut datagram).await?;
    Ok(Message::Datagram(NetworkPath { remote, local }, datagram))
}

async fn read_address(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let ip: IpAddr = match stream.read_u8().await? {
        0 => return Ok(None),
        4 => stream.read_u32().await?.to_be_bytes().into(),
        _ => stream.read_u128().await?.to_be_bytes().into(),
    };
    Ok(Some((ip, stream.read_u16().await?).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_come_back_as_they_were() {
        let (v4, v6): (SocketAddr, SocketAddr) =
            ("192.0.2.1:61000".parse().unwrap(), "[2001:db8::1]:51840".parse().unwrap());
        let mut bytes = vec![];
        let paths = [(v4, None), (v6, Some(v6)), (v4, Some(v4))].map(|(remote, local)| NetworkPath { remote, local });
        for path in paths {
            put_datagram(&mut bytes, path, b"datagram");
        }
        let served = BTreeSet::from([[1; 16], [2; 16]]);
        bytes.extend(encode_served(&served));
        let mut reader = &bytes[..];
        for path in paths {
            assert_eq!(read(&mut reader).await.unwrap(), Message::Datagram(path, b"datagram".to_vec()));
        }
        assert_eq!(read(&mut reader).await.unwrap(), Message::Served(served));
        assert!(read(&mut reader).await.is_err());
    }
}
