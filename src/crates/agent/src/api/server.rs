//! The API server's accept loop, which serves HTTP/1.1 over `env::Net`. It limits the number of connections, the size
//! of the headers and the time to send them (api.md §2, security.md row 15).

use super::{
    Api, admission,
    answer::{not_found, refusal},
    endpoint::Endpoint,
    endpoints::rows,
    request::{Connected, Handler, connected},
    slots::Slots,
    sniff::Sniffed,
    tls,
};
use arctic_core::{
    model::{Code, Refused, UnixTime},
    wire::{detour::HEADER_CALL_BACK, request::HEADER_PEER},
};
use arctic_host::env::{BoxListener, BoxStream};
use axum::{
    Router,
    body::Body,
    extract::{RawPathParams, rejection::RawPathParamsRejection},
    response::Response,
    routing::{MethodFilter, on},
};
use hyper::{
    Request,
    body::Incoming,
    header::{DATE, HeaderName, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use std::{convert::Infallible, net::IpAddr, sync::Arc, time::Duration};
use time::{OffsetDateTime, format_description::well_known::Rfc2822};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::ServiceExt;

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
pub(super) const HEADER_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

pub(super) async fn run(api: Arc<Api>, mut listener: BoxListener, shutdown: CancellationToken) {
    let router = router(&api);
    let tls = tls::operator_config(&api.node);
    let slots = Slots::new(CONNECTIONS_MAX);
    let connections = TaskTracker::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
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
        let connection =
            serve_connection(api.clone(), router.clone(), tls.clone(), stream, source.ip(), shutdown.clone());
        connections.spawn(async move {
            if slot.run(connection).await.is_none() {
                tracing::debug!(%source, "closed an API connection at the connection limit, because its source address had the most \
                     connections");
            }
        });
    }
    drop(listener);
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
    source: IpAddr,
    shutdown: CancellationToken,
) {
    let (stream, is_tls) = tokio::select! {
        biased;
        accepted = tokio::time::timeout(HEAD_READ_TIMEOUT, Sniffed::accept(stream, tls)) => {
            match accepted.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(accepted) => accepted,
                Err(e) => return tracing::debug!(%source, error = %e, "an API connection ended before its first request"),
            }
        }
        () = shutdown.cancelled() => return,
    };
    let service = service_fn(move |request| answer(api.clone(), router.clone(), source, is_tls, request));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_READ_TIMEOUT)
        .max_header_size(HEAD_MAX_BYTES)
        .max_buf_size(HEAD_MAX_BYTES)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::pin!(connection);
    let ended = tokio::select! {
        biased;
        ended = &mut connection => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            match tokio::time::timeout(DRAIN_TIMEOUT, &mut connection).await {
                Ok(ended) => ended,
                Err(_) => return,
            }
        }
    };
    if let Err(e) = ended {
        tracing::debug!(%source, error = %e, "an API connection ended with an error");
    }
}

async fn answer(
    api: Arc<Api>,
    router: Router,
    source: IpAddr,
    is_tls: bool,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let request_id = api.mint_request_id();
    request.extensions_mut().insert(Connected { source, request_id, is_tls });
    let caller = request.headers().get(HEADER_PEER).and_then(|id| id.to_str().ok()?.parse().ok());
    let Ok(mut response) = router.oneshot(request.map(Body::new)).await;
    super::lock(&api.counts).request(response.status());
    let headers = response.headers_mut();
    if let Ok(id) = HeaderValue::try_from(request_id.to_string()) {
        // A proxied response keeps its request id, which matches the one in its body.
        headers.entry(HEADER_REQUEST_ID).or_insert(id);
    }
    let own_id = api.node.identity().and_then(|i| HeaderValue::try_from(i.peer_id.to_string()).ok());
    if let Some(id) = own_id {
        headers.entry(HEADER_PEER).or_insert(id);
    }
    if caller.is_some_and(|caller| api.node.must_call_back(caller)) {
        headers.insert(HEADER_CALL_BACK, HeaderValue::from_static("1"));
    }
    headers.extend(http_date(api.node.env().clock.unix()).map(|date| (DATE, date)));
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
