//! Follows the TCP connections between inline servers from their SYN into the proxy (docs/internals/inline.md).
//!
//! A connection is identified by the ends of its segments as they arrive from the other server.

use arctic_core::{
    model::{Doubt, PeerId, lock},
    wire::{inline::Tag, ip::TcpEnd, stream::StreamRefusal},
};
use arctic_linux::{conntrack::Tuple, sockets::StandIn, wire::LinuxWire};
use arctic_transport::inline::segment::Kind;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// How long a handshake is remembered. It covers a stream whose opening is delayed by losses.
const HANDSHAKE_MAX: Duration = Duration::from_secs(30);
/// The most connections that are followed besides the proxied ones.
const HANDSHAKES_MAX: usize = 4096;
/// How long a reload waits for the handshakes that are under way, and how often it looks.
const SETTLE_MAX: Duration = Duration::from_secs(2);
const SETTLE_POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct ShortCuts(Mutex<Table>);

#[derive(Default)]
struct Table {
    connections: BTreeMap<Tuple, Connection>,
    /// The number of [`Proxied`] guards.
    proxied: usize,
    is_closed: bool,
}

struct Connection {
    peer: PeerId,
    /// The client, whose initial sequence number tells this connection from others with the same ports.
    client: TcpEnd,
    began_at: Instant,
    stage: Stage,
}

enum Stage {
    /// The SYN has passed, and the SYN-ACK has not.
    Opening,
    /// A stand-in is being tested. The task that does so holds the SYN-ACK.
    Testing,
    /// On the server's side, the stand-in waits for the stream.
    Reserved(Box<StandIn>, Arc<LinuxWire>),
    Proxied(CancellationToken),
}

/// What becomes of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It travels as a packet. A reason is new information about its connection.
    Pass(Option<Doubt>),
    /// It travels as a packet, and its connection may still take the short cut.
    Offer,
    /// It is a SYN-ACK that waits until a stand-in has been tested for this client.
    Test(TcpEnd),
    /// It belongs to a proxied connection, and has escaped the kernel's rules.
    Stray,
    Drop,
}

/// Keeps a connection listed as proxied.
pub(crate) struct Proxied {
    short_cuts: Arc<ShortCuts>,
    arriving: Tuple,
    client: TcpEnd,
    abandoned: CancellationToken,
}

impl Proxied {
    /// Completes when the other server's agent or one of the addresses is known to have gone.
    pub(crate) async fn abandoned(&self) {
        self.abandoned.cancelled().await;
    }
}

impl Drop for Proxied {
    fn drop(&mut self) {
        lock(&self.short_cuts.0).proxied -= 1;
        self.short_cuts.forget(self.arriving, self.client);
    }
}

impl ShortCuts {
    /// Handles a SYN in either direction. `doubt` is a reason why its connection must travel as packets.
    pub(crate) fn handle_syn(
        &self,
        peer: PeerId,
        arriving: Tuple,
        client: Option<TcpEnd>,
        doubt: Option<Doubt>,
    ) -> Next {
        let mut table = lock(&self.0);
        let is_repeated =
            |known: &&Connection| client.is_some_and(|new| new.initial_sequence == known.client.initial_sequence);
        match table.connections.get(&arriving).filter(is_repeated).map(|known| &known.stage) {
            Some(Stage::Proxied(_) | Stage::Testing) => return Next::Drop,
            // The client may have its SYN-ACK by now, so only the next step can tell.
            Some(Stage::Reserved(..)) => return Next::Offer,
            // The server may respond to this SYN, whose timestamp is newer.
            Some(Stage::Opening) | None => table.connections.remove(&arriving),
        };

        match doubt.map_or(client.ok_or(Doubt::Options), Err) {
            Err(doubt) => Next::Pass(Some(doubt)),
            Ok(_) if table.connections.len() >= table.proxied + HANDSHAKES_MAX => Next::Pass(Some(Doubt::Busy)),
            Ok(client) => {
                let connection = Connection { peer, client, began_at: Instant::now(), stage: Stage::Opening };
                table.connections.insert(arriving, connection);
                Next::Offer
            }
        }
    }

    /// Handles any other segment that leaves this host.
    pub(crate) fn handle_leaving(&self, arriving: Tuple, kind: Kind) -> Next {
        let mut table = lock(&self.0);
        let Some(known) = table.connections.get_mut(&arriving) else { return Next::Pass(None) };
        match (&known.stage, kind) {
            (Stage::Proxied(_), _) => Next::Stray,
            (Stage::Testing, _) => Next::Drop,
            (Stage::Reserved(..), Kind::SynAck) => Next::Offer,
            (Stage::Opening, Kind::SynAck) if known.client.address == arriving.source => known.begin_test(),
            (Stage::Opening | Stage::Reserved(..), _) => table.give_up(arriving, kind),
        }
    }

    /// Handles any other segment that arrives from a peer.
    pub(crate) fn handle_arriving(&self, arriving: Tuple, kind: Kind, tag: Tag) -> Next {
        let mut table = lock(&self.0);
        let told = if let Tag::Packets(doubt) = tag { Some(doubt) } else { None };
        let Some(known) = table.connections.get_mut(&arriving) else { return Next::Pass(told) };
        match (&known.stage, kind, tag) {
            (Stage::Proxied(_) | Stage::Testing, ..) => Next::Drop,
            (Stage::Opening, Kind::SynAck, Tag::ShortCut) if known.client.address == arriving.dest => {
                known.begin_test()
            }
            (Stage::Opening | Stage::Reserved(..), ..) => {
                let next = table.give_up(arriving, kind);
                if told.is_some() { Next::Pass(told) } else { next }
            }
        }
    }

    /// Forgets a connection, unless another one has taken its ports.
    pub(crate) fn forget(&self, arriving: Tuple, client: TcpEnd) {
        let mut table = lock(&self.0);
        if table.connections.get(&arriving).is_some_and(|known| known.client == client) {
            table.connections.remove(&arriving);
        }
    }

    /// Keeps the tested stand-in of a client until its stream arrives.
    pub(crate) fn reserve(&self, client: TcpEnd, stand_in: StandIn, wire: Arc<LinuxWire>) {
        let mut table = lock(&self.0);
        if let Some(known) = table.connections.get_mut(&stand_in.ends()).filter(|known| known.client == client) {
            known.stage = Stage::Reserved(Box::new(stand_in), wire);
        }
    }

    /// Notes that the proxy has taken a connection.
    pub(crate) fn commit(self: &Arc<Self>, arriving: Tuple, client: TcpEnd) -> Proxied {
        let abandoned = CancellationToken::new();
        let mut table = lock(&self.0);
        table.proxied += 1;
        if let Some(known) = table.connections.get_mut(&arriving).filter(|known| known.client == client) {
            known.stage = Stage::Proxied(abandoned.clone());
        }
        Proxied { short_cuts: self.clone(), arriving, client, abandoned }
    }

    /// Completes the handshake of a reserved connection, whose stream has arrived from `peer`.
    pub(crate) fn activate(
        self: &Arc<Self>,
        peer: PeerId,
        arriving: Tuple,
    ) -> Result<(TcpStream, Proxied), StreamRefusal> {
        let (client, stand_in, wire) =
            lock(&self.0).take_reserved(peer, arriving).ok_or(StreamRefusal::ConnectionRefused)?;
        let proxied = self.commit(arriving, client);

        let labelled = wire.set_proxied(arriving, true).map_err(std::io::Error::other);
        let completed = labelled.and_then(|()| stand_in.complete_handshake()).and_then(|()| stand_in.into_stream());
        let server = completed.map_err(|e| {
            tracing::debug!("cannot complete the handshake of {} with {}: {e}", arriving.source, arriving.dest);
            StreamRefusal::ConnectionRefused
        })?;
        Ok((server, proxied))
    }

    /// Forgets the handshakes that have led nowhere.
    pub(crate) fn expire(&self) {
        let stays =
            |known: &Connection| matches!(known.stage, Stage::Proxied(_)) || known.began_at.elapsed() < HANDSHAKE_MAX;
        lock(&self.0).connections.retain(|_, known| stays(known));
    }

    pub(crate) fn has_proxied(&self) -> bool {
        lock(&self.0).proxied > 0
    }

    /// Returns the peers' addresses with which this host has proxied connections.
    pub(crate) fn addresses_in_use(&self) -> BTreeSet<(PeerId, IpAddr)> {
        let table = lock(&self.0);
        let proxied = table.connections.iter().filter(|(_, known)| matches!(known.stage, Stage::Proxied(_)));
        proxied.map(|(arriving, known)| (known.peer, arriving.source.ip())).collect()
    }

    /// Resets the proxied connections with one of a peer's addresses.
    pub(crate) fn abandon(&self, peer: PeerId, address: IpAddr) {
        let table = lock(&self.0);
        let all = table.connections.iter();
        all.filter(|(arriving, known)| known.peer == peer && arriving.source.ip() == address)
            .for_each(|(_, known)| known.abandon());
    }

    /// Returns whether new connections may take the short cut.
    pub(crate) fn is_open(&self) -> bool {
        !lock(&self.0).is_closed
    }

    /// Prepares for a reload. The next process could not complete the handshakes that this one has begun.
    pub(crate) async fn settle(&self) {
        lock(&self.0).is_closed = true;
        let is_unfinished = |known: &Connection| matches!(known.stage, Stage::Testing | Stage::Reserved(..));
        let deadline = Instant::now() + SETTLE_MAX;
        while Instant::now() < deadline && lock(&self.0).connections.values().any(is_unfinished) {
            sleep(SETTLE_POLL).await;
        }
    }
}

impl Connection {
    fn abandon(&self) {
        if let Stage::Proxied(abandoned) = &self.stage {
            abandoned.cancel();
        }
    }

    fn begin_test(&mut self) -> Next {
        self.stage = Stage::Testing;
        Next::Test(self.client)
    }
}

impl Table {
    /// Leaves a connection to travel as packets, because a segment has shown that one end does not wait for the proxy.
    fn give_up(&mut self, arriving: Tuple, kind: Kind) -> Next {
        let was_opening = self.connections.remove(&arriving).is_some_and(|known| matches!(known.stage, Stage::Opening));
        Next::Pass(Some(if was_opening && kind == Kind::Reset { Doubt::Refused } else { Doubt::Declined }))
    }

    fn take_reserved(&mut self, peer: PeerId, arriving: Tuple) -> Option<(TcpEnd, StandIn, Arc<LinuxWire>)> {
        let is_reserved = |known: &&mut Connection| known.peer == peer && matches!(known.stage, Stage::Reserved(..));
        let known = self.connections.get_mut(&arriving).filter(is_reserved)?;
        let Stage::Reserved(stand_in, wire) = std::mem::replace(&mut known.stage, Stage::Testing) else { return None };
        Some((known.client, *stand_in, wire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> PeerId {
        PeerId::from_bytes([1; 16])
    }

    fn arriving() -> Tuple {
        Tuple { source: "203.0.113.10:22".parse().unwrap(), dest: "198.51.100.10:40000".parse().unwrap() }
    }

    fn client(initial_sequence: u32) -> TcpEnd {
        TcpEnd {
            address: arriving().dest,
            initial_sequence,
            window: 1000,
            mss: 1460,
            window_scale: None,
            permits_sack: false,
            timestamp: None,
            hop_limit: 64,
            dscp: 0,
        }
    }

    #[test]
    fn only_the_first_syn_ack_that_accepts_an_offer_starts_a_test() {
        let table = ShortCuts::default();
        assert_eq!(table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut), Next::Pass(None));

        assert_eq!(table.handle_syn(peer(), arriving(), Some(client(1)), None), Next::Offer);
        assert_eq!(table.handle_syn(peer(), arriving(), Some(client(1)), None), Next::Offer);
        assert_eq!(table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut), Next::Test(client(1)));
        assert_eq!(table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut), Next::Drop);
    }

    #[test]
    fn a_repeated_syn_updates_an_opening_connection_and_does_not_disturb_a_proxied_one() {
        let table = Arc::new(ShortCuts::default());
        let repeated = TcpEnd { timestamp: Some(1000), ..client(1) };
        table.handle_syn(peer(), arriving(), Some(client(1)), None);
        table.handle_syn(peer(), arriving(), Some(repeated), None);
        assert_eq!(table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut), Next::Test(repeated));

        let _proxied = table.commit(arriving(), repeated);
        assert_eq!(table.handle_syn(peer(), arriving(), Some(client(1)), Some(Doubt::NotLocal)), Next::Drop);
        assert_eq!(table.handle_leaving(arriving(), Kind::Other), Next::Stray);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reload_waits_for_a_handshake_that_is_under_way() {
        let table = Arc::new(ShortCuts::default());
        table.handle_syn(peer(), arriving(), Some(client(1)), None);
        table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut);

        let began = Instant::now();
        let commit = async {
            sleep(10 * SETTLE_POLL).await;
            assert!(!table.is_open());
            table.commit(arriving(), client(1))
        };
        tokio::join!(table.settle(), commit);
        assert!((10 * SETTLE_POLL..SETTLE_MAX).contains(&began.elapsed()));
    }

    #[test]
    fn a_reset_or_a_doubt_of_the_server_reaches_the_client_as_a_packet() {
        let bound = Tag::Packets(Doubt::Bound);
        for (kind, tag, reason) in [(Kind::Reset, Tag::Plain, Doubt::Refused), (Kind::SynAck, bound, Doubt::Bound)] {
            let table = ShortCuts::default();
            table.handle_syn(peer(), arriving(), Some(client(1)), None);
            assert_eq!(table.handle_arriving(arriving(), kind, tag), Next::Pass(Some(reason)));
            assert_eq!(table.handle_leaving(arriving(), Kind::Other), Next::Pass(None));
        }
    }

    #[test]
    fn the_end_of_a_proxied_connection_does_not_disturb_the_next_one_on_its_ports() {
        let table = Arc::new(ShortCuts::default());
        table.handle_syn(peer(), arriving(), Some(client(1)), None);
        let first = table.commit(arriving(), client(1));
        assert_eq!(table.handle_leaving(arriving(), Kind::Other), Next::Stray);

        assert_eq!(table.handle_syn(peer(), arriving(), Some(client(2)), None), Next::Offer);
        drop(first);
        assert!(!table.has_proxied());
        assert_eq!(table.handle_arriving(arriving(), Kind::SynAck, Tag::ShortCut), Next::Test(client(2)));
    }
}
