//! The properties of one API endpoint, which the endpoint table sets.

use super::rate::RateClass;
use arctic_api_types::json;
use arctic_cluster::license::EndpointGroup;
use arctic_core::{
    model::{Code, Scope},
    wire::applied::WAIT_MAX_S,
};
use hyper::Method;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::DeserializeOwned;
use std::time::Duration;

const KIB: usize = 1024;
const BODY_MAX_BYTES: usize = 1024 * KIB;
pub(super) const JOINING_BODY_MAX_BYTES: usize = 64 * KIB;
pub(super) const GOSSIP_BODY_MAX_BYTES: usize = 4 * 1024 * KIB;
const DEADLINE: Duration = Duration::from_secs(30);
pub(super) const LONG_DEADLINE: Duration = Duration::from_secs(60);
pub(super) const WAITING_DEADLINE: Duration = Duration::from_secs(DEADLINE.as_secs() + WAIT_MAX_S);

/// The callers that an API endpoint accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Anyone may use the API endpoint without authentication.
    Public,
    /// Anyone may use the API endpoint to get an access token, unless this agent has `API_ACCESS=internal`.
    Login,
    /// Client addresses that the `METRICS_FROM` setting allows may use the API endpoint without authentication. Any
    /// other caller needs a valid access token.
    PublicUnlessInternal,
    /// Any client with a valid access token may use the API endpoint.
    Client,
    /// Only a client whose token has the given scope may use the API endpoint.
    Scoped(Scope),
    /// A client whose token has the given scope may use the API endpoint, either directly or via a trusted peer that
    /// forwards the request (cluster.md §5).
    ScopedOrForwarded(Scope),
    /// A client with any write scope may use the API endpoint, either directly or via a trusted peer that forwards the request.
    WriterOrForwarded,
    /// Only a trusted peer that has signed the request may use the API endpoint.
    Peer,
}

/// A function that returns a schema for the OpenAPI document, and adds the schemas that it refers to to the generator.
pub(super) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// Returns the schema of a body of the type `T`.
pub(super) fn of<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    generator.subschema_for::<T>()
}

/// Returns the schema of an object whose fields the OpenAPI document does not describe.
pub(super) fn anything(generator: &mut SchemaGenerator) -> Schema {
    named(generator, "Anything", json_schema!({"type": "object"}))
}

/// Adds a schema that no struct has to the components of the OpenAPI document, and returns a reference to it.
pub(super) fn named(generator: &mut SchemaGenerator, name: &str, schema: Schema) -> Schema {
    generator.definitions_mut().insert(name.to_owned(), schema.to_value());
    Schema::new_ref(format!("#/components/schemas/{name}"))
}

/// The query parameters that an API endpoint accepts.
#[derive(Clone, Copy)]
pub(super) struct Parameters {
    pub(super) names: &'static [&'static str],
    pub(super) schema: SchemaOf,
}

pub(super) fn parameters<T: DeserializeOwned + JsonSchema>() -> Parameters {
    Parameters { names: json::names::<T>(), schema: T::json_schema }
}

/// The content of an API endpoint's response body.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Nothing,
    /// A JSON response body that follows this schema.
    Json(SchemaOf),
    /// A text response body with one of the listed media types.
    Text(&'static [&'static str]),
}

/// Whether a client may retry a request on another agent of the cluster if the intended agent does not respond.
/// Retrying is safe only if the request means the same on every agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failover {
    /// The request must not be retried on another agent, because it acts on whichever host receives it.
    Never,
    Always,
    /// A request to create a service may be retried on another agent only if its body names the source peer. Without
    /// that field, the agent that receives the request becomes the source peer.
    WithSourcePeer,
    /// The request may be retried on another agent unless the `local` parameter restricts it to the agent that receives it.
    UnlessLocal,
}

/// One row of the API endpoint table, without its handler.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) method: Method,
    pub(super) path: &'static str,
    /// The group of API endpoints to which this endpoint belongs. The group decides in which license states, such as
    /// read-only or suspended, the endpoint may be used (licensing.md §3).
    pub(super) group: EndpointGroup,
    pub(super) access: Access,
    /// The OpenAPI operation id, such as `createService`, which the audit log also records as the action (`verb`).
    pub(super) id: &'static str,
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) answers: &'static [(u16, Content)],
    pub(super) query: Parameters,
    /// The schema of the request body, or `None` if the API endpoint ignores the body.
    pub(super) request: Option<SchemaOf>,
    /// The error codes that are specific to this API endpoint, in addition to those that all similar endpoints can return.
    pub(super) codes: &'static [Code],
    pub(super) body_max_bytes: usize,
    pub(super) deadline: Duration,
    pub(super) rate: Option<RateClass>,
    pub(super) before_bootstrap: bool,
    /// Whether the API endpoint's response is a stream, which may never end.
    pub(super) streams: bool,
    /// Whether the API endpoint's handler is cancelled when the client disconnects or the deadline passes. If false,
    /// the handler runs to completion, so that no change is left half done.
    pub(super) cancel_on_disconnect: bool,
    /// Whether the API endpoint changes nothing and uses POST only because it needs a body.
    pub(super) is_read_only: bool,
    /// Whether the API endpoint accepts `If-Match`, with which a client changes an object only if the object still has
    /// the expected version.
    pub(super) is_versioned: bool,
    /// Whether the API endpoint changes the cluster as a whole, which a restricted member may not do (sites.md §3).
    pub(super) is_cluster_wide: bool,
    /// Whether only root on this host may use the API endpoint, which it proves with the recovery token.
    pub(super) needs_root: bool,
    /// Whether a client may retry the request on another agent. The default is `Always` for GET and `Never` for every
    /// other method.
    pub(super) failover: Failover,
}

impl Endpoint {
    /// Creates an API endpoint with default properties, which depend on its HTTP method and its `EndpointGroup`. Gossip
    /// and handshake requests get a catch-all OpenAPI schema, because the `wire` module defines their format.
    pub(super) fn new(method: Method, path: &'static str, group: EndpointGroup, access: Access) -> Self {
        use EndpointGroup::{Gossip, HandshakeKnownPeer, HandshakeNewPeer};
        let is_message = matches!(group, Gossip | HandshakeKnownPeer | HandshakeNewPeer);
        Self {
            cancel_on_disconnect: method == Method::GET,
            failover: if method == Method::GET { Failover::Always } else { Failover::Never },
            method,
            path,
            group,
            access,
            id: "",
            tag: "",
            summary: "",
            answers: &[],
            query: Parameters { names: &[], schema: anything },
            request: is_message.then_some(anything),
            codes: &[],
            body_max_bytes: if is_message { JOINING_BODY_MAX_BYTES } else { BODY_MAX_BYTES },
            deadline: DEADLINE,
            rate: None,
            before_bootstrap: false,
            streams: false,
            is_read_only: false,
            is_versioned: false,
            is_cluster_wide: false,
            needs_root: false,
        }
    }
    /// Returns the media type of the request body, if the API endpoint takes a body.
    pub(super) fn media_type(&self) -> Option<&'static str> {
        // RFC 6749 requires a form body for the token endpoint.
        let is_form = self.access == Access::Login;
        self.request.map(|_| if is_form { "application/x-www-form-urlencoded" } else { "application/json" })
    }
    /// Returns whether a client may ask this agent to proxy a request for this API endpoint to another peer, as
    /// `--peer` does (api.md §2).
    pub(super) fn is_proxied(&self) -> bool {
        // Adding a webhook is never proxied, because the target peer, which may be a restricted member, would see its secret URL.
        if self.id == "addWebhook" {
            return false;
        }
        self.is_for_operators()
            || self.id == "metrics"
            || (self.access == Access::Public && self.group == EndpointGroup::Probe)
    }
    /// Returns whether this API endpoint is meant for authenticated operators, as opposed to a public endpoint, the
    /// token endpoint, `/metrics` or an endpoint that only peers use.
    pub(super) fn is_for_operators(&self) -> bool {
        !matches!(self.access, Access::Public | Access::PublicUnlessInternal | Access::Login | Access::Peer)
    }
    /// Returns whether this API endpoint serves other agents or health checks. Such an endpoint accepts plain HTTP, because
    /// a handshake protects itself, and a health check has no secret.
    pub(super) fn is_for_agents(&self) -> bool {
        use EndpointGroup::{Gossip, HandshakeKnownPeer, HandshakeNewPeer, Probe};
        matches!(self.group, Gossip | HandshakeKnownPeer | HandshakeNewPeer | Probe)
    }
    /// Returns whether the API endpoint is blocked while someone else holds the cluster lock (cluster.md §9).
    pub(super) fn is_blocked_by_lock(&self) -> bool {
        matches!(self.group, EndpointGroup::CreateOrUpdate | EndpointGroup::Administer)
    }
    /// Returns whether this is the bootstrap API endpoint, which turns an agent into a peer.
    pub(super) fn is_bootstrap(&self) -> bool {
        self.group == EndpointGroup::Unlisted
    }
    /// Returns whether this is an operator API endpoint that changes state.
    pub(super) fn is_write(&self) -> bool {
        self.is_for_operators() && self.method != Method::GET && !self.is_read_only
    }
    /// Returns whether a request changes the host that serves it. Measurements and the cluster lock do not, and every
    /// administrator must be able to withdraw a secret that the whole cluster accepts, as must a client its own token.
    pub(super) fn changes_host(&self) -> bool {
        let is_passing =
            self.method == Method::POST && !self.is_cluster_wide || self.access == Access::WriterOrForwarded;
        let withdraws_secret =
            matches!(self.access, Access::ScopedOrForwarded(Scope::CredentialsWrite) | Access::Client);
        self.is_write() && !withdraws_secret && !(self.group == EndpointGroup::Read && is_passing)
    }
}
