//! The UDP sockets of the kcp transport, which send and receive datagrams in batches.

use super::shared::Shared;
use arctic_compat::{kcp::connection::NetworkPath, traversal::wire::Kind};
use arctic_linux::datagram::{Buffers, Datagrams};
use arctic_transport::{
    Way,
    kcp::{BASE_MTU_BYTES, COMMON_MTU_BYTES, MTU_BYTES},
};
use std::{io, net::UdpSocket};

/// The most datagrams that are sent in one system call (GSO).
pub(super) const BATCH_MAX: usize = 44;

pub(super) struct Socket {
    /// The UDP sockets of the kcp transport. The first is on its own port, and any other shares the IP tunnel's port.
    pub ports: Vec<Datagrams>,
    pub buffers: Buffers,
    out: Vec<u8>,
    pub parts: Vec<(NetworkPath, usize)>,
}

impl Socket {
    pub fn new(own: UdpSocket, on_tunnel_port: Option<UdpSocket>) -> io::Result<Self> {
        Ok(Self {
            ports: std::iter::once(own).chain(on_tunnel_port).map(Datagrams::new).collect::<io::Result<_>>()?,
            buffers: Buffers::default(),
            out: Vec::with_capacity(BATCH_MAX * MTU_BYTES),
            parts: Vec::with_capacity(BATCH_MAX),
        })
    }

    /// Sets whether arriving kcp datagrams wake the task that reads the sockets, and returns whether they now do. If
    /// not, that task must poll on a timer.
    pub fn watch(&mut self, watches: bool) -> bool {
        self.ports.iter_mut().try_for_each(|port| port.watch(watches)).is_ok() && watches
    }

    pub async fn readable(&self) {
        let _ = match &self.ports[..] {
            [own, on_tunnel_port] => tokio::select! {
                biased;
                ready = own.readable() => ready,
                ready = on_tunnel_port.readable() => ready,
            },
            ports => ports[0].readable().await,
        };
    }

    /// Receives a batch of kcp datagrams and returns the local port on which it arrived, or `None` if no datagram is
    /// waiting.
    pub fn receive(&mut self) -> Option<u16> {
        self.ports.iter().find_map(|port| match port.receive(&mut self.buffers) {
            Ok(()) => Some(port.port()),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => None,
            Err(e) => {
                // This is an error about an earlier datagram, such as ICMP port unreachable.
                tracing::trace!("cannot receive kcp datagrams: {e}");
                None
            }
        })
    }

    /// Returns the local UDP socket from which to send kcp datagrams on a path to a peer.
    fn port(&self, path: &NetworkPath) -> &Datagrams {
        let known = path.local.and_then(|local| self.ports.iter().find(|port| port.port() == local.port()));
        known.unwrap_or(&self.ports[0])
    }

    /// Collects the next outgoing datagrams from the kcp state machine, and returns whether there are any.
    pub fn fill(&mut self, shared: &Shared) -> bool {
        self.out.clear();
        self.parts.clear();
        let now = shared.now();
        shared.run_as_driver(|state| {
            while self.parts.len() < BATCH_MAX {
                let before = self.out.len();
                if let Some((path, datagram)) = state.others.leaving.pop_front() {
                    self.out.extend_from_slice(&datagram);
                    self.parts.push((path, datagram.len()));
                    continue;
                }
                let Some(path) = state.endpoint.poll_transmit(now, &mut self.out) else { break };
                if path.local.is_some_and(|local| self.ports.iter().all(|port| port.port() != local.port())) {
                    state.others.send(path, &self.out[before..]);
                    self.out.truncate(before);
                    continue;
                }
                self.parts.push((path, self.out.len() - before));
            }
        });
        !self.parts.is_empty()
    }

    /// Sends the collected datagrams, with one system call for each run of the same size and path. Datagrams that the
    /// kernel rejects count as packet loss.
    pub async fn flush(&self) {
        let (mut at, mut parts) = (0, self.parts.as_slice());
        while let Some(&(path, size)) = parts.first() {
            let batch = self.port(&path).train_max();
            let mut count = parts.iter().take_while(|part| **part == (path, size)).count().min(batch);
            let mut bytes = count * size;
            // The last datagram of a batch may be shorter. An MTU probe is sent alone, because a rejected batch would
            // disable GSO.
            if let Some(&(other, shorter)) = parts.get(count)
                && other == path
                && shorter < size
                && (2..batch).contains(&count)
            {
                count += 1;
                bytes += shorter;
            }
            self.send(path, size, &self.out[at..at + bytes]).await;
            at += bytes;
            parts = &parts[count..];
        }
    }

    async fn send(&self, path: NetworkPath, size: usize, contents: &[u8]) {
        let port = self.port(&path);
        let way = Way { remote: path.remote, local: path.local.map(|local| local.ip()) };
        // A fragmented MTU probe would wrongly succeed on a path with a smaller MTU. Short datagrams fit regardless.
        // A relayed datagram may come from a peer that does not probe.
        let fragmented_max = if Kind::of(contents).is_some() { COMMON_MTU_BYTES } else { BASE_MTU_BYTES };
        if size > BASE_MTU_BYTES / 2
            && let Err(e) = port.allow_fragments(size <= fragmented_max)
        {
            return tracing::debug!("cannot send kcp datagrams to {}: {e}", path.remote);
        }
        let mut sent = port.send(way, contents, size).await;
        if contents.len() > size && sent.as_ref().is_err_and(|e| e.kind() != io::ErrorKind::AddrNotAvailable) {
            // The device does not support GSO, or not with this segment size.
            sent = Ok(());
            for datagram in contents.chunks(size) {
                sent = sent.and(port.send(way, datagram, size).await);
            }
            if sent.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::EMSGSIZE)) {
                // The path MTU has shrunk, so GSO will work again with the next datagram size.
                port.try_trains_again();
            }
        }
        if let Err(e) = sent {
            tracing::trace!("some kcp datagrams to {} could not be sent: {e}", path.remote);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_linux::sockets;
    use std::net::SocketAddr;

    #[tokio::test]
    async fn an_unavailable_source_address_does_not_disable_gso() {
        let remote: SocketAddr = "[::1]:9".parse().unwrap();
        if !sockets::local_addresses().unwrap().contains(&remote.ip()) {
            return;
        }
        let socket = Socket::new(sockets::wan_datagrams(0, 0).unwrap(), None).unwrap();
        let batch = socket.ports[0].train_max();
        assert!(batch > 1);
        let local = Some("[2001:db8::77]:9".parse().unwrap());
        socket.send(NetworkPath { remote, local }, 100, &[7; 300]).await;
        assert_eq!(socket.ports[0].train_max(), batch);
    }
}
