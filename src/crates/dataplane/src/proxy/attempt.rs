//! One attempt to open a stream at one target: which connection or session carries it, and the wait for the reply.

use super::source::{NotOpened, OUTAGE_MAX, Stream, Via, carried_by, leave, refused};
use crate::{
    Core,
    carrier::Carrier,
    counters::Refusal,
    kcp::KcpStream,
    limits::{AFTER_CLIENT, SILENT_MIN, SILENT_ROUND_TRIPS},
    opening::{Opening, ReplyError},
    pool::{DialError, Given, Target},
    tls_stream::TlsStream,
};
use arctic_core::{
    model::{PeerId, Transport, X25519Public, lock},
    wire::stream::StreamRefusal,
};
use arctic_linux::sockets;
use std::{
    future::poll_fn,
    io,
    sync::{Arc, Mutex},
};
use tokio::{
    net::TcpStream,
    time::{Duration, Instant, sleep, timeout},
};

/// Tracks whether a target has acknowledged any part of a stream. Once it has, its server may be acting on the client's
/// bytes, so they must not be sent to another target.
#[derive(Default)]
pub(super) struct Receipts {
    is_acknowledged: bool,
    /// One for each carrier that holds the stream.
    checks: Vec<(Transport, Box<dyn Fn() -> bool + Send>)>,
}

impl Receipts {
    pub fn is_acknowledged(&mut self) -> bool {
        self.is_acknowledged |= self.checks.iter().any(|(_, check)| check());
        self.is_acknowledged
    }

    fn watch_tcp(&mut self, tcp: &Arc<TcpStream>) {
        // A strong reference would keep an abandoned connection open, and it would deliver its bytes later.
        let (before, tcp) = (sockets::carried_bytes(tcp).ok(), Arc::downgrade(tcp));
        let check = move || tcp.upgrade().is_some_and(|tcp| sockets::carried_bytes(&tcp).ok() != before);
        self.checks.push((Transport::Tcp, Box::new(check)));
    }

    /// Call this before a failed carrier is dropped, because it cannot be asked afterwards.
    fn handle_failure(&mut self, transport: Transport) {
        self.is_acknowledged();
        if transport == Transport::Kcp {
            self.checks.retain(|(of, _)| *of != Transport::Kcp);
        }
    }
}

/// A stream on its way to the exit.
pub(super) struct Attempt<'a> {
    pub core: &'a Arc<Core>,
    pub peer: PeerId,
    /// Absent while it has not been answered.
    pub client: Option<&'a TcpStream>,
    pub opening: &'a mut Opening,
    /// Present if the service has another target to which the stream could move.
    pub receipts: Option<&'a Mutex<Receipts>>,
}

impl Attempt<'_> {
    pub async fn open(&mut self, via: &Via) -> Result<Stream, NotOpened> {
        match via {
            Via::Tcp(target) => self.by_tcp(target).await.map(|carrier| carried_by(carrier, target)),
            Via::Kcp { x25519_key, instead: Some(target), .. } => self.by_either(x25519_key, target).await,
            Via::Kcp { x25519_key, instead: None, .. } => self.by_kcp(x25519_key).await.map(Stream::Kcp),
        }
    }

    fn begin_tcp(&mut self, carrier: &TlsStream) {
        self.opening.begin(carrier.knows_tickets());
        if let Some(receipts) = self.receipts {
            lock(receipts).watch_tcp(carrier.tcp());
        }
    }

    fn begin_kcp(&mut self, stream: &KcpStream, knows_tickets: bool) {
        self.opening.begin(knows_tickets);
        if let Some(receipts) = self.receipts {
            lock(receipts).checks.push((Transport::Kcp, Box::new(stream.acknowledgement_check())));
        }
    }

    /// If the client has sent data, lets the carrier outlast an outage and returns true. The kernel has acknowledged
    /// that data, so giving up would lose it.
    fn hold_for_client_data<S: Carrier>(&self, carrier: &S) -> bool {
        if !self.opening.owes_delivery(self.client) {
            return false;
        }
        let Some(tcp) = carrier.connection() else { return true };
        // Without a ticket, the timeout is the only way to notice a connection that a firewall has forgotten.
        let holds = self.opening.has_ticket || self.core.forwarding.borrow().unreachable.contains(&self.peer);
        holds && sockets::set_user_timeout(tcp, None).is_ok()
    }

    /// Opens the stream in the session with the target, and once more in the next one if that had forgotten it.
    async fn by_kcp(&mut self, key: &X25519Public) -> Result<KcpStream, NotOpened> {
        let mut again = false;
        loop {
            let opened = self.core.kcp.open(key.0, self.core.timing.peer_connect).await;
            let mut stream = opened.map_err(|(refusal, detail)| refused(refusal, detail))?;
            self.begin_kcp(&stream, false);
            match self.await_reply(&mut stream).await? {
                Ok(()) => return Ok(stream),
                // Nothing of it ever reached the exit.
                Err(e) if e.kind() == io::ErrorKind::NotConnected && !again => again = true,
                Err(e) => return Err(refused(Refusal::NoReply, e)),
            }
        }
    }

    /// Opens the stream in the session with the target, and by TCP too where nothing of it gets there: the exit carries it
    /// once.
    async fn by_either(&mut self, key: &X25519Public, target: &Arc<Target>) -> Result<Stream, NotOpened> {
        if let Ok(mut stream) = self.core.kcp.open(key.0, Duration::ZERO).await {
            let knows_tickets = target.knows_tickets();
            self.begin_kcp(&stream, knows_tickets);
            let silent = stream.silence();
            let answered = tokio::select! {
                biased;
                answered = self.await_reply(&mut stream) => answered?,
                () = silent, if knows_tickets => {
                    if let Some(other) = self.by_tcp_too(target).await? {
                        return Ok(carried_by(other, target));
                    }
                    self.await_reply(&mut stream).await?
                }
            };
            match answered {
                Ok(()) => return Ok(Stream::Kcp(stream)),
                Err(e) if e.kind() == io::ErrorKind::NotConnected => {}
                Err(e) => return Err(refused(Refusal::NoReply, e)),
            };
        }
        Ok(carried_by(self.by_tcp(target).await?, target))
    }

    /// Opens the stream: on a ready connection if there is one, and once more on a fresh one if that was dead.
    async fn by_tcp(&mut self, target: &Arc<Target>) -> Result<TlsStream, NotOpened> {
        let unreachable = |e: DialError| refused(e.refusal(), e);
        let mut carrier = match target.give(self.core).await.map_err(unreachable)? {
            Given::Dialled(carrier) => carrier,
            Given::Ready(carrier) => match self.by_ready(target, carrier).await? {
                Some(carrier) => return Ok(carrier),
                None => target.dial_for_flow().await.map_err(unreachable)?,
            },
        };
        self.begin_tcp(&carrier);
        self.await_reply(&mut carrier).await?.map_err(|e| refused(Refusal::NoReply, e))?;
        Ok(carrier)
    }

    /// Opens the stream on a connection that stood ready; nothing if that was dead.
    async fn by_ready(&mut self, target: &Arc<Target>, mut ready: TlsStream) -> Result<Option<TlsStream>, NotOpened> {
        self.core.repeats.begin(self.peer, &ready);
        self.begin_tcp(&ready);
        let silent = silence(ready.tcp().clone());
        let answered = tokio::select! {
            biased;
            answered = self.await_reply(&mut ready) => answered,
            () = silent, if ready.knows_tickets() => {
                self.hold_for_client_data(&ready);
                if let Some(fresh) = self.by_fresh_too(target).await? {
                    return Ok(Some(fresh));
                }
                self.await_reply(&mut ready).await
            }
        };
        match answered {
            Ok(Ok(())) => Ok(Some(ready)),
            Ok(Err(e)) if says_dead(&e) => Ok(None),
            Ok(Err(e)) => Err(refused(Refusal::NoReply, e)),
            Err(final_word) => {
                if final_word.leaves_connection() {
                    leave(self.core, ready, target.clone());
                }
                Err(final_word)
            }
        }
    }

    /// Opens a stream that is not known to have arrived by kcp on a connection that stands ready. Nothing if the exit has it
    /// already, or is not reached like this either: then kcp is waited for.
    async fn by_tcp_too(&mut self, target: &Arc<Target>) -> Result<Option<TlsStream>, NotOpened> {
        let Some(mut ready) = target.take().filter(TlsStream::knows_tickets) else {
            return self.by_fresh_too(target).await;
        };
        self.core.repeats.begin(self.peer, &ready);
        let (sent, arrived) = (self.opening.sent, std::mem::take(&mut self.opening.arrived));
        self.begin_tcp(&ready);
        let silent = silence(ready.tcp().clone());
        let answered = tokio::select! {
            biased;
            answered = self.await_reply(&mut ready) => answered,
            () = silent => match self.by_fresh_too(target).await? {
                Some(fresh) => return Ok(Some(fresh)),
                // The exit has the stream: by this connection, if all of it arrived meanwhile.
                None if sockets::unacknowledged_bytes(ready.tcp()).is_ok_and(|bytes| bytes == 0) => {
                    self.await_reply(&mut ready).await
                }
                None => Err(refused(Refusal::Exit(StreamRefusal::Repeated), self.peer)),
            },
        };
        let is_dead = match answered {
            Ok(Ok(())) => return Ok(Some(ready)),
            Ok(Err(_)) => true,
            Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Repeated), .. }) => false,
            Err(final_word) => return Err(final_word),
        };
        (self.opening.sent, self.opening.arrived) = (sent, arrived);
        if is_dead { self.by_fresh_too(target).await } else { Ok(None) }
    }

    /// Opens the stream by a fresh connection too: a firewall on the way may have forgotten the ready one. Nothing if the
    /// exit has the stream already, or is not reached like this either: then the ready one is waited for.
    async fn by_fresh_too(&mut self, target: &Arc<Target>) -> Result<Option<TlsStream>, NotOpened> {
        let fresh = target.dial_for_flow().await.ok().filter(TlsStream::knows_tickets);
        let Some(mut fresh) = fresh else { return Ok(None) };
        let (sent, arrived) = (self.opening.sent, std::mem::take(&mut self.opening.arrived));
        self.begin_tcp(&fresh);
        match self.await_reply(&mut fresh).await {
            Ok(Ok(())) => {
                target.distrust_ready();
                Ok(Some(fresh))
            }
            Ok(Err(_)) | Err(NotOpened::Refused { refusal: Refusal::Exit(StreamRefusal::Repeated), .. }) => {
                (self.opening.sent, self.opening.arrived) = (sent, arrived);
                Ok(None)
            }
            Err(final_word) => Err(final_word),
        }
    }

    /// The outer error is final; the inner one says that the connection ended without an answer.
    async fn await_reply<S: Carrier>(&mut self, carrier: &mut S) -> Result<io::Result<()>, NotOpened> {
        let (started, reply_timeout) = (Instant::now(), self.core.timing.reply);
        let replied = loop {
            // The steps are shorter than the user timeout of the connection, which may have to be lifted.
            let replied = timeout(reply_timeout / 4, poll_fn(|cx| self.opening.poll(cx, carrier, self.client))).await;
            if let Ok(replied) = replied {
                break replied;
            }
            if started.elapsed() >= if self.hold_for_client_data(carrier) { OUTAGE_MAX } else { reply_timeout } {
                return Err(refused(Refusal::NoReply, "the exit did not answer in time"));
            }
        };
        match replied {
            Ok(Ok(())) => Ok(Ok(())),
            Ok(Err(refusal)) => Err(refused(Refusal::Exit(refusal), self.peer)),
            Err(ReplyError::ClientLeft) => {
                // Health checks come, see and go; the next one is to see what is there.
                let answered = timeout(AFTER_CLIENT, poll_fn(|cx| self.opening.poll(cx, carrier, None))).await;
                Err(NotOpened::ClientLeft { answers: matches!(answered, Ok(Ok(Ok(())))) })
            }
            Err(ReplyError::Protocol(e)) => Err(refused(Refusal::Protocol, e)),
            Err(ReplyError::Carrier(e)) => {
                if let Some(receipts) = self.receipts {
                    lock(receipts).handle_failure(carrier.transport());
                }
                Ok(Err(e))
            }
        }
    }
}

/// Whether the error is the peer's word that it holds no such connection. A time-out is not: bytes may have arrived.
fn says_dead(e: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(e.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

/// Ready when nothing has been acknowledged for long of what was sent at the beginning.
async fn silence(tcp: Arc<TcpStream>) {
    let round_trip = sockets::shortest_round_trip(&tcp).ok().flatten().unwrap_or_default();
    let limit = SILENT_MIN + SILENT_ROUND_TRIPS * round_trip;
    sleep(limit).await;
    let waits = sockets::unacknowledged_bytes(&tcp).is_ok_and(|bytes| bytes > 0);
    if !waits || sockets::last_acknowledged(&tcp).is_ok_and(|ago| ago < limit / 2) {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        limits::Timing,
        tests::{Pair, Server, eventually, lasting_port, read_all},
    };
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn what_a_client_has_sent_waits_for_a_target_that_cannot_be_connected() {
        let (mut pair, port) = (Pair::unpublished(), lasting_port());
        pair.b.start(port);
        let snapshot = pair.snapshot(|_| {});
        pair.publish_b(|_| {});
        pair.b.engine.take().unwrap().shutdown().await;
        pair.a.snapshot.send_replace(snapshot);
        let server = Server::new().await;
        pair.connect(server.dest()).await.write_all(b"message").await.unwrap();
        let core = pair.a.engine().core.clone();
        eventually("an attempt has failed", || core.welcome.reachability.is_in_doubt(&core, 1)).await;
        pair.b.start(port);
        assert_eq!(read_all(&mut server.accept().await).await.unwrap(), b"message");
    }

    #[tokio::test]
    async fn what_a_client_has_sent_outlasts_the_timeout_for_the_reply() {
        for transport in [Transport::Tcp, Transport::Kcp] {
            let mut pair = Pair::unpublished();
            pair.forwarded.transport = transport;
            pair.a.start_timed(0, Timing { reply: Duration::from_millis(100), ..Timing::default() });
            pair.b.start_timed(0, Timing { gossip_lag: Duration::from_secs(60), ..Timing::default() });
            pair.publish_a(|_| {});
            // The exit does not reply until it knows the service.
            pair.publish_b(|f| f.services.clear());
            let server = Server::new().await;
            let mut sender = pair.connect(server.dest()).await;
            sender.write_all(b"message").await.unwrap();
            drop(sender);
            let _silent = pair.connect("198.18.0.9:9".parse().unwrap()).await;
            eventually("a client without data is given up", || pair.refused_a(Refusal::NoReply) > 0).await;
            pair.publish_b(|_| {});
            assert_eq!(read_all(&mut server.accept().await).await.unwrap(), b"message", "{transport:?}");
            assert_eq!(pair.refused_a(Refusal::NoReply), 1);
        }
    }
}
