//! Renews the liveness elements, which tell the rules that the agent is running.
//!
//! A rule renews them when it sees a datagram of the agent. That waits for no other request, and commits no transaction, after
//! each of which a running `nft` would have to read the whole ruleset again.

use super::{Batch, DELSETELEM, NEWSETELEM, add_elements};
use crate::{
    netlink::{NLM_F_ACK, NLM_F_CREATE, Netlink},
    sockets::set_priority,
};
use arctic_host::kernel::{Elements, KernelError, RENEWING_PRIORITY, Set, TABLE_TCP, TABLE_TUNNEL, Table, sets};
use libc::NETLINK_NETFILTER;
use socket2::{Domain, Socket, Type};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Once,
};

pub(crate) const RENEWING: &str = "renewing the agent's liveness element in nftables";

pub(crate) struct Liveness {
    socket: Socket,
    netlink: Netlink,
    tables: Tables,
    warning: Once,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tables {
    /// They are missing or those of an earlier process, so they may have no rule for the datagram.
    Inherited,
    WithElements,
    WithoutElements,
}

impl Liveness {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking().cloexec(), None)?;
        Ok(Self { socket, netlink: Netlink::open(NETLINK_NETFILTER)?, tables: Tables::Inherited, warning: Once::new() })
    }

    /// Notes which tables this process has written, or that it has removed them.
    pub(crate) fn follow(&mut self, written: Option<&[Table; 2]>) {
        let has_elements = |table: &Table| table.sets.iter().any(|set| set.name == sets::LIVENESS);
        self.tables = match written {
            None => Tables::Inherited,
            Some(tables) if tables.iter().any(has_elements) => Tables::WithElements,
            Some(_) => Tables::WithoutElements,
        };

        // A rewrite keeps the elements with their timers.
        if let Some(Err(e)) = written.map(|_| self.renew()) {
            tracing::warn!("{e}");
        }
    }

    pub(crate) fn renew(&self) -> Result<(), KernelError> {
        match self.tables {
            Tables::WithElements => self.send_datagram().or_else(|e| {
                self.warning.call_once(|| {
                    tracing::warn!(
                        "cannot send a datagram to 127.0.0.1 ({e}), so the agent commits an nftables transaction every 3 s \
                         instead; check that the interface lo is up and has that address"
                    );
                });
                self.replace_elements()
            }),
            Tables::WithoutElements => Ok(()),
            Tables::Inherited => self.replace_elements(),
        }
    }

    /// The socket sends to itself, so that no other program gets the datagram while the rules are missing.
    fn send_datagram(&self) -> io::Result<()> {
        if self.socket.local_addr()?.as_socket().is_some_and(|address| address.port() == 0) {
            set_priority(&self.socket, RENEWING_PRIORITY)?;
            self.socket.set_recv_buffer_size(0)?;
            self.socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        }
        if self.socket.peer_addr().is_err() {
            self.socket.connect(&self.socket.local_addr()?)?;
        }

        match self.socket.send(&[]) {
            // The last rule that needs the datagram drops it.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            sent => sent.map(drop),
        }
    }

    fn replace_elements(&self) -> Result<(), KernelError> {
        self.replace_elements_in(TABLE_TCP).and(self.replace_elements_in(TABLE_TUNNEL))
    }

    /// Adding an element that exists does not reset its timer, so this deletes it first. The first message ensures that there is one
    /// to delete.
    fn replace_elements_in(&self, table: &str) -> Result<(), KernelError> {
        let set = Set::new(sets::LIVENESS, Elements::Liveness);
        let mut batch = Batch::new();
        add_elements(&mut batch, NEWSETELEM, NLM_F_CREATE, table, &set);
        add_elements(&mut batch, DELSETELEM, 0, table, &set);
        add_elements(&mut batch, NEWSETELEM, NLM_F_CREATE | NLM_F_ACK, table, &set);
        batch.commit(&self.netlink, RENEWING)
    }
}
