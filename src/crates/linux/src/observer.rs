//! Implements `kernel::FirewallObserver` for Linux.

use super::{
    LinuxKernel, conntrack, failed,
    ingress::Ingress,
    is_delivered_locally, legacy_iptables,
    netlink::Netlink,
    nft::{self, TraceTable},
    run_with,
    synack::{Sender, TCP_ACK, TCP_SYN, packet},
};
use arctic_core::wire::ip::{TCP, UDP};
use arctic_host::kernel::{
    BoxFuture, Counts, FirewallObserver, ForeignChain, GaugeReading, KernelError, MarkMask, ProbePacket, TABLE_TCP,
    TABLE_TUNNEL, Table, Tracer,
};
use libc::NETLINK_NETFILTER;
use socket2::{Domain, SockFilter, Socket, Type};
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};
use tokio::sync::watch;

const PAYLOAD: &[u8] = b"arctic test\n";
/// The option for an MSS of 1,440 bytes. Some firewalls drop a SYN that has none.
const MSS_OPTION: [u8; 4] = [2, 4, 0x05, 0xa0];
const TCP_PSH: u8 = 0x08;
const CLIENT_SEQUENCE: u32 = 1_000;
const SERVER_SEQUENCE: u32 = 5_000;
const SENDING: &str = "sending a probe";

impl FirewallObserver for LinuxKernel {
    fn can_count(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("checking for named counters", |s| {
            s.can_count = s.can_count || nft::can_count(&s.netfilter)?;
            Ok(s.can_count)
        })
    }

    fn read_gauges(&self) -> BoxFuture<'_, Result<GaugeReading, KernelError>> {
        let changes = *self.firewall_changes().borrow();
        self.run("reading Arctic's nftables counters", move |s| {
            let firewall_version =
                BuildHasherDefault::<DefaultHasher>::default().hash_one((changes, legacy_iptables::layouts()));
            let mut counts = Counts::new();
            for table in [TABLE_TCP, TABLE_TUNNEL] {
                for (name, packets) in nft::read_counters(&s.netfilter, table)? {
                    *counts.entry(name).or_default() += packets;
                }
            }
            Ok(GaugeReading { counts, firewall_version })
        })
    }

    fn firewall_changes(&self) -> watch::Receiver<u64> {
        self.monitor.foreign_changes()
    }

    fn read_chains(&self) -> BoxFuture<'_, Result<Vec<ForeignChain>, KernelError>> {
        let attempted = "listing the chains of the host's firewall";
        // The socket is a new one, so that this neither delays a repair of the tables nor waits for the dump of a large set.
        run_with(Arc::new(Mutex::new(())), attempted, move |()| {
            let netlink = Netlink::open(NETLINK_NETFILTER).map_err(|e| failed(attempted, &e))?;
            Ok([nft::foreign_chains(&netlink)?, legacy_iptables::chains()].concat())
        })
    }

    fn start_trace(&self, table: Table, mask: MarkMask) -> BoxFuture<'_, Result<Box<dyn Tracer>, KernelError>> {
        let exempt_mark = self.exempt_mark.load(Relaxed);
        run_with(Arc::new(Mutex::new(())), "adding a table that counts the probe", move |()| {
            let probe = Probe {
                table: TraceTable::create(table)?,
                mask,
                exempt_mark,
                ingress: None,
                socket: None,
                connections: BTreeSet::new(),
            };
            Ok(Box::new(LinuxTracer(Arc::new(Mutex::new(Some(probe))))) as _)
        })
    }
}

struct LinuxTracer(Arc<Mutex<Option<Probe>>>);

struct Probe {
    mask: MarkMask,
    exempt_mark: u32,
    ingress: Option<Ingress>,
    /// The socket that sends the probe if this host is the client.
    socket: Option<Socket>,
    /// The ends of the TCP connections whose conntrack entries must be deleted.
    connections: BTreeSet<[SocketAddr; 2]>,
    /// This field is last, because the table must drop the probe's packets for as long as the socket can send them.
    table: TraceTable,
}

impl LinuxTracer {
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Probe) -> Result<T, KernelError> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, KernelError>> {
        run_with(self.0.clone(), SENDING, |probe| {
            work(probe.as_mut().ok_or(KernelError::new(SENDING, "it has ended"))?)
        })
    }
}

impl Tracer for LinuxTracer {
    fn read(&self) -> BoxFuture<'_, Result<Counts, KernelError>> {
        self.run(|probe| probe.table.read())
    }

    fn send(
        &self,
        packet: ProbePacket,
        client: SocketAddr,
        dest: SocketAddr,
    ) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run(move |probe| probe.send(packet, client, dest))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        let closing = run_with(self.0.clone(), SENDING, |probe| Ok(probe.take().is_some()));
        Box::pin(async { drop(closing.await) })
    }
}

impl Probe {
    fn send(&mut self, kind: ProbePacket, client: SocketAddr, dest: SocketAddr) -> Result<(), KernelError> {
        if matches!(kind, ProbePacket::Syn | ProbePacket::SynAck) {
            self.connections.insert([client, dest]);
        }
        let built = || build(kind, client, dest).map_err(|e| failed(SENDING, &e));
        let sent = if kind == ProbePacket::Dial {
            self.dial(client, dest)
        } else if kind == ProbePacket::SynAck {
            // In the capture mode input, the SYN has been dropped before conntrack could record its connection.
            let netlink = Netlink::open(NETLINK_NETFILTER).map_err(|e| failed(SENDING, &e))?;
            conntrack::create_marked(&netlink, client, dest, self.mask.carried())?;
            let synack = built()?;
            Sender::open(self.mask.own(), 0).and_then(|sender| sender.send_packet(&synack, client.ip()))
        } else if is_delivered_locally(client.ip())? {
            self.send_from_here(kind, client, dest)
        } else {
            let ingress = self.ingress.take().map_or_else(|| Ingress::open(client.ip(), self.exempt_mark), Ok)?;
            self.ingress.insert(ingress).send(&built()?)
        };
        match sent {
            // These mean that a rule has dropped the packet, or that the probe has ended. The counters show which.
            Err(e) if matches!(e.raw_os_error(), Some(libc::EPERM | libc::EINPROGRESS | libc::ECONNREFUSED)) => Ok(()),
            sent => sent.map_err(|e| failed(SENDING, &e)),
        }
    }

    /// The kernel chooses the source unless `source` has a port.
    fn dial(&mut self, source: SocketAddr, dest: SocketAddr) -> io::Result<()> {
        let socket = self.socket.insert(Socket::new(Domain::for_address(dest), Type::STREAM.nonblocking(), None)?);
        socket.set_mark(self.mask.own())?;
        if source.port() != 0 {
            socket.bind(&source.into())?;
        }
        // The socket discards the SYN-ACK after the firewall has seen it.
        socket.attach_filter(&[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)])?;

        match socket.connect(&dest.into()) {
            // A missing route is no failure of the probe, which then shows that no chain has dropped anything.
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENETUNREACH | libc::EHOSTUNREACH)) => Ok(()),
            connected => connected,
        }
    }

    fn send_from_here(&mut self, kind: ProbePacket, client: SocketAddr, dest: SocketAddr) -> io::Result<()> {
        self.socket = None;
        if kind == ProbePacket::Datagram {
            let socket = UdpSocket::bind(client)?;
            let sent = socket.send_to(PAYLOAD, dest);
            self.socket = Some(socket.into());
            return sent.map(drop);
        }
        let socket = self.socket.insert(Socket::new(Domain::for_address(dest), Type::STREAM.nonblocking(), None)?);
        socket.bind(&client.into())?;
        socket.connect(&dest.into())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        let Ok(netlink) = Netlink::open(NETLINK_NETFILTER) else { return };
        for &[client, dest] in &self.connections {
            if let Err(e) = conntrack::delete_tcp(&netlink, client, dest) {
                tracing::debug!("the connection of a probe stays tracked: {e}");
            }
        }
    }
}

fn build(kind: ProbePacket, client: SocketAddr, dest: SocketAddr) -> io::Result<Vec<u8>> {
    let (from, to) = if kind == ProbePacket::SynAck { (dest, client) } else { (client, dest) };
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let (number, acknowledged, flags, options) = match kind {
        ProbePacket::Syn | ProbePacket::Dial => (CLIENT_SEQUENCE, 0, TCP_SYN, &MSS_OPTION[..]),
        ProbePacket::SynAck => (SERVER_SEQUENCE, CLIENT_SEQUENCE + 1, TCP_SYN | TCP_ACK, &MSS_OPTION[..]),
        ProbePacket::Ack => (CLIENT_SEQUENCE + 1, SERVER_SEQUENCE + 1, TCP_ACK, &[][..]),
        ProbePacket::Request => (CLIENT_SEQUENCE + 1, SERVER_SEQUENCE + 1, TCP_PSH | TCP_ACK, &[][..]),
        ProbePacket::Datagram => {
            let length = (8 + PAYLOAD.len() as u16).to_be_bytes();
            return packet(from.ip(), to.ip(), UDP, [&ports[..], &length, &[0; 2], PAYLOAD].concat());
        }
    };
    let rest = [(5 + options.len() as u8 / 4) << 4, flags, 0xff, 0xff, 0, 0, 0, 0];
    packet(
        from.ip(),
        to.ip(),
        TCP,
        [&ports[..], &number.to_be_bytes(), &acknowledged.to_be_bytes(), &rest, options].concat(),
    )
}
