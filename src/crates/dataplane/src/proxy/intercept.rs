//! Where captured connections arrive.

use crate::{Core, EngineError, counters::Refusal, limits::ACCEPT_RETRY, source};
use arctic_host::env::InterceptPorts;
use arctic_linux::sockets;
use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

struct Listener {
    tcp: TcpListener,
    addr: SocketAddr,
}

/// The transparent listeners, one a family.
pub(crate) struct Intercept {
    v4: Listener,
    v6: Option<Listener>,
}

impl Intercept {
    pub fn listen(mark: u32) -> Result<Self, EngineError> {
        let v4 = Listener::new((Ipv4Addr::LOCALHOST, 0).into(), mark)?;
        // A transparent socket is bound even to an address that is not there, as while IPv6 is switched off.
        match Listener::new((Ipv6Addr::LOCALHOST, 0).into(), mark) {
            Err(EngineError::Intercept { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
                tracing::info!("this kernel has no IPv6: only IPv4 is captured");
                Ok(Self { v4, v6: None })
            }
            v6 => Ok(Self { v4, v6: Some(v6?) }),
        }
    }

    pub fn ports(&self) -> InterceptPorts {
        InterceptPorts { v4: self.v4.addr.port(), v6: self.v6.as_ref().map(|v6| v6.addr.port()) }
    }

    /// Carries the connections that arrive, until the engine retires or stops.
    pub fn accept(self, core: &Arc<Core>) {
        for listener in [Some(self.v4), self.v6].into_iter().flatten() {
            core.tasks.spawn(accept(core.clone(), listener));
        }
    }
}

impl Listener {
    fn new(addr: SocketAddr, mark: u32) -> Result<Self, EngineError> {
        let failed = |source| EngineError::Intercept { addr, source };
        let tcp = sockets::transparent_listener(addr, mark).map_err(failed)?;
        let addr = tcp.local_addr().map_err(failed)?;
        Ok(Self { tcp, addr })
    }
}

async fn accept(core: Arc<Core>, listener: Listener) {
    while let Some(accepted) = core.closed.run_until_cancelled(listener.tcp.accept()).await {
        match accepted.and_then(|(client, source)| Ok((client.local_addr()?, client, source))) {
            Ok((dest, client, source)) => intercepted(&core, listener.addr, client, source, dest),
            Err(e) => {
                core.counters.refuse(Refusal::Busy, format_args!("cannot accept a captured connection: {e}"));
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

fn intercepted(core: &Arc<Core>, listener: SocketAddr, client: TcpStream, source: SocketAddr, dest: SocketAddr) {
    // Nothing for loopback is ever captured, so this one dialled the listener: carried, it would come back here.
    if dest == listener || dest.ip().to_canonical().is_loopback() {
        return core.counters.refuse(Refusal::NotCaptured, format_args!("{source} to {dest}"));
    }
    let canonical = |a: SocketAddr| SocketAddr::new(a.ip().to_canonical(), a.port());
    core.spawn(source::carry(core.clone(), client, canonical(source), canonical(dest)));
}
