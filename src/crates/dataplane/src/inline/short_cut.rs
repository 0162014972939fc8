//! Hands a TCP connection to the proxy once its real handshake has shown that this changes nothing.
//!
//! The SYN and the SYN-ACK travel as packets. Each agent then creates a *stand-in*, which is a socket in the state of the remote
//! end, and tests that it can exchange segments with the local program's socket. A stand-in that fails its test has
//! acknowledged nothing, so the connection can still go on as packets.

use super::{
    Running,
    packets::{HeldPacket, Packet},
};
use crate::proxy::short_cuts::Next;
use arctic_core::{
    model::{Doubt, Mono, TokenBucket, lock},
    wire::{inline::Tag, ip::TcpEnd},
};
use arctic_linux::{
    conntrack::Tuple,
    sockets::{Received, StandIn},
    wire::{LinuxWire, Side},
};
use arctic_transport::inline::segment::{Kind, sender_of};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// New connections take the short cut at this interval on average, after a burst. A stand-in for a client keeps that client's
/// port from this host's own connections until a minute after its end, so they must not use up the ports.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);
const BURST: Duration = CONNECTION_INTERVAL.saturating_mul(2000);
/// How long a stand-in waits for a response to its probe. Loopback normally delivers that within the system call.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long it waits for the client's first segment, which may be an ACK that is delayed by 200 ms.
const FIRST_SEGMENT_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the connections to a server travel as packets after a test has failed, because each such test delays a connection.
/// The time doubles with each further failure. A single one can be chance, as when the kernel limits the rate of its responses.
const BLOCKED_MIN: Duration = Duration::from_millis(500);
const BLOCKED_MAX: Duration = Duration::from_secs(60);

pub(super) struct Splicer {
    wire: Arc<LinuxWire>,
    rate: Mutex<TokenBucket>,
    /// The servers for which a test has recently failed. `rate` limits their number.
    blocked: Mutex<BTreeMap<SocketAddr, Block>>,
}

struct Block {
    until: Mono,
    length: Duration,
}

/// A packet that is a TCP segment.
pub(super) struct Segment<'a> {
    pub packet: &'a Packet<'a>,
    pub kind: Kind,
}

/// Returns the ends of a packet's connection as this host's kernel sees them in arriving segments.
fn arriving_ends(packet: &Packet<'_>) -> Tuple {
    let key = packet.key();
    Tuple { source: key.remote, dest: SocketAddr::new(packet.local, key.local.port()) }
}

/// Describes the sender of a SYN or a SYN-ACK, with the address that it has on this host.
fn sender(packet: &Packet<'_>) -> Result<TcpEnd, Doubt> {
    let end = sender_of(packet.bytes, &packet.header).ok_or(Doubt::Options)?;
    Ok(if packet.is_leaving { TcpEnd { address: arriving_ends(packet).dest, ..end } } else { end })
}

fn doubt_of(error: io::Error) -> Doubt {
    tracing::debug!("cannot create or test a stand-in: {error}");
    match error.kind() {
        io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable => Doubt::PortInUse,
        _ if [Some(libc::EMFILE), Some(libc::ENFILE)].contains(&error.raw_os_error()) => Doubt::Busy,
        _ => Doubt::Unsupported,
    }
}

/// Waits until a stand-in has received what `is_enough` asks for.
async fn expect(stand_in: &StandIn, limit: Duration, is_enough: impl Fn(Received) -> bool) -> Result<Received, Doubt> {
    let deadline = Instant::now() + limit;
    loop {
        // The time is read first, so that a stall of this process cannot pass for silence.
        let is_last = Instant::now() >= deadline;
        let received = stand_in.received().map_err(doubt_of)?;
        if is_enough(received) {
            return Ok(received);
        }
        if is_last {
            return Err(Doubt::Loopback);
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Splicer {
    pub(crate) fn new(wire: Arc<LinuxWire>) -> Self {
        Self { wire, rate: Mutex::default(), blocked: Mutex::default() }
    }

    fn set_proxied(&self, arriving: Tuple, is_proxied: bool) -> Result<(), Doubt> {
        self.wire.set_proxied(arriving, is_proxied).map_err(|e| doubt_of(io::Error::other(e)))
    }

    fn admit(&self, now: Mono, server: SocketAddr) -> Result<(), Doubt> {
        if lock(&self.blocked).get(&server).is_some_and(|block| now < block.until) {
            return Err(Doubt::Loopback);
        }
        let mut rate = lock(&self.rate);
        if !rate.wait(now, CONNECTION_INTERVAL, BURST).is_zero() {
            return Err(Doubt::Busy);
        }
        rate.take(now, CONNECTION_INTERVAL);
        Ok(())
    }

    /// Notes the result of a stand-in's test, where `doubt` is `None` for a success.
    fn note_test(&self, now: Mono, server: SocketAddr, doubt: Option<&Doubt>) {
        let mut blocked = lock(&self.blocked);
        match doubt {
            None => _ = blocked.remove(&server),
            // The tests that were under way at the first failure do not count again.
            Some(Doubt::Loopback) if blocked.get(&server).is_none_or(|block| block.until <= now) => {
                blocked.retain(|_, block| now < block.until + BLOCKED_MAX);
                let length = blocked.get(&server).map_or(BLOCKED_MIN, |last| (2 * last.length).min(BLOCKED_MAX));
                blocked.insert(server, Block { until: now + length, length });
            }
            Some(_) => {}
        }
    }

    /// Creates and tests the stand-in for a remote client. The connection stays unlabelled, so that it can still do without.
    async fn prepare_client(&self, client: TcpEnd, server: TcpEnd) -> Result<StandIn, Doubt> {
        let create = || StandIn::for_client(client, server, self.wire.proxy_mark()).map_err(doubt_of);
        let stand_in = create()?;
        self.set_proxied(stand_in.ends(), true)?;
        let tested = async {
            stand_in.probe().map_err(doubt_of)?;
            expect(&stand_in, PROBE_TIMEOUT, |received| received.segments > 0).await
        };
        let tested = tested.await;

        self.set_proxied(stand_in.ends(), false)?;
        if !tested?.is_established {
            return Err(Doubt::Refused);
        }

        // The tested socket would echo the timestamp of the probe's response. From Linux 6.15 on, a listener ignores the last ACK
        // of a handshake unless that echoes a SYN-ACK or nothing.
        drop(stand_in);
        create()
    }

    /// Tests the stand-in for a remote server, after the client has got its SYN-ACK.
    async fn test_server(stand_in: &StandIn) -> Result<(), Doubt> {
        // A probe would make a client complete a handshake that it means to abandon, as health checks do.
        let first = expect(stand_in, FIRST_SEGMENT_TIMEOUT, |received| received.segments > 0).await?;
        if first.is_reset && first.segments == 1 {
            return Err(Doubt::Declined);
        }
        // A client that has finished already cannot be probed.
        if !first.is_established {
            return Ok(());
        }

        stand_in.outdate_original().and_then(|()| stand_in.probe()).map_err(doubt_of)?;
        let has_responded =
            |now: Received| now.segments_without_data > first.segments_without_data || !now.is_established;
        expect(stand_in, PROBE_TIMEOUT, has_responded).await.map(drop)
    }
}

impl Running {
    /// Decides what becomes of a segment. If that takes a test, it starts one with a copy of the segment.
    pub(super) fn judge_segment(self: &Arc<Self>, Segment { packet, kind }: Segment<'_>) -> Next {
        let arriving = arriving_ends(packet);
        let tag = Tag::decode(packet.bytes[packet.header.len]);
        let next = match kind {
            Kind::Syn => {
                let doubt = self.examine_syn(packet, tag).err();
                self.short_cuts.handle_syn(packet.peer, arriving, sender(packet).ok(), doubt)
            }
            _ if packet.is_leaving => self.short_cuts.handle_leaving(arriving, kind),
            _ => self.short_cuts.handle_arriving(arriving, kind, tag),
        };

        match (&next, &self.splicer) {
            (Next::Test(client), _) if packet.is_leaving => {
                self.source.lifecycle.spawn_flow(self.clone().reserve(*client, packet.hold()));
            }
            (Next::Test(client), _) => self.source.lifecycle.spawn_flow(self.clone().take_over(*client, packet.hold())),
            // Conntrack has lost the label. The program retransmits the segment.
            (Next::Stray, Some(splicer)) => _ = splicer.set_proxied(arriving, true),
            _ => {}
        }
        next
    }

    fn splicer(&self) -> Result<&Splicer, Doubt> {
        let is_on = self.source.forwarding.borrow().inline.own.as_ref().is_some_and(|own| own.short_cut);
        if !is_on {
            return Err(Doubt::TurnedOff);
        }
        if self.source.lifecycle.phase().is_stopping() || !self.short_cuts.is_open() {
            return Err(Doubt::Busy);
        }
        self.splicer.as_ref().ok_or(Doubt::Unsupported)
    }

    /// Checks that the connection of a SYN may still take the short cut.
    fn examine_syn(&self, syn: &Packet<'_>, tag: Tag) -> Result<(), Doubt> {
        if !syn.is_leaving {
            return match tag {
                Tag::ShortCut => Ok(()),
                Tag::Packets(doubt) => Err(doubt),
                Tag::Plain => Err(Doubt::Declined),
            };
        }
        let splicer = self.splicer()?;
        sender(syn)?;
        splicer.wire.examine(Side::Client, arriving_ends(syn))
    }

    /// Checks the limits of the short cut for a connection whose SYN-ACK is held, and returns its server.
    fn admit(&self, splicer: &Splicer, client: TcpEnd, syn_ack: &Packet<'_>) -> Result<TcpEnd, Doubt> {
        let server = sender(syn_ack)?;
        let behind = syn_ack.is_leaving.then_some(syn_ack.peer);
        if !self.source.copier.admission.admits((behind, client.address.ip())) {
            return Err(Doubt::Busy);
        }
        splicer.admit(self.sessions().now(), server.address).map(|()| server)
    }

    /// On the server's side, prepares a stand-in for the client, and tells the client's agent whether that has worked.
    async fn reserve(self: Arc<Self>, client: TcpEnd, mut syn_ack: HeldPacket) {
        let arriving = arriving_ends(&syn_ack.packet());
        let reserved = async {
            let splicer = self.splicer()?;
            splicer.wire.examine(Side::Server, arriving)?;
            let server = self.admit(splicer, client, &syn_ack.packet())?;
            let prepared = splicer.prepare_client(client, server).await;
            splicer.note_test(self.sessions().now(), server.address, prepared.as_ref().err());
            self.short_cuts.reserve(client, prepared?, splicer.wire.clone());
            Ok(())
        };

        let next = match reserved.await {
            Ok(()) => Next::Offer,
            Err(doubt) => {
                self.short_cuts.forget(arriving, client);
                Next::Pass(Some(doubt))
            }
        };
        self.with_output(|out| self.pass(out, syn_ack.packet(), next));
    }

    /// On the client's side, puts a stand-in for the server in place, lets the client have its SYN-ACK, and opens the stream.
    async fn take_over(self: Arc<Self>, client: TcpEnd, mut syn_ack: HeldPacket) {
        let arriving = arriving_ends(&syn_ack.packet());
        let create = |syn_ack: &Packet<'_>| {
            let splicer = self.splicer()?;
            let service = self.source.forwarding.borrow().inline.peers.get(&syn_ack.peer).map(|peer| peer.outgoing);
            let service = service.ok_or(Doubt::Declined)?;
            let server = self.admit(splicer, client, syn_ack)?;
            let stand_in = StandIn::for_server(server, client, splicer.wire.proxy_mark()).map_err(doubt_of)?;
            splicer.set_proxied(arriving, true).map(|()| (splicer, service, stand_in))
        };
        let (splicer, service, stand_in) = match create(&syn_ack.packet()) {
            Ok(created) => created,
            Err(doubt) => {
                self.short_cuts.forget(arriving, client);
                return self.with_output(|out| _ = self.pass(out, syn_ack.packet(), Next::Pass(Some(doubt))));
            }
        };
        self.with_output(|out| self.pass(out, syn_ack.packet(), Next::Offer));

        let key = syn_ack.packet().key();
        let tested = Splicer::test_server(&stand_in).await;
        splicer.note_test(self.sessions().now(), arriving.source, tested.as_ref().err());
        match tested.and_then(|()| stand_in.into_stream().map_err(doubt_of)) {
            Ok(stream) => {
                let proxied = self.short_cuts.commit(arriving, client);
                self.source.spawn_short_cut(stream, key.local, key.remote, service, proxied);
            }
            // The stand-in has left in silence, and the client retransmits what it has sent.
            Err(doubt) => {
                let _ = splicer.set_proxied(arriving, false);
                self.short_cuts.forget(arriving, client);
                // To the client, the SYN-ACK is a duplicate. Its ACK for that completes the handshake as a packet.
                self.with_output(|out| self.pass(out, syn_ack.packet(), Next::Pass(Some(doubt))));
            }
        }
    }
}
