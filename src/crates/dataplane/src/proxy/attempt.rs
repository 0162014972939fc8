//! Drives a [`HedgedAttempt`], the state machine that opens a stream over one or more connections to a target peer,
//! with real sockets and the clock.

use super::{
    copy::Copier,
    hedge::{Action, Connect, Connected, HedgedAttempt, Leg, NotOpened, Outcome, Plan, Reply, Status, refused},
    opening::{Opening, Progress},
    source::Source,
};
use crate::{
    session::KcpStream,
    stats::Refusal,
    tcp::{DialError, Given, Target, TlsStream},
};
use arctic_core::model::{PeerId, PublicKey};
use arctic_linux::sockets;
use arctic_transport::Instance;
use std::{
    future::poll_fn,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

/// The transport that carries a service's flows to its target peer.
pub(super) enum Via {
    Tcp(Arc<Target>),
    /// The kcp session with the target peer.
    Kcp {
        public_key: PublicKey,
        /// The TCP pool to fall back to if UDP is blocked. It is set only for services with the `auto` transport.
        instead: Option<Arc<Target>>,
    },
}

impl Via {
    pub(crate) fn public_key(&self) -> PublicKey {
        match self {
            Self::Tcp(target) => target.public_key,
            Self::Kcp { public_key, .. } => *public_key,
        }
    }

    fn plan(&self) -> Plan {
        match self {
            Self::Tcp(_) => Plan::Tcp,
            Self::Kcp { instead: None, .. } => Plan::Kcp,
            Self::Kcp { instead: Some(_), .. } => Plan::KcpThenTcp,
        }
    }

    fn pool(&self) -> Option<&Arc<Target>> {
        match self {
            Self::Tcp(target) => Some(target),
            Self::Kcp { instead, .. } => instead.as_ref(),
        }
    }
}

/// The transport connection that carries a stream. A TCP connection comes with the pool to which it returns.
#[allow(clippy::large_enum_variant, reason = "a flow holds only one, and a box would cost it an allocation")]
pub(super) enum Stream {
    Tcp(TlsStream, Arc<Target>),
    Kcp(KcpStream),
}

impl Stream {
    /// Ends a stream that has carried no data, and returns its TCP connection to the pool.
    pub(crate) fn release(self, copier: &Arc<Copier>) {
        if let Self::Tcp(carrier, target) = self {
            copier.release(carrier, target);
        }
    }

    fn instance(&self) -> Option<Instance> {
        match self {
            Self::Tcp(carrier, _) => carrier.instance(),
            Self::Kcp(stream) => stream.instance(),
        }
    }

    fn describe(&self, leg: Leg) -> Connected {
        let round_trip = match self {
            Self::Tcp(carrier, _) => sockets::shortest_round_trip(carrier.tcp()).ok().flatten().unwrap_or_default(),
            Self::Kcp(stream) => stream.smoothed_round_trip(),
        };
        Connected { leg, instance: self.instance(), round_trip }
    }

    fn last_heard(&self) -> Option<Instant> {
        let silence = match self {
            Self::Tcp(carrier, _) => sockets::last_acknowledged(carrier.tcp()).ok(),
            Self::Kcp(stream) => stream.silence(),
        };
        Instant::now().checked_sub(silence?)
    }

    /// Removes the TCP user timeout from the connection to the target peer, so that the kernel keeps retransmitting
    /// during an outage instead of aborting the connection. Does nothing for kcp.
    fn lift_user_timeout(&self) {
        if let Self::Tcp(carrier, _) = self {
            // This fails only if the connection has failed, which the next read reports.
            let _ = sockets::set_user_timeout(carrier.tcp(), None);
        }
    }
}

/// The transport connections on which one attempt to open a stream has sent that stream, indexed by the kind of
/// connection ([`Leg`]).
#[derive(Default)]
struct Legs([Option<(Stream, Progress)>; 3]);

impl Legs {
    fn get(&mut self, leg: Leg) -> &mut (Stream, Progress) {
        self.0[leg as usize].as_mut().expect("an action names only legs that are connected")
    }

    fn take(&mut self, leg: Leg) -> (Stream, Progress) {
        self.0[leg as usize].take().expect("an action names only legs that are connected")
    }
}

/// One attempt to open a stream at a target peer.
pub(super) struct Attempt<'a> {
    pub source: &'a Source,
    pub peer: PeerId,
    pub via: &'a Via,
    /// The client's connection, or `None` while its SYN-ACK is held back.
    pub client: Option<&'a TcpStream>,
    pub opening: &'a mut Opening,
    /// Tells the caller, even while the attempt runs, whether client data may have been sent ([`HedgedAttempt::has_data_left`]).
    pub has_data_left: &'a AtomicBool,
}

impl Attempt<'_> {
    pub(crate) async fn run(&mut self) -> Result<(Stream, Progress), NotOpened> {
        let mut hedged = HedgedAttempt::new(self.via.plan(), self.peer, &self.source.timing);
        let mut legs = Legs::default();
        loop {
            self.has_data_left.store(hedged.has_data_left(), Relaxed);
            match hedged.poll_action().expect("every result is followed by an action") {
                Action::Connect(how) => match self.connect(how, hedged.needs_instance()).await {
                    Ok(Some((leg, stream))) => {
                        hedged.handle_connected(Instant::now(), stream.describe(leg));
                        legs.0[leg as usize] = Some((stream, Progress::default()));
                    }
                    Ok(None) => hedged.handle_empty_pool(),
                    Err(why) => hedged.handle_connect_failure(Instant::now(), why),
                },
                Action::Send(leg) => {
                    if hedged.is_first_copy() {
                        self.opening.header.ticket = Some(self.source.next_ticket.fetch_add(1, Relaxed));
                    }
                    self.opening.begin();
                    let (stream, progress) = legs.get(leg);
                    progress.withholds_data = leg != Leg::Fresh && !hedged.has_data_left() && self.is_stale(stream);
                }
                Action::Wait { leg, until, reads_client } => {
                    let (stream, progress) = legs.get(leg);
                    match timeout_at(until, self.reply(&mut hedged, stream, progress, reads_client)).await {
                        Ok(reply) => hedged.handle_reply(Instant::now(), reply),
                        Err(_) => {
                            let owes_delivery = || self.opening.owes_delivery(self.client);
                            hedged.handle_timeout(Instant::now(), self.status(stream), owes_delivery);
                            if hedged.is_connecting() {
                                // The connection stayed silent and another is being tried, so record that the target peer's agent
                                // may have restarted.
                                self.source.outages.handle_failure(Instant::now(), self.peer);
                            }
                        }
                    }
                }
                Action::Inspect(leg) => hedged.handle_status(Instant::now(), self.status(&legs.get(leg).0)),
                Action::LiftUserTimeout(leg) => legs.get(leg).0.lift_user_timeout(),
                Action::Close(leg) => drop(legs.take(leg)),
                Action::Release(leg) => legs.take(leg).0.release(&self.source.copier),
                Action::DiscardIdle => self.pool().discard_idle(),
                Action::Finish(Outcome::Opened(leg)) => {
                    // Remove the user timeout, because the reader at the other end may now pause indefinitely.
                    legs.get(leg).0.lift_user_timeout();
                    return Ok(legs.take(leg));
                }
                Action::Finish(Outcome::Failed(why)) => return Err(why),
            }
        }
    }

    fn pool(&self) -> &Arc<Target> {
        self.via.pool().expect("only a plan with TCP uses the pool")
    }

    /// Gets a TCP connection or a kcp stream to the target peer. Returns `None` if `how` allows only a pooled
    /// connection and the pool is empty.
    async fn connect(&mut self, how: Connect, needs_instance: bool) -> Result<Option<(Leg, Stream)>, NotOpened> {
        let unreachable = |e: DialError| refused(e.refusal(), e);
        let mut given = match how {
            Connect::Session(limit) => {
                let stream = self
                    .source
                    .sessions
                    .open_stream(self.peer, limit)
                    .await
                    .map_err(|(refusal, why)| refused(refusal, why))?;
                return Ok(Some((Leg::Kcp, Stream::Kcp(stream))));
            }
            Connect::PoolOrDial => Some(self.pool().give().await.map_err(unreachable)?),
            Connect::Pool => self.pool().take().map(Given::Ready),
            Connect::Dial => Some(Given::Dialled(self.pool().dial_for_flow().await.map_err(unreachable)?)),
        };
        if needs_instance && let Some(Given::Dialled(carrier)) = &mut given {
            let greeted = timeout(self.source.timing.handshake, carrier.read_greeting()).await;
            let greeted = greeted.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            greeted.map_err(|e| refused(Refusal::TargetUnreachable, e))?;
        }
        Ok(given.map(|given| match given {
            Given::Ready(carrier) => (Leg::Pooled, Stream::Tcp(carrier, self.pool().clone())),
            Given::Dialled(carrier) => (Leg::Fresh, Stream::Tcp(carrier, self.pool().clone())),
        }))
    }

    /// Returns whether there is a sign that the process at the other end of an existing connection has gone.
    fn is_stale(&self, stream: &Stream) -> bool {
        let instance = stream.instance();
        if let (Stream::Kcp(_), Via::Kcp { instead, .. }) = (stream, self.via) {
            // A killed process resets its TCP connections, but its kcp sessions just fall silent. So the stream is stale if the
            // session is silent, or if the TCP pool already leads to another process.
            let by_tcp = instead.as_ref().and_then(|pool| pool.instance());
            let is_silent = self.source.sessions.health(self.peer).is_some_and(|udp| udp.is_silent);
            if is_silent || (by_tcp.is_some() && by_tcp != instance) {
                return true;
            }
        }
        self.source.outages.is_stale(self.peer, instance, || stream.last_heard())
    }

    async fn reply(
        &mut self,
        hedged: &mut HedgedAttempt<'_>,
        stream: &mut Stream,
        progress: &mut Progress,
        reads_client: bool,
    ) -> Reply {
        let client = self.client.filter(|_| reads_client);
        let reply = poll_fn(|cx| {
            let (reply, greeted_as) = match stream {
                Stream::Tcp(tcp, _) => (self.opening.poll(cx, tcp, progress, client), tcp.instance()),
                Stream::Kcp(kcp) => (self.opening.poll(cx, kcp, progress, client), None),
            };
            hedged.handle_progress(progress.has_data, greeted_as);
            self.has_data_left.store(hedged.has_data_left(), Relaxed);
            reply
        })
        .await;
        match reply {
            Reply::Accepted | Reply::Refused(_) => self.source.outages.handle_reply(self.peer, stream.instance()),
            Reply::Broken(_) => self.source.outages.handle_failure(Instant::now(), self.peer),
            Reply::Declined | Reply::Malformed(_) | Reply::ClientLeft => {}
        }
        reply
    }

    fn status(&self, stream: &Stream) -> Status {
        let (is_acknowledged, last_ack) = match stream {
            Stream::Tcp(carrier, _) => {
                let is_waiting = sockets::unacknowledged_bytes(carrier.tcp()).is_ok_and(|bytes| bytes > 0);
                (!is_waiting, sockets::last_acknowledged(carrier.tcp()).ok())
            }
            Stream::Kcp(stream) => (stream.is_acknowledged(), None),
        };
        let is_target_down = self.source.forwarding.borrow().unreachable.contains(&self.peer);
        Status { is_acknowledged, last_ack, is_target_down }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        tests::{NEVER, Pair, Server, eventually, lasting_port, no_timeouts, read_all},
        timing::Timing,
    };
    use arctic_core::model::Transport;
    use std::time::Duration;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn client_data_waits_for_an_unreachable_target_peer() {
        let (mut pair, port) = (Pair::unpublished(), lasting_port());
        pair.b.start(port);
        let snapshot = pair.snapshot(|_| {});
        pair.publish_b(|_| {});
        pair.b.engine.take().unwrap().shutdown().await;
        pair.a.snapshot.send_replace(snapshot);
        let server = Server::new().await;
        pair.connect(server.dest()).await.write_all(b"message").await.unwrap();
        let reachability = &pair.a.engine().source.reachability;
        eventually("an attempt has failed", || reachability.is_in_doubt(1)).await;
        pair.b.start(port);
        assert_eq!(read_all(&mut server.accept().await).await.unwrap(), b"message");
    }

    #[tokio::test]
    async fn client_data_is_still_delivered_after_the_reply_timeout() {
        for transport in [Transport::Tcp, Transport::Kcp] {
            let mut pair = Pair::unpublished();
            pair.forwarded.transport = transport;
            pair.a.start_timed(0, Timing { reply: Duration::from_millis(100), ..no_timeouts() });
            pair.b.start_timed(0, Timing { gossip_lag: NEVER, ..no_timeouts() });
            pair.publish_a(|_| {});
            // The target peer does not reply until it knows the service.
            pair.publish_b(|f| f.services.clear());
            let server = Server::new().await;
            let mut sender = pair.connect(server.dest()).await;
            sender.write_all(b"message").await.unwrap();
            drop(sender);
            let _silent = pair.connect("198.18.0.9:9".parse().unwrap()).await;
            eventually("a client that sent no data times out", || pair.refused_a(Refusal::NoReply) > 0).await;
            pair.publish_b(|_| {});
            assert_eq!(read_all(&mut server.accept().await).await.unwrap(), b"message", "{transport:?}");
            assert_eq!(pair.refused_a(Refusal::NoReply), 1);
        }
    }
}
