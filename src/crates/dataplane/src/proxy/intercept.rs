//! The TProxy listeners, which accept captured TCP connections.

use super::{exit::ACCEPT_RETRY, synack::SynAckGate};
use crate::{
    lifecycle::{Lifecycle, Phase},
    stats::{Counters, Refusal},
};
use arctic_host::env::InterceptPorts;
use arctic_linux::sockets;
use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};
use tokio::{net::TcpListener, time::sleep};

/// The error for a TProxy listener that cannot be opened at this address.
pub(crate) struct ListenError {
    pub addr: SocketAddr,
    pub source: io::Error,
}

struct Listener {
    tcp: TcpListener,
    addr: SocketAddr,
}

/// The transparent listeners, one for each address family.
pub(crate) struct Intercept {
    v4: Listener,
    v6: Option<Listener>,
}

impl Intercept {
    pub fn listen(mark: u32) -> Result<Self, ListenError> {
        let v4 = Listener::new((Ipv4Addr::LOCALHOST, 0).into(), mark)?;
        // A transparent socket can bind to an address that does not exist, so this works even while IPv6 is disabled.
        match Listener::new((Ipv6Addr::LOCALHOST, 0).into(), mark) {
            Err(ListenError { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
                tracing::info!("this kernel does not support IPv6, so only IPv4 traffic is captured");
                Ok(Self { v4, v6: None })
            }
            v6 => Ok(Self { v4, v6: Some(v6?) }),
        }
    }

    pub fn ports(&self) -> InterceptPorts {
        InterceptPorts { v4: self.v4.addr.port(), v6: self.v6.as_ref().map(|v6| v6.addr.port()) }
    }

    /// Spawns the loops that accept captured connections until a reload or shutdown.
    pub fn accept(self, gate: &Arc<SynAckGate>, counters: &Arc<Counters>, lifecycle: &Lifecycle) {
        for listener in [Some(self.v4), self.v6].into_iter().flatten() {
            lifecycle.spawn_acceptor(accept(listener, gate.clone(), counters.clone(), lifecycle.clone()));
        }
    }
}

impl Listener {
    fn new(addr: SocketAddr, mark: u32) -> Result<Self, ListenError> {
        let failed = |source| ListenError { addr, source };
        let tcp = sockets::transparent_listener(addr, mark).map_err(failed)?;
        let addr = tcp.local_addr().map_err(failed)?;
        Ok(Self { tcp, addr })
    }
}

async fn accept(listener: Listener, gate: Arc<SynAckGate>, counters: Arc<Counters>, lifecycle: Lifecycle) {
    while let Some(accepted) = lifecycle.run_until(Phase::refuses_clients, listener.tcp.accept()).await {
        match accepted.and_then(|(client, source)| Ok((client.local_addr()?, client, source))) {
            // Loopback traffic is never captured, so this client connected to the listener directly. Forwarding the
            // connection would create a loop.
            Ok((dest, _, source)) if dest == listener.addr || dest.ip().to_canonical().is_loopback() => {
                counters.refuse(Refusal::NotCaptured, format_args!("{source} to {dest}"));
            }
            Ok((dest, client, source)) => gate.admit(client, canonical(source), canonical(dest)),
            Err(e) => {
                counters.refuse(Refusal::Busy, format_args!("cannot accept a captured connection: {e}"));
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}
