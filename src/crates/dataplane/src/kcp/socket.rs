//! The UDP sockets of the transport, which send and receive datagrams in batches.

use super::shared::Shared;
use arctic_linux::datagram::{Buffers, Datagrams};
use arctic_transport::{
    Way,
    kcp::{BASE_MTU_BYTES, COMMON_MTU_BYTES, MTU_BYTES, connection::NetworkPath},
};
use std::{io, net::UdpSocket};

/// The most datagrams that leave in one system call (GSO).
pub(super) const BUNDLE_MAX: usize = 44;

/// What goes to a port at which the IP tunnel listens too has this as its fourth byte, by which the kernel tells it from
/// packets of WireGuard's protocol.
const TAG: u8 = 1;

/// Sets it, or takes it away: what had none is then refused, as no datagram of this transport.
pub(super) fn switch_tag(datagram: &mut [u8]) {
    if let Some(tag) = datagram.get_mut(3) {
        *tag ^= TAG;
    }
}

pub(super) struct Socket {
    /// The own one first.
    pub ports: Vec<Datagrams>,
    pub buffers: Buffers,
    out: Vec<u8>,
    pub parts: Vec<(NetworkPath, usize)>,
}

impl Socket {
    pub fn new(own: UdpSocket, beside_tunnel: Option<UdpSocket>) -> io::Result<Self> {
        Ok(Self {
            ports: std::iter::once(own).chain(beside_tunnel).map(Datagrams::new).collect::<io::Result<_>>()?,
            buffers: Buffers::default(),
            out: Vec::with_capacity(BUNDLE_MAX * MTU_BYTES),
            parts: Vec::with_capacity(BUNDLE_MAX),
        })
    }

    /// Whether arrivals wake the driver from now on; where the kernel refuses that, it has to look by the clock.
    pub fn watch(&mut self, watches: bool) -> bool {
        self.ports.iter_mut().try_for_each(|port| port.watch(watches)).is_ok() && watches
    }

    pub async fn readable(&self) {
        let _ = match &self.ports[..] {
            [own, beside_tunnel] => tokio::select! {
                biased;
                ready = own.readable() => ready,
                ready = beside_tunnel.readable() => ready,
            },
            ports => ports[0].readable().await,
        };
    }

    /// At which port something was received; `None` if nothing is there.
    pub fn receive(&mut self) -> Option<u16> {
        self.ports.iter().find_map(|port| match port.receive(&mut self.buffers) {
            Ok(()) => Some(port.port()),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => None,
            Err(e) => {
                // News of an earlier datagram, for example that its port is closed.
                tracing::trace!("cannot receive kcp datagrams: {e}");
                None
            }
        })
    }

    /// By which datagrams leave for a path.
    fn port(&self, path: &NetworkPath) -> &Datagrams {
        let known = path.local.and_then(|local| self.ports.iter().find(|port| port.port() == local.port()));
        known.unwrap_or(&self.ports[0])
    }

    /// Takes the next datagrams from the machine; whether there are any.
    pub fn fill(&mut self, shared: &Shared) -> bool {
        self.out.clear();
        self.parts.clear();
        let now = shared.now();
        shared.run_as_driver(|state| {
            while self.parts.len() < BUNDLE_MAX {
                let before = self.out.len();
                if let Some((path, datagram)) = state.others.leaving.pop_front() {
                    self.out.extend_from_slice(&datagram);
                    self.parts.push((path, datagram.len()));
                    continue;
                }
                let Some(path) = state.endpoint.poll_transmit(now, &mut self.out) else { break };
                if state.beside_tunnel.contains(&path.remote) {
                    switch_tag(&mut self.out[before..]);
                }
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

    /// Sends them, datagrams of one size to one place in one call. What the kernel refuses is lost like on the way.
    pub async fn flush(&self) {
        let (mut at, mut parts) = (0, self.parts.as_slice());
        while let Some(&(path, size)) = parts.first() {
            let bundle = self.port(&path).train_max();
            let mut count = parts.iter().take_while(|part| **part == (path, size)).count().min(bundle);
            let mut bytes = count * size;
            // The last of a bundle may be shorter. A probe goes alone: a bundle that the kernel refuses would be the last one.
            if let Some(&(other, shorter)) = parts.get(count)
                && other == path
                && shorter < size
                && (2..bundle).contains(&count)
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
        // In fragments a probe would cross a path that is too narrow. Short datagrams fit either way.
        if size > BASE_MTU_BYTES / 2
            && let Err(e) = port.allow_fragments(size <= COMMON_MTU_BYTES)
        {
            return tracing::debug!("cannot send kcp datagrams to {}: {e}", path.remote);
        }
        let mut sent = port.send(way, contents, size).await;
        if contents.len() > size && sent.as_ref().is_err_and(|e| e.kind() != io::ErrorKind::AddrNotAvailable) {
            // The device does not take bundles, or not of this size.
            sent = Ok(());
            for datagram in contents.chunks(size) {
                sent = sent.and(port.send(way, datagram, size).await);
            }
            if sent.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::EMSGSIZE)) {
                // It has become narrower, and takes bundles of the size that is found next.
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
    async fn bundles_outlive_a_source_address() {
        let remote: SocketAddr = "[::1]:9".parse().unwrap();
        if !sockets::local_addresses().unwrap().contains(&remote.ip()) {
            return;
        }
        let socket = Socket::new(sockets::wan_datagrams(0, 0).unwrap(), None).unwrap();
        let bundle = socket.ports[0].train_max();
        assert!(bundle > 1);
        let local = Some("[2001:db8::77]:9".parse().unwrap());
        socket.send(NetworkPath { remote, local }, 100, &[7; 300]).await;
        assert_eq!(socket.ports[0].train_max(), bundle);
    }
}
