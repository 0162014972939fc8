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
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout_at},
};

/// How long the old listener lets clients finish their handshakes at a reload. It outlasts the half-open connections whose
/// SYN-ACK is held back, because the kernel resets a repeated SYN that meets one whose listener has closed.
const LAST_HANDSHAKES: Duration = Duration::from_millis(1300);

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
    pub(crate) fn listen(mark: u32) -> Result<Self, ListenError> {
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

    pub(crate) fn ports(&self) -> InterceptPorts {
        InterceptPorts { v4: self.v4.addr.port(), v6: self.v6.as_ref().map(|v6| v6.addr.port()) }
    }

    /// Spawns the loops that accept captured connections until a reload or shutdown.
    pub(crate) fn accept(self, gate: &Arc<SynAckGate>, counters: &Arc<Counters>, lifecycle: &Lifecycle) {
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

async fn accept(
    Listener { tcp, addr }: Listener,
    gate: Arc<SynAckGate>,
    counters: Arc<Counters>,
    lifecycle: Lifecycle,
) {
    let refusals = counters.clone();
    let admit = move |(client, source): (TcpStream, SocketAddr)| {
        match client.local_addr()? {
            // Loopback traffic is never captured, so this client connected to the listener directly. Forwarding the
            // connection would create a loop.
            dest if dest == addr || dest.ip().to_canonical().is_loopback() => {
                refusals.refuse(Refusal::NotCaptured, format_args!("{source} to {dest}"));
            }
            dest => gate.admit(client, canonical(source), canonical(dest)),
        }
        Ok(())
    };
    let report = move |e| counters.refuse(Refusal::Busy, format_args!("cannot accept a captured connection: {e}"));
    while let Some(accepted) = lifecycle.run_until(Phase::refuses_clients, tcp.accept()).await {
        if let Err(e) = accepted.and_then(&admit) {
            report(e);
            sleep(ACCEPT_RETRY).await;
        }
    }
    if !lifecycle.phase().is_stopping() {
        // Accept the last clients in the background. The new process listens on another port, so the reload need not wait.
        lifecycle.spawn_flow(async move { accept_last(tcp, admit).await.unwrap_or_else(report) });
    }
}

/// Accepts the clients that already have their SYN-ACK, whom closing the listener would reset.
async fn accept_last(
    tcp: TcpListener,
    mut admit: impl FnMut((TcpStream, SocketAddr)) -> io::Result<()>,
) -> io::Result<()> {
    sockets::drop_syns(&tcp)?;
    let end = Instant::now() + LAST_HANDSHAKES;
    while let Ok(accepted) = timeout_at(end, tcp.accept()).await {
        admit(accepted?)?;
    }
    Ok(())
}

fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listener_that_closes_accepts_its_connected_clients_and_no_later_ones() {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (addr, mut admitted) = (tcp.local_addr().unwrap(), vec![]);
        let early = TcpStream::connect(addr).await.unwrap();
        let closing = accept_last(tcp, |(_, source)| {
            admitted.push(source);
            Ok(())
        });
        tokio::select! {
            biased;
            closed = closing => match closed {
                Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                    return crate::tests::skip("CAP_NET_ADMIN, which its kernel requires for a filter on a TCP socket");
                }
                closed => closed.unwrap(),
            },
            late = TcpStream::connect(addr) => panic!("a later SYN was answered: {late:?}"),
        }
        assert_eq!(admitted, [early.local_addr().unwrap()]);
    }
}
