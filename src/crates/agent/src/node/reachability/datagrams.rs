//! Datagrams of the data planes between two hosts that reach each other only through a third (cluster.md §12). Here they go
//! to a port of this host, from there over a connection, and there from a port of that host to the data plane.

use super::{Reachability, peer_client::PeerCall};
use crate::node::state::peers;
use arctic_cluster::membership::Detour;
use arctic_core::{
    model::{Code, Mono, PeerId, Refused, lock},
    wire::detour::{DATAGRAMS_PATH, DatagramPort, Datagrams},
};
use arctic_host::env::BoxStream;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr, UdpSocket as StdSocket},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, split},
    net::UdpSocket,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

/// A data plane asks each 20 s where datagrams go.
const ASKED_WITHIN: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(2);
const SWITCH_WITHIN: Duration = Duration::from_secs(5);
const DATAGRAM_MAX_BYTES: usize = 65_535;

/// Where datagrams for a peer go, and which data plane asked.
#[derive(Default)]
pub struct Bridges(Mutex<BTreeMap<(PeerId, DatagramPort), Bridge>>);

struct Bridge {
    at: SocketAddr,
    asked: Mono,
    work: AbortOnDropHandle<()>,
}

impl Reachability {
    /// Where datagrams for the peer are taken, while a relay is the only way to it.
    pub fn bridge_to(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        let is_relayed = matches!(self.reached().detour(peer), Some(Detour::Relay(_)));
        is_relayed.then(|| self.open_bridge(peer, port))?
    }

    /// Returns the local address of the bridge to the peer, and opens the bridge if there is none.
    pub fn open_bridge(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        let now = self.clock.mono();
        let mut bridges = lock(&self.bridges.0);
        bridges.retain(|_, bridge| now - bridge.asked < ASKED_WITHIN && !bridge.work.is_finished());
        if let Some(bridge) = bridges.get_mut(&(peer, port)) {
            bridge.asked = now;
            return Some(bridge.at);
        }
        let bound = bind().and_then(|socket| Ok((socket.local_addr()?, socket)));
        let (at, socket) = bound
            .inspect_err(|e| tracing::warn!(%peer, "cannot open a local UDP port to relay datagrams to the peer: {e}"))
            .ok()?;
        // The bridge owns the task, so a strong reference in the task would form a cycle.
        let weak = self.this.clone();
        let if_trusted = move || weak.upgrade().filter(|this| peers::is_trusted(&this.store, peer));
        let work = tokio::spawn(async move {
            while let Some(this) = if_trusted() {
                let opened = this.open_datagrams(peer, port).await;
                drop(this);
                let carried = match opened {
                    Ok(stream) => pass(stream, &socket, None).await,
                    Err(e) => Err(e),
                };
                if let Err(e) = carried {
                    tracing::debug!(%peer, error = %e, "cannot relay datagrams to the peer");
                }
                sleep(RETRY).await;
            }
        });
        bridges.insert((peer, port), Bridge { at, asked: now, work: AbortOnDropHandle::new(work) });
        Some(at)
    }

    async fn open_datagrams(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> io::Result<BoxStream> {
        let identity = self.local.identity().ok_or(io::ErrorKind::NotConnected)?;
        let call = PeerCall::post(DATAGRAMS_PATH, serde_json::to_vec(&Datagrams { port })?);
        let is_indirect = self.reached().is_silent(peer);
        let connection = match is_indirect {
            true => self.connect_around(peer).await.map(|(connection, _)| connection),
            false => self.connect_to_endpoint(peer, false).await,
        };
        let connection = connection.map_err(io::Error::other)?;
        self.client().switch(Some((&identity, peer)), connection, &call).await.map_err(io::Error::other)
    }

    /// `POST /v1/gossip/datagrams`: to the data plane of this host, and back.
    pub fn take_datagrams(&self, from: PeerId, port: DatagramPort, switched: OnUpgrade) -> Result<(), Refused> {
        let ports = self.data_ports;
        let port = match port {
            DatagramPort::Iptun => ports.iptun,
            DatagramPort::Kcp => ports.kcp,
        };
        let socket = bind().map_err(|e| {
            Refused::new(Code::Internal, format!("cannot open a local UDP port for relayed datagrams: {e}"))
        })?;
        let room = self.room_for_relayed()?;
        tokio::spawn(async move {
            let passed = async {
                let stream = timeout(SWITCH_WITHIN, switched).await?.map_err(io::Error::other)?;
                pass(TokioIo::new(stream), &socket, Some((Ipv4Addr::LOCALHOST, port).into())).await
            };
            if let Err(e) = passed.await {
                tracing::debug!(%from, error = %e, "the relayed datagram stream from the peer ended");
            }
            drop(room);
        });
        Ok(())
    }
}

fn bind() -> io::Result<UdpSocket> {
    let socket = StdSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Each with its length in front. Without `to` answers go to whoever spoke last.
async fn pass(stream: impl AsyncRead + AsyncWrite, socket: &UdpSocket, to: Option<SocketAddr>) -> io::Result<()> {
    let (reader, mut writer) = split(stream);
    let mut reader = BufReader::new(reader);
    let (mut outward, mut inward) = (vec![0; 2 + DATAGRAM_MAX_BYTES], vec![0; DATAGRAM_MAX_BYTES]);
    let is_fixed = to.is_some();
    let heard = Mutex::new(to);
    let there = async {
        loop {
            let (length, from) = socket.recv_from(&mut outward[2..]).await?;
            if !is_fixed {
                *lock(&heard) = Some(from);
            }
            outward[..2].copy_from_slice(&(length as u16).to_be_bytes());
            writer.write_all(&outward[..2 + length]).await?;
            writer.flush().await?;
        }
    };
    let back = async {
        loop {
            let length = usize::from(reader.read_u16().await?);
            reader.read_exact(&mut inward[..length]).await?;
            let to = *lock(&heard);
            if let Some(to) = to {
                // Lost like any other datagram.
                let _ = socket.send_to(&inward[..length], to).await;
            }
        }
    };
    tokio::select! {
        biased;
        ended = there => ended,
        ended = back => ended,
    }
}
