//! Carries the datagrams of `kcp` and the IP tunnel over TCP where UDP does not get through (cluster.md §12).
//!
//! The engine sends them to a loopback socket, from which a *bridge* copies them into a connection to the peer. The
//! peer's agent hands them to its own engine in the same way.

use super::{Reachability, link::PeerLink, peer_client::PeerCall, relay::Purpose, switched::Switched};
use crate::node::state::peers;
use arctic_cluster::membership::Detour;
use arctic_core::{
    model::{Code, DataPorts, Mono, PeerId, Refused, lock},
    wire::detour::{DATAGRAMS_PATH, DatagramPort, Datagrams},
};
use arctic_host::env::BoxStream;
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
    time::sleep,
};
use tokio_util::task::AbortOnDropHandle;

/// A bridge closes if its engine has not asked for it for this long.
const ASKED_WITHIN: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(500);
const DATAGRAM_MAX_BYTES: usize = 65_535;

/// The bridges that this agent has opened, by peer and engine.
#[derive(Default)]
pub struct Bridges(Mutex<BTreeMap<(PeerId, DatagramPort), Bridge>>);

struct Bridge {
    at: SocketAddr,
    asked: Mono,
    work: AbortOnDropHandle<()>,
}

impl Reachability {
    /// Returns where datagrams for the peer go if its listed endpoints do not lead to it: to its address in a shared
    /// network, or to a bridge if it is relayed.
    pub fn datagram_address(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        if let Some(neighbour) = self.neighbour(peer) {
            let ports = self.store.read(|v| v.peer(peer)).ok()??.body?.data_ports;
            return Some(SocketAddr::new(neighbour, port_of(ports, port)));
        }
        matches!(self.view(peer).detour, Some(Detour::Relay(_))).then(|| self.open_bridge(peer, port))?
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
        let is_wanted = move |this: &Arc<Self>| {
            let asked = lock(&this.bridges.0).get(&(peer, port)).map(|bridge| bridge.asked);
            asked.is_some_and(|at| this.clock.mono() - at < ASKED_WITHIN) && peers::is_trusted(&this.store, peer)
        };
        let work = tokio::spawn(async move {
            let unwanted = || async {
                while weak.upgrade().filter(is_wanted).is_some() {
                    sleep(ASKED_WITHIN).await;
                }
            };
            while let Some(this) = weak.upgrade().filter(is_wanted) {
                let link = this.link(peer);
                let carrying = async {
                    let mut stream = this.open_datagrams(peer, port).await?;
                    this.meter.count(peer, &mut stream);
                    drop(this);
                    pass(stream, &socket, None).await
                };
                tokio::select! {
                    biased;
                    () = unwanted() => return,
                    () = path_changed(link) => continue,
                    Err(e) = carrying => tracing::debug!(%peer, error = %e, "cannot carry datagrams to the peer over TCP"),
                }
                sleep(RETRY).await;
            }
        });
        bridges.insert((peer, port), Bridge { at, asked: now, work: AbortOnDropHandle::new(work) });
        Some(at)
    }

    async fn open_datagrams(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> io::Result<BoxStream> {
        let call = PeerCall::post(DATAGRAMS_PATH, serde_json::to_vec(&Datagrams { port })?);
        let opened = async { self.switch(peer, self.open_connection(peer, Purpose::Call).await?, call).await };
        opened.await.map_err(io::Error::other)
    }

    /// Handles `POST /v1/gossip/datagrams`, which joins a peer's bridge to an engine of this agent.
    pub fn take_datagrams(&self, from: PeerId, port: DatagramPort, switched: Switched) -> Result<(), Refused> {
        let engine = (Ipv4Addr::LOCALHOST, port_of(self.data_ports, port)).into();
        let socket = bind().map_err(|e| {
            Refused::new(Code::Internal, format!("cannot open a local UDP port for relayed datagrams: {e}"))
        })?;
        let permit = self.relayed.take(Purpose::Flow, from, None)?;
        let meter = self.meter.clone();
        tokio::spawn(async move {
            let carrying = async {
                let mut connection = switched.connection().await?;
                meter.count(from, &mut connection.stream);
                pass(connection, &socket, Some(engine)).await
            };
            if let Err(e) = carrying.await {
                tracing::debug!(%from, error = %e, "the relayed datagram stream from the peer ended");
            }
            drop(permit);
        });
        Ok(())
    }
}

fn port_of(ports: DataPorts, port: DatagramPort) -> u16 {
    match port {
        DatagramPort::Iptun => ports.iptun,
        DatagramPort::Kcp => ports.kcp,
    }
}

/// Waits until a link has replaced the channel that it has now, or the first that it finds. Whatever ended that channel
/// has probably cut the bridge's connection too.
async fn path_changed(link: Option<Arc<PeerLink>>) {
    let Some(link) = link else { return std::future::pending().await };
    let other_than =
        |old| link.until(move |state| state.machine.chosen().map(|(id, _)| id).filter(|id| Some(*id) != old));
    other_than(Some(other_than(None).await)).await;
}

fn bind() -> io::Result<UdpSocket> {
    let socket = StdSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Copies datagrams between a socket and a stream, in which each has its length in front. Datagrams from the stream go to
/// `to`, or else to the last sender.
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
                // A datagram that cannot be sent is lost like any other.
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
