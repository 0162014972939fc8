//! A TCP listener whose replies leave by the uplink on which a connection arrived.
//!
//! The kernel sends the SYN-ACK before the agent sees the connection. Each uplink therefore gets a listening socket of
//! its own, which is bound to its interface. The kernel prefers that socket, and its connections inherit the binding.

use super::{egress, sockets};
use arctic_core::model::InterfaceId;
use arctic_host::env::EgressWatch;
use socket2::{SockRef, Socket};
use std::{collections::BTreeMap, future::poll_fn, io, net::SocketAddr, task::Poll};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Mutex,
};

pub struct UplinkListener {
    /// The socket for all other interfaces.
    unbound: TcpListener,
    open: Box<dyn Fn(SocketAddr) -> io::Result<Socket> + Send + Sync>,
    state: Mutex<State>,
}

struct State {
    egress: EgressWatch,
    bound: BTreeMap<InterfaceId, TcpListener>,
    /// Counts the connections, so that the sockets take turns.
    turn: usize,
}

impl UplinkListener {
    /// `open` creates a socket with the same options as `unbound`.
    pub(crate) fn new(
        unbound: TcpListener,
        mut egress: EgressWatch,
        open: impl Fn(SocketAddr) -> io::Result<Socket> + Send + Sync + 'static,
    ) -> Self {
        egress.mark_changed();
        Self { unbound, open: Box::new(open), state: Mutex::new(State { egress, bound: BTreeMap::new(), turn: 0 }) }
    }

    /// Extends a listener from [`sockets::wan_listener`].
    pub fn for_data_plane(unbound: TcpListener, mark: u32, egress: EgressWatch) -> Self {
        Self::new(unbound, egress, move |addr| egress::wan_socket(addr, mark))
    }

    /// Waits for the next connection. No connection is lost if the future is dropped.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let State { egress, bound, turn } = &mut *self.state.lock().await;
        *turn = (*turn + 1) % (bound.len() + 1);
        loop {
            let accepting = poll_fn(|cx| {
                let sockets = bound.values().chain([&self.unbound]).cycle().skip(*turn).take(bound.len() + 1);
                sockets.map(|socket| socket.poll_accept(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            tokio::select! {
                biased;
                Ok(()) = egress.changed() => {}
                accepted = accepting => return accepted,
            }
            let uplinks: Vec<_> = egress.borrow().links.iter().flatten().map(|link| link.index).collect();
            let mut before = std::mem::take(bound);
            for uplink in uplinks {
                match before.remove(&uplink).map_or_else(|| self.listen_on(uplink), Ok) {
                    Ok(socket) => drop(bound.insert(uplink, socket)),
                    Err(e) => tracing::warn!(
                        "cannot listen on the uplink with the interface index {uplink}, so replies to its TCP \
                         connections follow the routing table: {e}"
                    ),
                }
            }
        }
    }

    /// Opens a listener on one uplink. The main socket allows port reuse only meanwhile, so a second agent still finds the port
    /// in use.
    fn listen_on(&self, uplink: InterfaceId) -> io::Result<TcpListener> {
        let (addr, unbound) = (self.unbound.local_addr()?, SockRef::from(&self.unbound));
        let socket = (self.open)(addr)?;
        if addr.is_ipv6() {
            socket.set_only_v6(unbound.only_v6()?)?;
        }
        egress::bind(&socket, Some(uplink))?;
        socket.set_reuse_port(true)?;
        unbound.set_reuse_port(true)?;
        let listening = sockets::listen(socket, addr);
        unbound.set_reuse_port(false).and(listening)
    }
}
