//! HTTP/1.1 calls to other agents, over `env::Net`: plain ones (identity, handshake) and peer-signed ones.

use crate::store::Author;
use arctic_cluster::handshake::{ANSWER_TIMEOUT, CONNECT_TIMEOUT};
use arctic_core::{
    model::{Endpoint, PeerId, Rng},
    wire::{
        nonces::mint_nonce,
        request::{HEADER_PEER, OnBehalf, SignedRequest},
    },
};
use arctic_host::env::{BoxFuture, BoxStream, Env};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    client::conn::http1::SendRequest,
    header::{self, HeaderName, HeaderValue},
};
use hyper_util::rt::TokioIo;
use std::{io, sync::Mutex, time::Duration};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::task::AbortOnDropHandle;

/// Largest answer read from a peer: a gossip message.
pub const ANSWER_MAX_BYTES: usize = 4 * 1024 * 1024;
/// The same for a client of ours: a list of all services with their routes.
const FORWARDED_ANSWER_MAX_BYTES: usize = 64 * 1024 * 1024;
/// Pieces of a stream that wait to be passed on.
const STREAM_CHUNKS_MAX: usize = 16;
/// What a connection is switched to whose other end makes the next call, or that leads on to another agent.
pub const SWITCHED_PROTOCOL: &str = "arctic";
/// Largest answer read from whoever an address leads to, before anything is proven (security.md row 17).
const UNPROVEN_ANSWER_MAX_BYTES: usize = 64 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("connection refused")]
    Refused,
    /// No connection within [`CONNECT_TIMEOUT`].
    #[error("connection timeout")]
    Timeout,
    /// Connected, but no answer in time: the request may have been acted upon.
    #[error("timed out waiting for a response")]
    NoAnswer,
    #[error("host name not found")]
    NoSuchHost,
    #[error("the endpoint is not the address of another host")]
    NotAnotherHost,
    #[error("connection failed: {0}")]
    Io(io::Error),
    #[error("the response is not from an Arctic agent: {0}")]
    Protocol(String),
    /// It does not do what was asked, and says so.
    #[error("HTTP status {status}: {text}")]
    Denied { status: u16, text: String },
    /// Whoever answered cannot have acted upon the request: it was signed for the peer that was meant.
    #[error("a different peer responded at the endpoint")]
    OtherPeer,
}

impl CallError {
    /// Whether the other side may have acted upon the request: then it is not tried elsewhere.
    pub fn may_have_been_sent(&self) -> bool {
        matches!(self, CallError::NoAnswer | CallError::Protocol(_))
    }
}

/// What an agent answered.
#[derive(Debug, Clone)]
pub struct PeerAnswer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// From the request to the head of the answer, on a connection that stands: one round trip and the peer's work.
    pub round_trip: Duration,
}

/// One call. `path` includes the query.
#[derive(Debug, Clone)]
pub struct PeerCall {
    pub method: Method,
    pub path: String,
    pub body: Bytes,
    pub answer_timeout: Duration,
    /// Headers of an operator's request that are passed on with it.
    pub passed_on: Vec<(HeaderName, HeaderValue)>,
}

impl PeerCall {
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

/// A connection to another agent, for one call.
pub struct Connection {
    pub stream: BoxStream,
    /// What its `Host` header names.
    pub host: String,
}

impl Connection {
    async fn once(opened: BoxFuture<'_, io::Result<BoxStream>>, endpoint: &Endpoint) -> Result<Self, CallError> {
        let stream = timeout(CONNECT_TIMEOUT, opened).await.map_err(|_| CallError::Timeout)?.map_err(connect_error)?;
        Ok(Self { stream, host: endpoint.to_string() })
    }

    /// Not by an endpoint.
    pub fn to(peer: PeerId, stream: BoxStream) -> Self {
        Self { stream, host: peer.to_string() }
    }

    /// Back to who opened it, and is not known yet.
    pub fn to_caller(stream: BoxStream) -> Self {
        Self { stream, host: "localhost".to_owned() }
    }
}

/// Makes calls for one node.
pub struct PeerClient {
    env: Env,
    nonces: Mutex<Rng>,
}

impl PeerClient {
    pub fn new(env: Env) -> Self {
        let nonces = Mutex::new(env.rng("peer-client/nonces"));
        Self { env, nonces }
    }

    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, CallError> {
        Connection::once(self.env.net.connect(endpoint), endpoint).await
    }

    /// The same by a connection as applications have it.
    pub async fn connect_plainly(&self, endpoint: &Endpoint) -> Result<Connection, CallError> {
        Connection::once(self.env.net.connect_plainly(endpoint), endpoint).await
    }

    /// An unsigned call: identity and handshake.
    pub async fn call(&self, endpoint: &Endpoint, call: &PeerCall) -> Result<PeerAnswer, CallError> {
        self.call_over(self.connect(endpoint).await?, call).await
    }

    pub async fn call_over(&self, connection: Connection, call: &PeerCall) -> Result<PeerAnswer, CallError> {
        self.exchange(connection, call, Vec::new(), UNPROVEN_ANSWER_MAX_BYTES).await
    }

    /// A peer-signed call to `target`.
    pub async fn call_signed(
        &self,
        author: &Author,
        target: PeerId,
        connection: Connection,
        call: &PeerCall,
        on_behalf: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, CallError> {
        let headers = self.signature(author, target, call, on_behalf);
        let answer_max_bytes = if on_behalf.is_some() { FORWARDED_ANSWER_MAX_BYTES } else { ANSWER_MAX_BYTES };
        let answer = self.exchange(connection, call, headers, answer_max_bytes).await?;
        if is_of(&answer.headers, target) { Ok(answer) } else { Err(CallError::OtherPeer) }
    }

    /// The same for an answer that does not end: its head, and its body as it comes.
    pub async fn open_signed(
        &self,
        author: &Author,
        target: PeerId,
        connection: Connection,
        call: &PeerCall,
        on_behalf: Option<&OnBehalf>,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), CallError> {
        let headers = self.signature(author, target, call, on_behalf);
        let opening = async {
            let (response, round_trip, open) = self.ask(connection, call, headers).await?;
            let (head, body) = response.into_parts();
            if !is_of(&head.headers, target) {
                return Err(CallError::OtherPeer);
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
        timeout(call.answer_timeout, opening).await.map_err(|_| CallError::NoAnswer)?
    }

    /// The connection itself, once the other end has agreed to the call, which is signed for `target` if there is one.
    pub async fn switch(
        &self,
        signed: Option<(&Author, PeerId)>,
        connection: Connection,
        call: &PeerCall,
    ) -> Result<BoxStream, CallError> {
        let mut headers = signed.map_or_else(Vec::new, |(author, target)| self.signature(author, target, call, None));
        headers.extend([("connection", "upgrade".to_owned()), ("upgrade", SWITCHED_PROTOCOL.to_owned())]);
        let switching = async {
            let (response, _, _open) = self.ask(connection, call, headers).await?;
            let status = response.status();
            if status != StatusCode::SWITCHING_PROTOCOLS {
                let body = Limited::new(response.into_body(), UNPROVEN_ANSWER_MAX_BYTES).collect().await;
                let body = body.map(|body| body.to_bytes()).unwrap_or_default();
                let error = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
                let text = error["error"].as_str().unwrap_or_default().to_owned();
                return Err(CallError::Denied { status: status.as_u16(), text });
            }
            let parts = hyper::upgrade::on(response).await.map_err(protocol)?.downcast::<TokioIo<BoxStream>>();
            match parts {
                Ok(parts) if parts.read_buf.is_empty() => Ok(parts.io.into_inner()),
                _ => Err(CallError::Protocol("unexpected data followed the HTTP upgrade".to_owned())),
            }
        };
        timeout(call.answer_timeout, switching).await.map_err(|_| CallError::NoAnswer)?
    }

    fn signature(
        &self,
        author: &Author,
        target: PeerId,
        call: &PeerCall,
        on_behalf: Option<&OnBehalf>,
    ) -> Vec<(&'static str, String)> {
        let nonce = mint_nonce(&mut super::lock(&self.nonces));
        let signed = SignedRequest {
            method: call.method.as_str(),
            path: &call.path,
            body: &call.body,
            timestamp: self.env.clock.unix(),
            nonce,
            sender: author.peer_id,
            target,
            on_behalf,
        };
        signed.headers(&author.key)
    }

    async fn exchange(
        &self,
        connection: Connection,
        call: &PeerCall,
        headers: Vec<(&'static str, String)>,
        answer_max_bytes: usize,
    ) -> Result<PeerAnswer, CallError> {
        let answer = async {
            let (response, round_trip, _open) = self.ask(connection, call, headers).await?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, answer_max_bytes).collect().await;
            let body = body.map_err(|e| CallError::Protocol(e.to_string()))?.to_bytes();
            let (status, headers) = (head.status.as_u16(), head.headers);
            Ok(PeerAnswer { status, headers, body, round_trip })
        };
        timeout(call.answer_timeout, answer).await.map_err(|_| CallError::NoAnswer)?
    }

    /// The head of the answer, when it came, and what keeps the connection open for the rest.
    async fn ask(
        &self,
        Connection { stream, host }: Connection,
        call: &PeerCall,
        headers: Vec<(&'static str, String)>,
    ) -> Result<(Response<Incoming>, Duration, HttpConnection), CallError> {
        let mut connection = HttpConnection::over(stream).await.map_err(protocol)?;
        let request = request_of(&host, call, headers)?;
        let sent_at = self.env.clock.mono();
        let response = connection.requests.send_request(request).await.map_err(protocol)?;
        Ok((response, self.env.clock.mono() - sent_at, connection))
    }
}

/// Ends when it is dropped.
pub struct HttpConnection {
    pub requests: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<()>,
}

impl HttpConnection {
    pub async fn over(stream: BoxStream) -> hyper::Result<Self> {
        let (requests, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let driver = tokio::spawn(async move { drop(connection.with_upgrades().await) });
        Ok(Self { requests, _driver: AbortOnDropHandle::new(driver) })
    }
}

fn is_of(headers: &HeaderMap, target: PeerId) -> bool {
    headers.get(HEADER_PEER).and_then(|id| id.to_str().ok()?.parse().ok()) == Some(target)
}

fn request_of(
    host: &str,
    call: &PeerCall,
    headers: Vec<(&'static str, String)>,
) -> Result<Request<Full<Bytes>>, CallError> {
    let mut request = Request::builder()
        .method(&call.method)
        .uri(&call.path)
        .header(header::HOST, host)
        .header(header::CONTENT_TYPE, "application/json");
    for (name, value) in headers {
        request = request.header(name, value);
    }
    for (name, value) in &call.passed_on {
        request = request.header(name, value);
    }
    request.body(Full::new(call.body.clone())).map_err(|e| CallError::Protocol(e.to_string()))
}

/// Passes a body on as it comes, until it ends or nobody listens.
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

fn connect_error(e: io::Error) -> CallError {
    match e.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => CallError::Refused,
        io::ErrorKind::TimedOut => CallError::Timeout,
        io::ErrorKind::NotFound => CallError::NoSuchHost,
        io::ErrorKind::InvalidInput => CallError::NotAnotherHost,
        _ => CallError::Io(e),
    }
}

fn protocol(e: hyper::Error) -> CallError {
    CallError::Protocol(e.to_string())
}
