//! The HTTP client for requests to other agents. On a channel, TLS authenticates the sender. In plain HTTP, identity and
//! handshake requests are unsigned, and all others are signed by this peer.

use arctic_cluster::handshake::{ANSWER_TIMEOUT, CONNECT_TIMEOUT};
use arctic_core::{
    model::{Endpoint, PeerId, Rng},
    wire::{
        channel::Ticket,
        nonces::mint_nonce,
        request::{HEADER_ON_BEHALF, HEADER_PEER, HEADER_TIMESTAMP, OnBehalf, SignedRequest},
    },
};
use arctic_host::env::{BoxFuture, BoxStream, Env};
use arctic_store::Author;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    client::conn::{http1::SendRequest, http2},
    header::{self, HeaderName, HeaderValue},
};
use hyper_util::rt::TokioIo;
use std::{io, sync::Mutex, time::Duration};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::task::AbortOnDropHandle;

/// The maximum size of a response from a peer. It must be large enough for a gossip message.
pub(crate) const ANSWER_MAX_BYTES: usize = 4 * 1024 * 1024;
/// The maximum size of a peer's response that this agent forwards to an API client. It must be large enough for the
/// list of all services with their routes.
const FORWARDED_ANSWER_MAX_BYTES: usize = 64 * 1024 * 1024;
/// The maximum number of chunks of a peer's streaming HTTP response that are buffered for forwarding to an API client.
const STREAM_CHUNKS_MAX: usize = 16;
/// The protocol name in the HTTP `Upgrade` header, which is used for reverse connections and relayed connections.
pub const SWITCHED_PROTOCOL: &str = "arctic";
/// The maximum size of a response from a host that has not been authenticated yet (security.md row 17).
const UNPROVEN_ANSWER_MAX_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("connection refused")]
    Refused,
    /// The connection to the other agent was not established within [`CONNECT_TIMEOUT`].
    #[error("connection timeout")]
    Timeout,
    /// The connection to the peer was established, but its response timed out. The peer may have acted on the request.
    #[error("timed out waiting for a response")]
    NoAnswer,
    #[error("host name not found")]
    NoSuchHost,
    #[error("the endpoint is not the address of another host")]
    NotAnotherHost,
    #[error("connection failed: {0}")]
    Io(io::Error),
    #[error("the HTTP exchange failed: {0}")]
    Protocol(String),
    /// The other agent rejected the request with an HTTP error.
    #[error("HTTP status {status}: {text}")]
    Denied { status: u16, text: String },
    /// A peer other than the intended one responded at the endpoint. It cannot have acted on the request, which was
    /// signed for the intended peer.
    #[error("a different peer responded at the endpoint")]
    OtherPeer,
}

impl RequestError {
    /// Returns the error for a response with this status and JSON body.
    pub(super) fn denied(status: u16, body: &[u8]) -> Self {
        let error = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
        Self::Denied { status, text: error["error"].as_str().unwrap_or_default().to_owned() }
    }

    /// Returns whether the other agent may have acted on a request that failed with this error. If so, a request that
    /// changes something must not be retried over another path.
    pub(crate) fn may_have_been_sent(&self) -> bool {
        matches!(self, RequestError::NoAnswer | RequestError::Protocol(_))
    }
}

/// An HTTP response from another agent.
#[derive(Debug, Clone)]
pub struct PeerAnswer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The time from sending the request to receiving the response headers on an established connection. This is one
    /// RTT plus the peer's processing time.
    pub round_trip: Duration,
}

/// An HTTP request to another agent. `path` includes the query string.
#[derive(Debug, Clone)]
pub struct PeerRequest {
    pub method: Method,
    pub path: String,
    pub body: Bytes,
    pub answer_timeout: Duration,
    /// The HTTP headers that are copied from an operator's API request when that request is forwarded to a peer.
    pub passed_on: Vec<(HeaderName, HeaderValue)>,
}

impl PeerRequest {
    pub fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, ..Self::post(path, "") }
    }
    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self {
            method: Method::POST,
            path: path.into(),
            body: body.into(),
            answer_timeout: ANSWER_TIMEOUT,
            passed_on: Vec::new(),
        }
    }
}

/// A connection to another agent, for one request.
pub struct Connection {
    pub stream: BoxStream,
    /// The value of the `Host` header for requests on this connection.
    pub host: String,
}

impl Connection {
    pub(super) async fn once(
        opened: BoxFuture<'_, io::Result<BoxStream>>,
        endpoint: &Endpoint,
    ) -> Result<Self, RequestError> {
        let stream =
            timeout(CONNECT_TIMEOUT, opened).await.map_err(|_| RequestError::Timeout)?.map_err(connect_error)?;
        Ok(Self { stream, host: endpoint.to_string() })
    }

    /// Wraps a stream that reaches `peer` without using one of its endpoints, such as a reverse or relayed connection,
    /// so that it can carry an HTTP request.
    pub fn to(peer: PeerId, stream: BoxStream) -> Self {
        Self { stream, host: peer.to_string() }
    }

    /// Wraps a reverse connection that the initiator of a handshake opened, so that it can carry an HTTP request. The
    /// initiator is not a trusted peer yet.
    pub(crate) fn to_caller(stream: BoxStream) -> Self {
        Self { stream, host: "localhost".to_owned() }
    }
}

/// What carries a request to a trusted peer.
pub(crate) enum Via {
    Channel(http2::SendRequest<Full<Bytes>>),
    Plain(Connection),
}

/// Sends this agent's HTTP requests to other agents.
pub struct PeerClient {
    env: Env,
    nonces: Mutex<Rng>,
}

impl PeerClient {
    pub fn new(env: Env) -> Self {
        let nonces = Mutex::new(env.rng("peer-client/nonces"));
        Self { env, nonces }
    }

    pub(crate) fn mint_ticket(&self) -> Ticket {
        Ticket(super::lock(&self.nonces).bytes())
    }

    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, RequestError> {
        Connection::once(self.env.net.connect(endpoint), endpoint).await
    }

    /// Connects to an endpoint over a TCP connection with the host's default settings, as an ordinary application
    /// would. `arctic perf` uses such a connection as its baseline.
    pub async fn connect_plainly(&self, endpoint: &Endpoint) -> Result<Connection, RequestError> {
        Connection::once(self.env.net.connect_plainly(endpoint), endpoint).await
    }

    /// Sends an unsigned HTTP request to another agent, as used for querying its identity and for the handshake.
    pub async fn send(&self, endpoint: &Endpoint, request: &PeerRequest) -> Result<PeerAnswer, RequestError> {
        self.send_over(self.connect(endpoint).await?, request).await
    }

    pub(crate) async fn send_over(
        &self,
        connection: Connection,
        request: &PeerRequest,
    ) -> Result<PeerAnswer, RequestError> {
        self.exchange(Via::Plain(connection), request, Vec::new(), UNPROVEN_ANSWER_MAX_BYTES).await
    }

    /// Sends an HTTP request as this peer to the peer `target`.
    pub(crate) async fn send_as(
        &self,
        author: &Author,
        target: PeerId,
        via: Via,
        request: &PeerRequest,
        on_behalf: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, RequestError> {
        let headers = self.credentials(author, target, &via, request, on_behalf);
        let answer_max_bytes = if on_behalf.is_some() { FORWARDED_ANSWER_MAX_BYTES } else { ANSWER_MAX_BYTES };
        let answer = self.exchange(via, request, headers, answer_max_bytes).await?;
        if is_of(&answer.headers, target) { Ok(answer) } else { Err(RequestError::OtherPeer) }
    }

    /// Sends an HTTP request as this peer to a peer whose response is a stream. Returns the response's status and headers, and
    /// a channel that delivers the body as it arrives.
    pub(crate) async fn open_as(
        &self,
        author: &Author,
        target: PeerId,
        via: Via,
        request: &PeerRequest,
        on_behalf: Option<&OnBehalf>,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), RequestError> {
        let headers = self.credentials(author, target, &via, request, on_behalf);
        let opening = async {
            let (response, round_trip, open) = self.ask(via, request, headers).await?;
            let (head, body) = response.into_parts();
            if !is_of(&head.headers, target) {
                return Err(RequestError::OtherPeer);
            }
            let (chunks, received) = mpsc::channel(STREAM_CHUNKS_MAX);
            tokio::spawn(async move {
                let _open = open;
                pass_on(body, chunks).await;
            });
            let (status, headers) = (head.status.as_u16(), head.headers);
            let head = PeerAnswer { status, headers, body: Bytes::new(), round_trip };
            Ok((head, received))
        };
        timeout(request.answer_timeout, opening).await.map_err(|_| RequestError::NoAnswer)?
    }

    /// Performs an HTTP upgrade, and returns the raw connection once the other agent has accepted. If `signed` holds
    /// this agent's identity and the receiving peer's ID, the upgrade request is signed.
    pub async fn switch(
        &self,
        signed: Option<(&Author, PeerId)>,
        connection: Connection,
        request: &PeerRequest,
    ) -> Result<BoxStream, RequestError> {
        let via = Via::Plain(connection);
        let mut headers =
            signed.map_or_else(Vec::new, |(author, target)| self.credentials(author, target, &via, request, None));
        headers.extend([("connection", "upgrade".to_owned()), ("upgrade", SWITCHED_PROTOCOL.to_owned())]);
        let switching = async {
            let (response, _, _open) = self.ask(via, request, headers).await?;
            let status = response.status();
            if status != StatusCode::SWITCHING_PROTOCOLS {
                let body = Limited::new(response.into_body(), UNPROVEN_ANSWER_MAX_BYTES).collect().await;
                return Err(RequestError::denied(
                    status.as_u16(),
                    &body.map(|body| body.to_bytes()).unwrap_or_default(),
                ));
            }
            let parts = hyper::upgrade::on(response).await.map_err(protocol)?.downcast::<TokioIo<BoxStream>>();
            match parts {
                Ok(parts) if parts.read_buf.is_empty() => Ok(parts.io.into_inner()),
                _ => Err(RequestError::Protocol("unexpected data followed the HTTP upgrade".to_owned())),
            }
        };
        timeout(request.answer_timeout, switching).await.map_err(|_| RequestError::NoAnswer)?
    }

    /// Returns the headers that say who makes a request. Only plain HTTP needs a signature among them.
    fn credentials(
        &self,
        author: &Author,
        target: PeerId,
        via: &Via,
        request: &PeerRequest,
        on_behalf: Option<&OnBehalf>,
    ) -> Vec<(&'static str, String)> {
        let (sender, timestamp) = (author.peer_id, self.env.clock.unix());
        if matches!(via, Via::Channel(_)) {
            let own = [(HEADER_PEER, sender.to_string()), (HEADER_TIMESTAMP, timestamp.as_ms().to_string())];
            return own.into_iter().chain(on_behalf.map(|client| (HEADER_ON_BEHALF, client.header()))).collect();
        }
        let nonce = mint_nonce(&mut super::lock(&self.nonces));
        let signed = SignedRequest {
            method: request.method.as_str(),
            path: &request.path,
            body: &request.body,
            timestamp,
            nonce,
            sender,
            target,
            on_behalf,
        };
        signed.headers(&author.key)
    }

    async fn exchange(
        &self,
        via: Via,
        request: &PeerRequest,
        headers: Vec<(&'static str, String)>,
        answer_max_bytes: usize,
    ) -> Result<PeerAnswer, RequestError> {
        let answer = async {
            let (response, round_trip, _open) = self.ask(via, request, headers).await?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, answer_max_bytes).collect().await;
            let body = body.map_err(|e| RequestError::Protocol(e.to_string()))?.to_bytes();
            let (status, headers) = (head.status.as_u16(), head.headers);
            Ok(PeerAnswer { status, headers, body, round_trip })
        };
        timeout(request.answer_timeout, answer).await.map_err(|_| RequestError::NoAnswer)?
    }

    /// Sends an HTTP request to another agent. Returns the response, the time until its headers arrived, and the handle
    /// that keeps the connection open for the body.
    async fn ask(
        &self,
        via: Via,
        request: &PeerRequest,
        headers: Vec<(&'static str, String)>,
    ) -> Result<(Response<Incoming>, Duration, Option<HttpConnection>), RequestError> {
        let sent_at = self.env.clock.mono();
        let (response, connection) = match via {
            Via::Channel(mut requests) => {
                // HTTP/2 requires a scheme and a host, which a channel does not need.
                let prepared =
                    request_of(Request::builder().uri(format!("https://peer{}", request.path)), request, headers)?;
                let response = requests.try_send_request(prepared).await.map_err(|mut e| match e.take_message() {
                    Some(_unsent) => RequestError::Io(io::ErrorKind::BrokenPipe.into()),
                    None => protocol(e.into_error()),
                });
                (response?, None)
            }
            Via::Plain(Connection { stream, host }) => {
                let mut connection = HttpConnection::over(stream).await.map_err(protocol)?;
                let prepared =
                    request_of(Request::builder().uri(&request.path).header(header::HOST, host), request, headers)?;
                (connection.requests.send_request(prepared).await.map_err(protocol)?, Some(connection))
            }
        };
        Ok((response, self.env.clock.mono() - sent_at, connection))
    }
}

/// An HTTP client connection, which closes when it is dropped.
pub(crate) struct HttpConnection {
    pub requests: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<()>,
}

impl HttpConnection {
    pub(crate) async fn over(stream: BoxStream) -> hyper::Result<Self> {
        let (requests, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let driver = tokio::spawn(async move { drop(connection.with_upgrades().await) });
        Ok(Self { requests, _driver: AbortOnDropHandle::new(driver) })
    }
}

fn is_of(headers: &HeaderMap, target: PeerId) -> bool {
    headers.get(HEADER_PEER).and_then(|id| id.to_str().ok()?.parse().ok()) == Some(target)
}

fn request_of(
    builder: hyper::http::request::Builder,
    request: &PeerRequest,
    headers: Vec<(&'static str, String)>,
) -> Result<Request<Full<Bytes>>, RequestError> {
    let mut builder = builder.method(&request.method).header(header::CONTENT_TYPE, "application/json");
    for (name, value) in headers {
        builder = builder.header(name, value);
    }
    for (name, value) in &request.passed_on {
        builder = builder.header(name, value);
    }
    builder.body(Full::new(request.body.clone())).map_err(|e| RequestError::Protocol(e.to_string()))
}

/// Forwards the body of another agent's HTTP response into a channel as it arrives, until the body ends or the
/// channel's receiver is dropped.
async fn pass_on(mut body: Incoming, chunks: mpsc::Sender<Bytes>) {
    let passing = async {
        while let Some(frame) = body.frame().await {
            match frame.map(Frame::into_data) {
                Ok(Ok(bytes)) => drop(chunks.send(bytes).await),
                Ok(Err(_)) => {}
                Err(e) => {
                    return tracing::debug!(error = %e, "a streaming response from another agent ended with an error");
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = passing => {}
        () = chunks.closed() => {}
    }
}

fn connect_error(e: io::Error) -> RequestError {
    match e.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => RequestError::Refused,
        io::ErrorKind::TimedOut => RequestError::Timeout,
        io::ErrorKind::NotFound => RequestError::NoSuchHost,
        io::ErrorKind::InvalidInput => RequestError::NotAnotherHost,
        _ => RequestError::Io(e),
    }
}

fn protocol(e: hyper::Error) -> RequestError {
    RequestError::Protocol(e.to_string())
}
