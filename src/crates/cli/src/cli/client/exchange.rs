//! Sends one HTTP request to one agent, and formats requests and responses for `--trace` with their secrets masked.

use crate::cli::errors::CliError;
use arctic_core::model::Endpoint;
use arctic_host::race;
use arctic_linux::names::look_up;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, body::Incoming, client::conn::http1, header::HeaderMap};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::{
    fmt::Write,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::client::TlsStream;

/// The TCP connect timeout. The CLI skips an agent that does not accept the connection within this time.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest response body that is accepted. A list of 10 000 services takes about 8 MiB.
const RESPONSE_MAX_BYTES: usize = 64 << 20;
const MASK: &str = "***";
const SECRET_KEYS: [&str; 8] =
    ["client_secret", "access_token", "token", "signature", "seed", "recovery_token", "private_key", "webhook_url"];

/// An HTTP request that is ready to be sent. It has all headers except `Host`.
#[derive(Clone, Default)]
pub(crate) struct PreparedRequest {
    pub method: Method,
    pub path: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Whether the response is a stream that continues until either side closes it.
    pub is_stream: bool,
}

impl PreparedRequest {
    pub(crate) fn get(path: &str) -> Self {
        Self { method: Method::GET, path: path.to_owned(), ..Self::default() }
    }
}

pub(crate) enum Connection {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

pub(crate) struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The incoming body of a streaming HTTP response. The field `body` is empty for such a response.
    pub stream: Option<Incoming>,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|v| v.to_str().ok())
    }
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
#[error("{} agent at {agent}: {reason}", if *.was_sent { "no response from" } else { "cannot connect to" })]
pub(crate) struct ExchangeError {
    pub agent: Endpoint,
    reason: String,
    /// Whether the request may have reached the agent and been executed. If not, it is safe to try another agent.
    pub was_sent: bool,
    /// The error to show if the agent responded, but could not be trusted with the request.
    pub refusal: Option<Box<CliError>>,
}

impl ExchangeError {
    pub(crate) fn unsent(agent: &Endpoint, reason: String) -> Self {
        Self { agent: agent.clone(), reason, was_sent: false, refusal: None }
    }

    pub(crate) fn refused(agent: &Endpoint, error: CliError) -> Self {
        let unsent = Self::unsent(agent, error.text.clone());
        Self { refusal: Some(Box::new(error)), ..unsent }
    }

    /// Converts the failure of a preparatory request into that of the request that it kept from being sent.
    pub(crate) fn of_earlier_request(self) -> Self {
        Self { was_sent: false, ..self }
    }
}

/// Sends a request to `agent` and waits at most `limit` for the complete response, or for the headers of a streaming
/// response.
pub(crate) async fn exchange(
    connection: Connection,
    agent: &Endpoint,
    prepared: &PreparedRequest,
    limit: Duration,
) -> Result<HttpResponse, ExchangeError> {
    let failed = |reason| ExchangeError { was_sent: true, ..ExchangeError::unsent(agent, reason) };
    let outcome = match connection {
        Connection::Plain(stream) => timeout(limit, converse(stream, agent, prepared)).await,
        Connection::Tls(stream) => timeout(limit, converse(stream, agent, prepared)).await,
    };
    outcome.unwrap_or_else(|_| Err(format!("timeout after {} s", limit.as_secs_f64()))).map_err(failed)
}

fn request_of(agent: &Endpoint, prepared: &PreparedRequest) -> Result<Request<Full<Bytes>>, String> {
    let mut request = Request::builder().method(&prepared.method).uri(&prepared.path).header("host", agent.to_string());
    for (name, value) in &prepared.headers {
        request = request.header(name, value);
    }
    request.body(Full::new(prepared.body.clone())).map_err(|e| format!("cannot build the request: {e}"))
}

pub(crate) async fn connect(agent: &Endpoint, limit: Duration) -> Result<TcpStream, ExchangeError> {
    let connecting = async { race::connect(look_up(agent.host()).await?, agent.port(), race::plain_socket).await };
    let connected = timeout(limit.min(CONNECT_TIMEOUT), connecting).await.unwrap_or_else(|e| Err(e.into()));
    connected.map_err(|e| ExchangeError::unsent(agent, connect_reason(&e)))
}

pub(crate) fn is_loopback(agent: &Endpoint) -> bool {
    agent.host() == "localhost" || agent.ip().is_some_and(|ip| ip.is_loopback())
}

/// Returns whether an agent's address belongs to this host, which is the case if the kernel would choose that same
/// address as the source for reaching it. No packet is sent.
pub(crate) async fn is_of_this_host(agent: &Endpoint) -> bool {
    let begins_there = |to: IpAddr| {
        let any = if to.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((to, agent.port())).map(|()| socket));
        socket.and_then(|socket| socket.local_addr()).is_ok_and(|from| from.ip() == to)
    };
    look_up(agent.host()).await.is_ok_and(|found| found.into_iter().any(begins_there))
}

fn connect_reason(e: &io::Error) -> String {
    match e.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::TimedOut => "connection timeout".to_owned(),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => "no route to host".to_owned(),
        _ => e.to_string(),
    }
}

async fn converse(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    agent: &Endpoint,
    prepared: &PreparedRequest,
) -> Result<HttpResponse, String> {
    let broken = |e: hyper::Error| format!("connection lost: {e}");
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request_of(agent, prepared)?).await.map_err(broken)?.into_parts();
    let mut response =
        HttpResponse { status: head.status.as_u16(), headers: head.headers, body: Bytes::new(), stream: None };
    if prepared.is_stream && response.is_success() {
        response.stream = Some(body);
    } else {
        let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await;
        response.body = body.map_err(|e| format!("incomplete response: {e}"))?.to_bytes();
    }
    Ok(response)
}

/// Formats a request for `--trace`.
pub(crate) fn trace_request(base_url: &str, prepared: &PreparedRequest) -> String {
    trace('>', &format!("{} {base_url}{}", prepared.method, prepared.path), &prepared.headers, &prepared.body)
}

/// Formats a response for `--trace`.
pub(crate) fn trace_response(response: &HttpResponse) -> String {
    trace('<', &response.status.to_string(), &response.headers, &response.body)
}

fn trace(mark: char, first_line: &str, headers: &HeaderMap, body: &[u8]) -> String {
    let mut out = format!("{mark} {first_line}\n");
    for (name, value) in headers {
        let secret = matches!(name.as_str(), "authorization" | "x-arctic-recovery" | "x-arctic-lock" | "cookie");
        let shown = if secret { MASK } else { value.to_str().unwrap_or("(not text)") };
        let _ = writeln!(out, "{mark} {name}: {shown}");
    }
    let _ = writeln!(out, "{mark}");
    for line in masked_body(body).lines() {
        let _ = writeln!(out, "{mark} {line}");
    }
    out
}

fn masked_body(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    match serde_json::from_str::<Value>(&text) {
        Ok(mut value) => {
            mask_value(&mut value);
            value.to_string()
        }
        Err(_) => masked_form(&text),
    }
}

fn mask_value(value: &mut Value) {
    match value {
        Value::Object(map) => {
            for (key, inner) in map.iter_mut() {
                if SECRET_KEYS.contains(&key.as_str()) && !inner.is_null() {
                    *inner = Value::from(MASK);
                } else {
                    mask_value(inner);
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(mask_value),
        Value::String(text) => *text = mask_secrets(text),
        _ => {}
    }
}

fn masked_form(text: &str) -> String {
    let field = |pair: &str| match pair.split_once('=') {
        Some((key, _)) if SECRET_KEYS.contains(&key) => format!("{key}={MASK}"),
        _ => mask_secrets(pair),
    };
    text.split('&').map(field).collect::<Vec<_>>().join("&")
}

/// Replaces every client secret in `text` with `sec_***`, and every invitation with `inv_***`.
pub(crate) fn mask_secrets(text: &str) -> String {
    masked(&masked(text, "sec_"), "inv_")
}

fn masked(text: &str, prefix: &str) -> String {
    let mut parts = text.split(prefix);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_');
        out.push_str(prefix);
        out.push_str(MASK);
        out.push_str(rest);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    #[test]
    fn trace_masks_every_secret() {
        let mut headers = HeaderMap::new();
        headers.insert("authorization", HeaderValue::from_static("Bearer hidden1"));
        headers.insert("x-arctic-recovery", HeaderValue::from_static("hidden2"));
        headers.insert("content-type", HeaderValue::from_static("application/json"));
        let body = br#"{"license":{"signature":"hidden3","max_nodes":3},"client_secret":"hidden4",
            "list":[{"access_token":"hidden5"}],"error":"bad secret sec_hidden6!","invitation":"inv_hidden8-_"}"#;
        let url = "http://tokyo:8080";
        let prepared = |body: &'static [u8]| PreparedRequest {
            method: Method::POST,
            path: "/v1/bootstrap".to_owned(),
            headers: headers.clone(),
            body: Bytes::from_static(body),
            is_stream: false,
        };
        let text = trace_request(url, &prepared(body));
        assert!(!text.contains("hidden"), "{text}");
        assert!(text.starts_with("> POST http://tokyo:8080/v1/bootstrap\n"));
        assert!(text.contains("content-type: application/json") && text.contains("\"max_nodes\":3"));
        let form = prepared(b"grant_type=client_credentials&client_id=cli_1&client_secret=sec_hidden7");
        let text = trace_request(url, &form);
        assert!(!text.contains("hidden") && text.contains("client_id=cli_1&client_secret=***"), "{text}");
        let response = HttpResponse { status: 200, headers, body: Bytes::from_static(body), stream: None };
        assert!(!trace_response(&response).contains("hidden"));
    }
}
