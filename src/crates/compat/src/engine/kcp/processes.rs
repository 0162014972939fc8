//! The message queues between the old and new agent processes of this host during a reload, and the messages in them.

use crate::kcp::{connection::NetworkPath, handshake::SessionId};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::mpsc,
};

const DATAGRAM: u8 = 0;
const SERVED: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// The message that lists the kcp sessions that the draining agent process still serves.
    Served(BTreeSet<SessionId>),
    /// The message that carries a kcp datagram. The new process sends it to forward a received datagram, and the
    /// draining process sends it to have a datagram transmitted.
    Datagram(NetworkPath, Vec<u8>),
}

/// The message queues to the other agent processes that run on this host during a reload, keyed by a local sequence
/// number.
#[derive(Default)]
pub(super) struct Others {
    pub retired: BTreeMap<u64, mpsc::Sender<Vec<u8>>>,
    /// The message queues to newer agent processes on this host. The newest process owns the ports.
    pub next: BTreeMap<u64, mpsc::Sender<Vec<u8>>>,
    known: u64,
    handed: Vec<u8>,
    pub leaving: VecDeque<(NetworkPath, Vec<u8>)>,
}

impl Others {
    /// Buffers a received kcp datagram for forwarding, because it may belong to a draining agent process.
    pub fn keep(&mut self, path: NetworkPath, datagram: &[u8]) {
        if !self.retired.is_empty() {
            put_datagram(&mut self.handed, path, datagram);
        }
    }

    /// Forwards the buffered kcp datagrams to every older agent process that is still draining.
    pub fn forward(&mut self) {
        if !self.handed.is_empty() {
            let handed = std::mem::take(&mut self.handed);
            self.retired.values().for_each(|process| drop(process.try_send(handed.clone())));
        }
    }

    /// Asks the newest agent process, which owns the ports, to transmit a datagram for this process.
    pub fn send(&self, path: NetworkPath, datagram: &[u8]) {
        let mut message = vec![];
        put_datagram(&mut message, path, datagram);
        self.next.values().next_back().into_iter().for_each(|process| drop(process.try_send(message.clone())));
    }

    pub fn number(&mut self) -> u64 {
        self.known += 1;
        self.known
    }
}

pub(super) fn encode_served(served: &BTreeSet<SessionId>) -> Vec<u8> {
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

pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Message> {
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
    async fn messages_round_trip() {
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
