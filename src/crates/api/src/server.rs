//! The API server's accept loop, which serves HTTP/1.1 over `env::Net` and HTTP/2 on the channels of peers. It limits
//! the number of connections, the size of the headers and the time to send them (api.md §2, security.md row 15).

use super::{
    Api, admission,
    answer::{not_found, refusal},
    endpoint::Endpoint,
    endpoints::rows,
    request::{Connected, Handler, connected},
    running_requests::RunningRequests,
    slots::Slots,
    sniff::{Sniffed, sniff},
    tls,
};
use arctic_core::{
    model::{Code, PublicKey, Refused, UnixTime, lock},
    wire::{channel::HEADER_UNCHANGED, request::HEADER_PEER},
};
use arctic_host::env::{BoxListener, BoxStream};
use arctic_node::{Inbound, Prefixed};
use axum::{
    Router,
    body::Body,
    extract::{RawPathParams, rejection::RawPathParamsRejection},
    response::Response,
    routing::{MethodFilter, on},
};
use hyper::{
    Request, StatusCode,
    body::Incoming,
    header::{DATE, HeaderName, HeaderValue},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use time::{OffsetDateTime, format_description::well_known::Rfc2822};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::ServiceExt;
use tracing::Instrument;

/// The maximum number of open API connections. At the limit, a new connection evicts the oldest connection of the
/// source address that has the most connections.
pub(super) const CONNECTIONS_MAX: usize = 4096;
const HEAD_MAX_BYTES: usize = 16 * 1024;
const HEAD_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long running API requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the API server pauses after `accept` fails, which usually means that the process has run out of file
/// descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The limits on concurrent requests and on buffered request bodies for one channel. Those of an untrusted caller are small,
/// because it only needs to receive a refusal.
const REQUESTS_MAX: u32 = 1024;
const WINDOW_BYTES: u32 = 2 << 20;
const UNTRUSTED_REQUESTS_MAX: u32 = 4;
const UNTRUSTED_WINDOW_BYTES: u32 = 65_535;
pub(super) const HEADER_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

pub(super) async fn run(api: Arc<Api>, mut listener: BoxListener, shutdown: CancellationToken) {
    let router = router(&api);
    let tls = tls::operator_config(&api.node);
    let slots = Slots::new(CONNECTIONS_MAX);
    let connections = TaskTracker::new();
    let mut channels = api.node.reachability().links.take_inbound();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(inbound) = channels.recv() => {
                connections.spawn(serve_channel(api.clone(), router.clone(), inbound, shutdown.clone()));
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        let (stream, source) = match accepted {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "cannot accept an API connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let Some(slot) = slots.take(source.ip()) else {
            tracing::debug!(%source, "rejected an API connection, because {CONNECTIONS_MAX} other source addresses each have one open");
            continue;
        };
        let connection = serve_connection(api.clone(), router.clone(), tls.clone(), stream, source, shutdown.clone());
        connections.spawn(async move {
            if slot.run(connection).await.is_none() {
                tracing::debug!(%source, "closed an API connection at the connection limit, because its source address had the most \
                     connections");
            }
        });
    }
    drop((listener, channels));
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await.is_err() {
        tracing::warn!(
            "aborted the API requests that were still running {} s after the shutdown began",
            DRAIN_TIMEOUT.as_secs()
        );
    }
}

async fn serve_connection(
    api: Arc<Api>,
    router: Router,
    tls: Arc<ServerConfig>,
    stream: BoxStream,
    client: SocketAddr,
    shutdown: CancellationToken,
) {
    let source = client.ip();
    let serving = async {
        let sniffing = tokio::time::timeout(HEAD_READ_TIMEOUT, sniff(stream, tls));
        let Some(sniffed) = shutdown.run_until_cancelled(sniffing).await else { return Ok(()) };
        let reachability = api.node.reachability();
        let handed_over = match sniffed?? {
            Sniffed::Http { stream, is_tls } => {
                let origin = Origin { source, source_port: Some(client.port()), is_tls, channel_key: None };
                return serve_http(api, router, stream, origin, &shutdown).await.map_err(std::io::Error::other);
            }
            Sniffed::Channel(begun) => shutdown.run_until_cancelled(reachability.accept_channel(*begun, source)).await,
            Sniffed::Ticket(stream) => shutdown.run_until_cancelled(reachability.tickets.present(stream)).await,
        };
        handed_over.unwrap_or(Ok(()))
    };
    if let Err(e) = serving.await {
        tracing::debug!(%source, error = %e, "an API connection ended with an error");
    }
}

/// What is known about the other end of a connection.
#[derive(Clone, Copy)]
struct Origin {
    source: IpAddr,
    source_port: Option<u16>,
    is_tls: bool,
    channel_key: Option<PublicKey>,
}

async fn serve_channel(api: Arc<Api>, router: Router, inbound: Inbound, shutdown: CancellationToken) {
    let Inbound { stream, source, key, is_trusted } = inbound;
    let origin = Origin { source, source_port: None, is_tls: true, channel_key: Some(key) };
    let (requests, window) =
        if is_trusted { (REQUESTS_MAX, WINDOW_BYTES) } else { (UNTRUSTED_REQUESTS_MAX, UNTRUSTED_WINDOW_BYTES) };
    let running = RunningRequests::default();
    let connection = http2::Builder::new(running.clone())
        .max_concurrent_streams(requests)
        .initial_connection_window_size(window)
        .initial_stream_window_size(window / 2)
        .max_header_list_size(HEAD_MAX_BYTES as u32)
        .auto_date_header(false)
        .serve_connection(
            TokioIo::new(stream),
            service_fn(move |request| answer(api.clone(), router.clone(), origin, request)),
        );
    let drained = tokio::select! {
        biased;
        drained = drain_at(&shutdown, connection, |connection| connection.graceful_shutdown()) => drained,
        () = async { shutdown.cancelled().await; running.finished().await } => Ok(()),
    };
    if let Err(e) = drained {
        tracing::debug!(%source, error = %e, "the calls on a channel ended with an error");
    }
}

async fn serve_http(
    api: Arc<Api>,
    router: Router,
    stream: Prefixed,
    origin: Origin,
    shutdown: &CancellationToken,
) -> hyper::Result<()> {
    let service = service_fn(move |request| answer(api.clone(), router.clone(), origin, request));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_READ_TIMEOUT)
        .max_header_size(HEAD_MAX_BYTES)
        .max_buf_size(HEAD_MAX_BYTES)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    drain_at(shutdown, connection, |connection| connection.graceful_shutdown()).await
}

/// Runs a connection. At shutdown it calls `close`, and gives the running requests some time to finish.
async fn drain_at<C: Future<Output = hyper::Result<()>>>(
    shutdown: &CancellationToken,
    connection: C,
    close: impl FnOnce(Pin<&mut C>),
) -> hyper::Result<()> {
    let mut connection = pin!(connection);
    if let Some(ended) = shutdown.run_until_cancelled(&mut connection).await {
        return ended;
    }
    close(connection.as_mut());
    tokio::time::timeout(DRAIN_TIMEOUT, connection).await.unwrap_or(Ok(()))
}

async fn answer(
    api: Arc<Api>,
    router: Router,
    Origin { source, source_port, is_tls, channel_key }: Origin,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let request_id = api.mint_request_id();
    request.extensions_mut().insert(Connected { source, source_port, request_id, is_tls, channel_key });
    let is_short_heartbeat = channel_key.is_some() && request.headers().contains_key(HEADER_UNCHANGED);
    let span = tracing::error_span!(parent: None, "request", %request_id);
    let Ok(mut response) = router.oneshot(request.map(Body::new)).instrument(span).await;
    lock(&api.counts).request(response.status());
    // Heartbeats are most of an idle link's traffic, so their responses omit `Date` and `X-Request-Id` to save bytes.
    let is_brief = is_short_heartbeat && response.status() == StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    if !is_brief {
        headers.extend(http_date(api.node.env().clock.unix()).map(|date| (DATE, date)));
        if let Ok(id) = HeaderValue::try_from(request_id.to_string()) {
            // A proxied response keeps its request id, which matches the one in its body.
            headers.entry(HEADER_REQUEST_ID).or_insert(id);
        }
    }
    let own_id = api.node.identity().and_then(|i| HeaderValue::try_from(i.peer_id.to_string()).ok());
    if let Some(id) = own_id {
        headers.entry(HEADER_PEER).or_insert(id);
    }
    Ok(response)
}

fn router(api: &Arc<Api>) -> Router {
    let mut router = Router::new();
    for (endpoint, handler) in rows() {
        let filter =
            MethodFilter::try_from(endpoint.method.clone()).expect("the endpoint table uses only standard methods");
        let (api, path, endpoint) = (api.clone(), endpoint.path, Arc::new(endpoint));
        let serve = move |params: Result<RawPathParams, RawPathParamsRejection>, request: Request<Body>| {
            dispatch(api.clone(), endpoint.clone(), handler, params, request)
        };
        router = router.route(path, on(filter, serve));
    }
    router.method_not_allowed_fallback(wrong_method).fallback(unknown_path)
}

async fn dispatch(
    api: Arc<Api>,
    endpoint: Arc<Endpoint>,
    handler: Handler,
    params: Result<RawPathParams, RawPathParamsRejection>,
    request: Request<Body>,
) -> Response {
    let Ok(params) = params else {
        return refusal(
            &not_found("object not found: the request path is not valid UTF-8"),
            connected(&request).request_id,
        );
    };
    let params = params.iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    admission::serve(api, endpoint, handler, params, request).await
}

async fn wrong_method(request: Request<Body>) -> Response {
    let text =
        format!("{} does not support the method {}", super::answer::clip(request.uri().path()), request.method());
    refusal(&Refused::new(Code::MethodNotAllowed, text), connected(&request).request_id)
}

async fn unknown_path(request: Request<Body>) -> Response {
    let text = format!("no endpoint {}", super::answer::clip(request.uri().path()));
    refusal(&not_found(text), connected(&request).request_id)
}

/// Formats a time as an IMF-fixdate for the `Date` header (RFC 9110 §5.6.7).
fn http_date(now: UnixTime) -> Option<HeaderValue> {
    let now = OffsetDateTime::from_unix_timestamp(i64::try_from(now.as_secs()).ok()?).ok()?;
    HeaderValue::try_from(now.format(&Rfc2822).ok()?.replace("+0000", "GMT")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_dates_as_imf_fixdate() {
        assert_eq!(http_date(UnixTime::from_secs(784_111_777)).unwrap(), "Sun, 06 Nov 1994 08:49:37 GMT");
    }
}
