//! Carries the datagrams of `kcp` and the IP tunnel over TCP where UDP does not get through (cluster.md §12).
//!
//! The engine sends them to a loopback socket, from which a *bridge* copies them into a connection to the peer. The
//! peer's agent hands them to its own engine in the same way.

use super::Reachability;
use arctic_core::{
    model::{DataPorts, Mono, PeerId, lock},
    wire::detour::DatagramPort,
};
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
pub(super) struct Bridges(Mutex<BTreeMap<(PeerId, DatagramPort), Bridge>>);

struct Bridge {
    at: SocketAddr,
    asked: Mono,
    work: AbortOnDropHandle<()>,
}

/// Returns the local address of the bridge to the peer, and opens the bridge if there is none.
pub fn open(agent: &Arc<Reachability>, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
    let now = agent.clock.mono();
    let mut bridges = lock(&agent.released.bridges.0);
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
    let weak = Arc::downgrade(agent);
    let is_wanted = move |this: &Arc<Reachability>| {
        let asked = lock(&this.released.bridges.0).get(&(peer, port)).map(|bridge| bridge.asked);
        asked.is_some_and(|at| this.clock.mono() - at < ASKED_WITHIN) && this.is_trusted(peer)
    };
    let work = tokio::spawn(async move {
        let unwanted = || async {
            while weak.upgrade().filter(is_wanted).is_some() {
                sleep(ASKED_WITHIN).await;
            }
        };
        while let Some(this) = weak.upgrade().filter(is_wanted) {
            // Reconnect when the link replaces its channel, because whatever ended that has probably cut this connection too.
            let replaced = this.clone().channel_replaced(peer);
            let carrying = async { pass(this.open_datagrams(peer, port).await?, &socket, None).await };
            tokio::select! {
                biased;
                () = unwanted() => return,
                () = replaced => continue,
                Err(e) = carrying => tracing::debug!(%peer, error = %e, "cannot carry datagrams to the peer over TCP"),
            }
            sleep(RETRY).await;
        }
    });
    bridges.insert((peer, port), Bridge { at, asked: now, work: AbortOnDropHandle::new(work) });
    Some(at)
}

/// Joins the connection of a peer's bridge to the engine at a local port. The future runs until the connection ends.
pub fn accept<S: AsyncRead + AsyncWrite>(
    from: PeerId,
    port: u16,
    connection: impl Future<Output = io::Result<S>>,
) -> io::Result<impl Future<Output = ()>> {
    let socket = bind()?;
    Ok(async move {
        let carrying = async { pass(connection.await?, &socket, Some((Ipv4Addr::LOCALHOST, port).into())).await };
        if let Err(e) = carrying.await {
            tracing::debug!(%from, error = %e, "the relayed datagram stream from the peer ended");
        }
    })
}

pub fn port_of(ports: DataPorts, port: DatagramPort) -> u16 {
    match port {
        DatagramPort::Iptun => ports.iptun,
        DatagramPort::Kcp => ports.kcp,
    }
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
