//! Opens TCP connections to a peer's API port beside its channel, for flows, datagrams, relaying and measurements. They
//! take the path that the peer's link has chosen.

use super::{
    Reachability,
    link::{Chosen, Need, PeerLink},
    peer_client::{Connection, PeerRequest, RequestError, Via},
    relay::Purpose,
    shares::Shares,
};
use crate::state::peers;
use arctic_cluster::{link::ChannelPath, membership::Detour};
use arctic_core::{
    model::{Endpoint, Path, PeerId, lock},
    wire::{
        channel::{Frame, HEADER_TICKET, Ticket},
        detour::{HEADER_FOR_CALL, RELAY_PATH, Relay},
    },
};
use arctic_host::{
    env::{BoxFuture, BoxListener, BoxStream, Listener},
    race::first,
};
use hyper::header::{HeaderName, HeaderValue};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{io::AsyncWriteExt, sync::mpsc, time::timeout};

/// The limit on connections that this agent dials for its peers and that they have not begun to use.
const CALL_BACKS_MAX: usize = 1024;
/// How long a peer may take to use a connection that it has asked for.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on connections that wait for the API server.
const WAITING_MAX: usize = 64;
/// When connecting to a peer that has no link, how long one relay is tried before the next is tried in parallel.
const RELAY_HEAD_START: Duration = Duration::from_millis(250);
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);

type Arrival = (BoxStream, SocketAddr);

/// Connections that the API server must serve although its port did not accept them, such as reverse connections.
pub struct Arrivals {
    sender: mpsc::Sender<Arrival>,
    receiver: Mutex<Option<mpsc::Receiver<Arrival>>>,
    call_backs: Shares,
}

impl Default for Arrivals {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)), call_backs: Shares::new(CALL_BACKS_MAX) }
    }
}

impl Arrivals {
    /// Hands the API server a stream that came over a transport, with an unspecified source address. It is closed if too
    /// many wait.
    pub(crate) fn take_call(&self, stream: BoxStream) {
        let _ = self.sender.try_send((stream, (Ipv4Addr::UNSPECIFIED, 0).into()));
    }

    /// Returns a listener that accepts these connections as well as those of `port`.
    pub fn join(&self, port: BoxListener) -> BoxListener {
        match lock(&self.receiver).take() {
            Some(arrivals) => Box::new(Joined { port, arrivals }),
            None => port,
        }
    }
}

struct Joined {
    port: BoxListener,
    arrivals: mpsc::Receiver<Arrival>,
}

impl Listener for Joined {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Arrival>> {
        Box::pin(async {
            tokio::select! {
                biased;
                Some(arrival) = self.arrivals.recv() => Ok(arrival),
                accepted = self.port.accept() => accepted,
            }
        })
    }
}

fn allowance_used_up() -> RequestError {
    RequestError::Io(io::Error::other("the only working uplink has used up its allowance"))
}

impl Reachability {
    /// Connects to the first of the peer's endpoints that accepts. `is_plain` asks for the socket options of an ordinary
    /// application.
    pub(super) async fn connect_to_endpoint(&self, peer: PeerId, is_plain: bool) -> Result<Connection, RequestError> {
        let listed = self.store.read(|v| v.peer(peer)).ok().flatten().map(|row| row.all_endpoints());
        let mut endpoints = listed.unwrap_or_default();
        if let Some(last) = self.links.get(peer).and_then(|link| link.read(|s| s.machine.endpoint().cloned())) {
            endpoints.retain(|endpoint| *endpoint != last);
            endpoints.insert(0, last);
        }
        let mut last = RequestError::Io(io::Error::other("no endpoint of the peer is known"));
        for endpoint in endpoints {
            let client = &self.client;
            let connected =
                if is_plain { client.connect_plainly(&endpoint).await } else { client.connect(&endpoint).await };
            match connected {
                Ok(connection) => return Ok(connection),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    /// Connects to a peer over whichever path works.
    pub(crate) async fn open_connection(
        self: &Arc<Self>,
        peer: PeerId,
        purpose: Purpose,
    ) -> Result<Connection, RequestError> {
        let Some(link) = self.link(peer) else {
            let is_silent = self.reached().is_silent(peer);
            return match is_silent {
                true => Ok(self.connect_around(peer, purpose).await?.0),
                false => self.connect_to_endpoint(peer, false).await,
            };
        };
        let chosen = link.channel(Need::Tcp).await.map_err(RequestError::Io)?;
        match chosen.path {
            ChannelPath::Relay(relay) => {
                // Make the link probe the relay. If all requests use the session, nothing else would notice a failed relay.
                link.update(|state, now| state.machine.request_probe(now));
                Ok(Connection::to(peer, self.connect_via(relay, peer, purpose).await?))
            }
            _ => self.connect_beside(&link, chosen).await,
        }
    }

    /// Returns whether this agent would reach a peer again after a restart. An open TCP connection does not show that,
    /// because it stays on an interface that is no longer an uplink.
    pub(crate) async fn can_reconnect(self: &Arc<Self>, peer: PeerId) -> bool {
        let path_to = |peer| Some(self.engines.questions()?.session(peer)?.preferred()?.path);
        let first_hop =
            path_to(peer).and_then(|path| if let Path::Relayed { relay } = path { path_to(relay) } else { Some(path) });
        // The channels reconnect when the reserve opens, so its use shows that a new connection has worked.
        first_hop.and_then(Path::remote).is_some()
            || (self.is_on_reserve() && !peer.is_restricted())
            || self.open_connection(peer, Purpose::Request).await.is_ok()
    }

    /// Connects to a peer without a relay.
    pub(super) async fn connect_directly(&self, peer: PeerId) -> Result<Connection, RequestError> {
        let Some(link) = self.link(peer) else { return self.connect_to_endpoint(peer, false).await };
        self.connect_beside(&link, link.channel(Need::Direct).await.map_err(RequestError::Io)?).await
    }

    /// Like [`Self::connect_directly`], for the baseline of a measurement. `is_plain` asks for the socket options of an
    /// ordinary application. A connection that the peer dials gets those only when the measurement prepares it.
    pub(crate) async fn connect_for_baseline(&self, peer: PeerId, is_plain: bool) -> Result<Connection, RequestError> {
        let Some(link) = self.link(peer) else { return self.connect_to_endpoint(peer, is_plain).await };
        let chosen = link.channel(Need::Direct).await.map_err(RequestError::Io)?;
        match &chosen.path {
            ChannelPath::Endpoint(endpoint) if is_plain => self.client.connect_plainly(endpoint).await,
            _ => self.connect_beside(&link, chosen).await,
        }
    }

    /// Connects to a peer that has no link and responds at none of its endpoints, as in a handshake between two hosts
    /// behind NAT.
    pub(crate) async fn connect_around(
        self: &Arc<Self>,
        peer: PeerId,
        purpose: Purpose,
    ) -> Result<(Connection, Detour), RequestError> {
        let via = |relay| {
            let this = self.clone();
            async move { Ok((Connection::to(peer, this.connect_via(relay, peer, purpose).await?), Detour::Relay(relay))) }
        };
        let relayed = timeout(RELAY_TIMEOUT, first(self.relays_to(peer), RELAY_HEAD_START, via)).await;
        let no_relay = || RequestError::Io(io::Error::other("no healthy member can relay to the peer"));
        relayed.map_err(|_| RequestError::Timeout)?.unwrap_or_else(|| Err(no_relay()))
    }

    /// Opens a connection on the path of a channel that is not relayed, by dialling its endpoint or asking the peer to dial.
    async fn connect_beside(&self, link: &PeerLink, chosen: Chosen) -> Result<Connection, RequestError> {
        if let ChannelPath::Endpoint(endpoint) = &chosen.path {
            return self.client.connect(endpoint).await;
        }
        if self.has_only_reserve(link.peer) {
            return Err(allowance_used_up());
        }
        let ticket = self.client.mint_ticket();
        let received = self.tickets.receive(ticket);
        let asked = chosen.channel.control.send(Frame::CallBack(ticket)).await;
        asked.map_err(|_| RequestError::Io(io::ErrorKind::BrokenPipe.into()))?;
        // The probe makes the link notice if the channel is dead, and this attempt then ends too.
        link.update(|state, now| state.machine.request_probe(now));
        let lost = link.until(|state| (!state.machine.is_open(chosen.id)).then_some(()));
        tokio::select! {
            biased;
            received = received => Ok(Connection::to(link.peer, received.map_err(RequestError::Io)?)),
            () = lost => Err(RequestError::Io(io::ErrorKind::ConnectionAborted.into())),
        }
    }

    /// Asks the member `relay` for a connection to `peer`.
    pub(super) async fn connect_via(
        &self,
        relay: PeerId,
        peer: PeerId,
        purpose: Purpose,
    ) -> Result<BoxStream, RequestError> {
        let body = serde_json::to_vec(&Relay { peer_id: peer }).expect("an id serializes");
        let mut request = PeerRequest::post(RELAY_PATH, body);
        if purpose == Purpose::Request {
            request.passed_on.push((HeaderName::from_static(HEADER_FOR_CALL), HeaderValue::from_static("1")));
        }
        let takes_reserve = self.is_on_reserve() && self.has_only_reserve(relay);
        if takes_reserve && (purpose != Purpose::Request || peer.is_restricted()) {
            return Err(allowance_used_up());
        }
        let connecting = async {
            match self.view(relay).endpoint.filter(|_| takes_reserve) {
                Some(endpoint) => self.connect_for_requests(peer, &endpoint).await,
                None => self.connect_directly(relay).await,
            }
        };
        self.switch_as(relay, Need::Direct, connecting, request).await
    }

    /// Makes a request that dedicates a connection to the peer to some job, and returns that connection.
    pub async fn switch(
        &self,
        peer: PeerId,
        connection: Connection,
        request: PeerRequest,
    ) -> Result<BoxStream, RequestError> {
        self.switch_as(peer, Need::Any, async { Ok(connection) }, request).await
    }

    async fn switch_as(
        &self,
        peer: PeerId,
        need: Need,
        connecting: impl Future<Output = Result<Connection, RequestError>>,
        mut request: PeerRequest,
    ) -> Result<BoxStream, RequestError> {
        let identity = self.local.identity().ok_or(RequestError::NotAnotherHost)?;
        let Some(link) = self.link(peer) else {
            return self.client.switch(Some((&identity, peer)), connecting.await?, &request).await;
        };
        let ticket = self.client.mint_ticket();
        let named = HeaderValue::try_from(ticket.to_string()).expect("a ticket is hexadecimal");
        request.passed_on.push((HeaderName::from_static(HEADER_TICKET), named));
        let requesting = async {
            let Chosen { id, channel, .. } = link.channel(need).await.map_err(RequestError::Io)?;
            link.update(|state, now| state.machine.handle_sent(id, now));
            let answer = self.client.send_as(&identity, peer, Via::Channel(channel.requests), &request, None).await?;
            if answer.status == 204 { Ok(()) } else { Err(RequestError::denied(answer.status, &answer.body)) }
        };
        let presenting = async { present(connecting.await?.stream, ticket).await.map_err(RequestError::Io) };
        tokio::try_join!(biased; presenting, requesting).map(|(stream, ())| stream)
    }

    /// Dials a peer that has asked for a connection because it cannot dial this host.
    pub(super) fn call_back(self: Arc<Self>, link: &PeerLink, endpoint: Endpoint, ticket: Ticket) {
        let (peer, ended) = (link.peer, link.ended.clone());
        let permit = self.arrivals.call_backs.take(peer, None);
        let Some(permit) = permit.filter(|_| peers::is_trusted(&self.store, peer)) else {
            return tracing::debug!(%peer, "ignored a request for a reverse connection");
        };
        tokio::spawn(async move {
            let calling = async {
                let stream = self.client.connect(&endpoint).await?.stream;
                self.serve_dialled(present(stream, ticket).await.map_err(RequestError::Io)?, CALL_BACK_TIMEOUT).await
            };
            if let Some(Err(e)) = ended.run_until_cancelled(calling).await {
                tracing::debug!(%peer, error = %e, "cannot open a reverse connection");
            }
            drop(permit);
        });
    }

    /// Serves a connection that this agent dialled as if the API port had accepted it. Returns whether the peer began to
    /// use it in time.
    pub(super) async fn serve_dialled(&self, stream: BoxStream, within: Duration) -> Result<bool, RequestError> {
        let Ok(used) = timeout(within, self.net.turn_around(stream)).await else { return Ok(false) };
        let _ = self.arrivals.sender.send(used.map_err(RequestError::Io)?).await;
        Ok(true)
    }
}

async fn present(mut stream: BoxStream, ticket: Ticket) -> io::Result<BoxStream> {
    stream.write_all(&ticket.preamble()).await?;
    stream.flush().await?;
    Ok(stream)
}
