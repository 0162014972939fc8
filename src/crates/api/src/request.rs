//! The request type that API handlers receive, and the names of the API's HTTP headers.

use super::{
    Api,
    answer::{ApiResult, invalid, unauthorized},
    caller::Caller,
    endpoint::Endpoint,
    query::Query,
};
use arctic_api_types::queries;
use arctic_cluster::license::Entitlement;
use arctic_core::model::{Code, PeerId, PublicKey, Refused, RequestId, Scope, Secret, UnixTime};
use arctic_node::{Identity, Node};
use arctic_store::ClusterFacts;
use axum::body::Body;
use bytes::Bytes;
use hyper::{HeaderMap, Method, Uri, header::HeaderName, upgrade::OnUpgrade};
use std::{future::Future, net::IpAddr, pin::Pin, sync::Arc, time::Duration};

pub(super) const HEADER_RECOVERY: &str = "x-arctic-recovery";
pub(super) const HEADER_TARGET_PEER: &str = "x-arctic-target-peer";
pub(super) const HEADER_VIA: HeaderName = HeaderName::from_static("x-arctic-via");
pub(super) const HEADER_LOCK: HeaderName = HeaderName::from_static("x-arctic-lock");
pub(super) const HEADER_LICENSE_STATE: HeaderName = HeaderName::from_static("x-arctic-license-state");
pub(super) const HEADER_LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
pub(super) const PREFER: HeaderName = HeaderName::from_static("prefer");

const WAIT_DEFAULT_S: u64 = 30;

/// The client address and request id, which the server records before it routes a request.
#[derive(Clone, Copy)]
pub(super) struct Connected {
    pub(super) source: IpAddr,
    /// The port of the caller's socket, unless the request came on a channel.
    pub(super) source_port: Option<u16>,
    pub(super) request_id: RequestId,
    pub(super) is_tls: bool,
    /// The identity key that the calling peer proved in the TLS handshake, if the request came on a channel.
    pub(super) channel_key: Option<PublicKey>,
}

pub(super) fn connected(request: &hyper::Request<Body>) -> Connected {
    *request.extensions().get().expect("the server adds `Connected` to every request")
}

pub(super) type Handler = fn(Request) -> Pin<Box<dyn Future<Output = ApiResult> + Send>>;

/// An API request that has passed all checks that precede its handler, such as the rate limit and authentication.
pub(super) struct Request {
    pub(super) api: Arc<Api>,
    pub(super) endpoint: Arc<Endpoint>,
    /// The id that this agent generated for the request, which it returns in `X-Request-Id` and in error bodies.
    pub(super) request_id: RequestId,
    pub(super) caller: Caller,
    pub(super) source: IpAddr,
    /// The port of the caller's socket, unless the request came on a channel.
    pub(super) source_port: Option<u16>,
    pub(super) is_tls: bool,
    /// The identity key that the calling peer proved in the TLS handshake, if the request came on a channel.
    pub(super) channel_key: Option<PublicKey>,
    /// The peer to which this agent must proxy the request (`--peer`), or `None` if this agent serves the request
    /// itself.
    pub(super) target: Option<PeerId>,
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) params: Vec<(String, String)>,
    pub(super) query: Query,
    /// Whether the caller requested a dry run, which only reports what an API write request would do.
    pub(super) dry_run: bool,
    /// How long the response to an API write request may wait for the reconcilers to apply the change.
    pub(super) wait: Option<Duration>,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// The pending HTTP upgrade, if the caller asked to switch protocols.
    pub(super) switch: Option<OnUpgrade>,
}

impl Request {
    pub(super) fn node(&self) -> &Node {
        &self.api.node
    }
    pub(super) fn now(&self) -> UnixTime {
        self.node().env().clock.unix()
    }
    pub(super) fn path_and_query(&self) -> &str {
        self.uri.path_and_query().map_or("", |p| p.as_str())
    }
    /// Returns the named parameter of the URL path, such as `id` in `/v1/peers/{id}`, or "" if the API endpoint has no
    /// such parameter.
    pub(super) fn param(&self, name: &str) -> &str {
        self.params.iter().find(|(k, _)| k == name).map_or("", |(_, v)| v.as_str())
    }
    /// Returns whether the `Prefer` header (RFC 7240) holds this preference.
    pub(super) fn prefers(&self, wanted: &str) -> bool {
        let values = self.headers.get_all(PREFER).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|preference| preference.trim().eq_ignore_ascii_case(wanted))
    }
    pub(super) fn identity(&self) -> Result<Arc<Identity>, Refused> {
        self.node().identity().ok_or_else(not_bootstrapped)
    }
    /// Returns the peer that sent the request, for an API endpoint that only peers may use.
    pub(super) fn peer(&self) -> Result<PeerId, Refused> {
        match self.caller {
            Caller::Peer(id) => Ok(id),
            _ => Err(unauthorized("only peers can call the gossip endpoints of the API")),
        }
    }
    /// Rejects the request if this agent is a restricted member. The other members would ignore the change anyway.
    pub(super) fn check_unrestricted(&self) -> Result<(), Refused> {
        self.node().peer_id().filter(|own| own.is_restricted()).map_or(Ok(()), |own| Err(restricted(own)))
    }

    pub(super) fn entitlement(&self) -> Result<Arc<Entitlement>, Refused> {
        self.node().entitlement().ok_or_else(not_bootstrapped)
    }
    pub(super) fn cluster(&self) -> Result<ClusterFacts, Refused> {
        self.node().store().read(|v| v.cluster())?.ok_or_else(not_bootstrapped)
    }
}

/// Parses `?wait=applied&timeout_s=…` and returns how long to wait for the reconcilers to apply the request's change.
pub(super) fn wait_of(query: &Query) -> Result<Option<Duration>, Refused> {
    match query.read()? {
        queries::Wait { wait: Some(_), timeout_s, .. } => {
            Ok(Some(Duration::from_secs(timeout_s.unwrap_or(WAIT_DEFAULT_S))))
        }
        queries::Wait { timeout_s: Some(_), .. } => Err(invalid("parameter `timeout_s` needs `wait=applied`")),
        _ => Ok(None),
    }
}

pub(super) fn not_bootstrapped() -> Refused {
    Refused::new(Code::NotBootstrapped, "this agent is not bootstrapped")
        .with_hint("run `arctic up --name NAME` on the agent's host")
}

pub(super) fn missing_scope(wanted: Scope) -> Refused {
    Refused::new(Code::Forbidden, format!("this request needs the scope {wanted}"))
}

pub(super) fn restricted(peer: PeerId) -> Refused {
    Refused::new(
        Code::Forbidden,
        format!("{peer} is a restricted member, which manages only itself and its own services"),
    )
    .with_hint("send this request to a member that is not restricted")
}

/// Returns the cluster lock's token from the request headers, if there is one.
pub(super) fn lock_token(headers: &HeaderMap) -> Result<Option<Secret>, Refused> {
    let Some(value) = headers.get(HEADER_LOCK) else { return Ok(None) };
    let text =
        value.to_str().map_err(|_| invalid("the X-Arctic-Lock header must contain only printable ASCII characters"))?;
    Ok(Some(Secret::from_input(text.trim())))
}
