//! What the sessions and the IP tunnel need from their host, which is either Linux or the simulator (simulation.md §1).
//!
//! These are enums and not traits, so that the packet path on Linux has no virtual call and no boxed future.

use arctic_core::{
    model::{PeerId, UnixTime, Way},
    routing::PeerPath,
};
use arctic_host::{
    env::{BoxFuture, BoxStream, Clock, EgressWatch, SystemClock},
    inline::Wire,
    kernel::{KernelError, MarkMask},
};
use arctic_linux::{
    conntrack::{self, Entry},
    datagram::path_mtu,
    names::look_up_by,
    sockets,
    tun::{NAME_START, Tun},
    wire::{self, LinuxWire},
};
use arctic_transport::iptun::DEVICE_MTU;
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
};
use tokio::task::spawn_blocking;

const SIMULATED_DEVICE_INDEX: u32 = 1000;

/// A simulated host, as one engine sees it.
pub trait Simulator: Send + Sync {
    fn unix(&self) -> UnixTime;
    fn address(&self) -> IpAddr;
    fn look_up(&self, name: &str) -> io::Result<Vec<IpAddr>>;
    /// Binds a UDP port, or any free one for port 0. The newest socket on a port receives its datagrams.
    fn bind(&self, port: u16) -> Box<dyn SimulatedSocket>;
    /// Opens a connection to a peer's engine. It simulates the TLS connection that carries a session where UDP is blocked.
    fn connect(&self, peer: PeerId, path: PeerPath) -> BoxFuture<'_, io::Result<BoxStream>>;
    fn accept(&self) -> BoxFuture<'_, (PeerId, BoxStream)>;
    fn device_readable(&self) -> BoxFuture<'_, ()>;
    fn read_frame(&self) -> Option<Vec<u8>>;
    fn write_frame(&self, frame: &[u8]);
    fn conntrack(&self) -> Vec<Entry>;
    fn wire(&self) -> Arc<dyn Wire>;
}

pub trait SimulatedSocket: Send + Sync {
    fn send(&self, to: SocketAddr, hop_limit: Option<u8>, datagram: &[u8]);
    fn receive(&self) -> BoxFuture<'_, (Way, Vec<u8>)>;
}

#[derive(Clone, Default)]
pub(crate) enum Platform {
    #[default]
    Linux,
    Simulated(Arc<dyn Simulator>),
}

/// A UDP socket that is bound, but that no task reads yet.
pub(crate) enum Bound {
    Linux(UdpSocket),
    Simulated(Box<dyn SimulatedSocket>),
}

impl Platform {
    /// Returns whether the TCP proxy and the `tcp` transport are available. They need the kernel's sockets, so a simulation lacks
    /// them.
    pub(crate) fn has_tcp_proxy(&self) -> bool {
        matches!(self, Self::Linux)
    }

    pub(crate) fn unix(&self) -> UnixTime {
        match self {
            Self::Linux => SystemClock::new().unix(),
            Self::Simulated(host) => host.unix(),
        }
    }

    pub(crate) fn local_addresses(&self) -> io::Result<BTreeSet<IpAddr>> {
        match self {
            Self::Linux => sockets::local_addresses(),
            Self::Simulated(host) => Ok([host.address()].into()),
        }
    }

    pub(crate) async fn look_up(&self, name: &str, egress: &EgressWatch) -> io::Result<Vec<IpAddr>> {
        match self {
            Self::Linux => look_up_by(name, egress).await,
            Self::Simulated(host) => host.look_up(name),
        }
    }

    pub(crate) fn bind(&self, port: u16, mark: u32) -> io::Result<Bound> {
        match self {
            Self::Linux => sockets::wan_datagrams(port, mark).map(Bound::Linux),
            Self::Simulated(host) => Ok(Bound::Simulated(host.bind(port))),
        }
    }

    pub(crate) fn path_mtu(&self, remote: SocketAddr, mark: u32) -> io::Result<u32> {
        match self {
            Self::Linux => path_mtu(remote, mark),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub(crate) fn create_device(&self) -> io::Result<Device> {
        match self {
            Self::Linux => Tun::create(DEVICE_MTU).map(Device::Linux),
            Self::Simulated(host) => Ok(Device::Simulated(host.clone())),
        }
    }

    pub(crate) fn open_wire(&self, own_mark: u32) -> io::Result<Arc<dyn Wire>> {
        match self {
            Self::Linux => Ok(Arc::new(LinuxWire::open(MarkMask::new(own_mark).ok_or(io::ErrorKind::InvalidInput)?)?)),
            Self::Simulated(host) => Ok(host.wire()),
        }
    }

    /// Removes what an agent that was an inline server has left in the kernel.
    pub(crate) async fn remove_wire(&self) {
        match self {
            Self::Linux => {
                if let Err(e) = self.blocking(wire::remove_all).await {
                    tracing::debug!("cannot look for the rules of an inline server: {e}");
                }
            }
            Self::Simulated(host) => host.wire().remove(),
        }
    }

    pub(crate) async fn list_flows(
        &self,
        mask: Option<MarkMask>,
        is_selected: fn(&Entry) -> bool,
    ) -> Result<Vec<Entry>, KernelError> {
        match self {
            Self::Linux => self.blocking(move || conntrack::list_packet_flows(mask, is_selected)).await,
            Self::Simulated(host) => Ok(host.conntrack().into_iter().filter(is_selected).collect()),
        }
    }

    /// Runs work that may block. A simulation uses no other thread for it, because it could then not be replayed.
    pub(crate) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Self::Linux = self else { return work() };
        match spawn_blocking(work).await.map_err(|e| e.try_into_panic()) {
            Ok(done) => done,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and is about to drop this task too.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

pub(crate) enum Device {
    Linux(Tun),
    Simulated(Arc<dyn Simulator>),
}

impl Device {
    /// Returns the name and the index of the device, or fails if it has disappeared.
    pub(crate) fn check(&self) -> io::Result<(String, u32)> {
        match self {
            Self::Linux(tun) => tun.check().map(|()| (tun.name().to_owned(), tun.index())),
            Self::Simulated(_) => Ok((format!("{NAME_START}0"), SIMULATED_DEVICE_INDEX)),
        }
    }

    pub(crate) fn joins_datagrams(&self) -> bool {
        matches!(self, Self::Linux(tun) if tun.joins_datagrams())
    }

    pub(crate) async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Linux(tun) => tun.readable().await?,
            Self::Simulated(host) => host.device_readable().await,
        }
        Ok(())
    }

    pub(crate) fn try_read(&self, mut frame: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Linux(tun) => tun.try_read(frame),
            Self::Simulated(host) => io::Write::write(&mut frame, &host.read_frame().ok_or(io::ErrorKind::WouldBlock)?),
        }
    }

    pub(crate) fn write(&self, frame: &[u8]) -> io::Result<()> {
        match self {
            Self::Linux(tun) => tun.write(frame)?,
            Self::Simulated(host) => host.write_frame(frame),
        }
        Ok(())
    }
}
