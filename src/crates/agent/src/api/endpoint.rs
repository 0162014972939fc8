//! What the table says of an endpoint.

use super::rate::RateClass;
use arctic_cluster::license::EndpointGroup;
use arctic_core::{
    model::{Code, Scope},
    wire::applied::WAIT_MAX_S,
};
use hyper::Method;
use std::time::Duration;

const KIB: usize = 1024;
const BODY_MAX_BYTES: usize = 1024 * KIB;
pub(super) const JOINING_BODY_MAX_BYTES: usize = 64 * KIB;
pub(super) const GOSSIP_BODY_MAX_BYTES: usize = 4 * 1024 * KIB;
const DEADLINE: Duration = Duration::from_secs(30);
pub(super) const PATIENT_DEADLINE: Duration = Duration::from_secs(60);
pub(super) const WAITING_DEADLINE: Duration = Duration::from_secs(DEADLINE.as_secs() + WAIT_MAX_S);

/// Who may call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Anyone, without proof.
    Public,
    /// Anyone, to become a client: refused where operators are (`api_access`).
    Login,
    /// Anyone; on an internal agent any client with a valid token.
    PublicUnlessInternal,
    /// Any client with a valid token.
    Client,
    /// A client that holds the scope.
    Scoped(Scope),
    /// As `Scoped`; also a trusted peer that forwards for such a client (cluster.md §5).
    ScopedOrForwarded(Scope),
    /// A client that may write anything, by itself or forwarded by a trusted peer.
    WriterOrForwarded,
    /// A trusted peer, by its signature.
    Peer,
}

/// What an answer holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Nothing,
    /// JSON of a schema.
    Json(&'static str),
    /// Text of one of these types.
    Text(&'static [&'static str]),
}

/// Whether a client may send a request to another agent of the cluster when the intended one does not answer. That is
/// safe only if the request means the same at every agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failover {
    /// The request would change whichever host receives it.
    Never,
    Always,
    /// Only if the body names the source peer. Otherwise the service would begin at the agent that receives it.
    WithSourcePeer,
    /// Unless the parameter `local` restricts the request to the agent that receives it.
    UnlessLocal,
}

/// One line of the table, without its handler.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) method: Method,
    pub(super) path: &'static str,
    /// Its row in the allow-lists of licensing.md §3.
    pub(super) group: EndpointGroup,
    pub(super) access: Access,
    /// Of its operation in the OpenAPI document; also the verb of the audit.
    pub(super) id: &'static str,
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) answers: &'static [(u16, Content)],
    /// Parameters of the query; `openapi::schemas` knows them.
    pub(super) query: &'static [&'static str],
    /// Schema of the body. Without one no body is looked at.
    pub(super) request: Option<&'static str>,
    /// Refusals beside those that every endpoint of its kind has.
    pub(super) codes: &'static [Code],
    pub(super) body_max_bytes: usize,
    pub(super) deadline: Duration,
    pub(super) rate: Option<RateClass>,
    pub(super) before_bootstrap: bool,
    /// Its answer is sent as it comes, and may not end.
    pub(super) streams: bool,
    /// It is dropped when its caller hangs up or its deadline has passed; any other is carried through, so that nothing
    /// is left half-done.
    pub(super) ends_with_caller: bool,
    /// A question that is asked by POST, for the sake of its body.
    pub(super) only_asks: bool,
    /// What it changes has a version that `If-Match` can name.
    pub(super) is_versioned: bool,
    /// `Always` for a GET and `Never` for any other method, unless the row says otherwise.
    pub(super) failover: Failover,
}

impl Endpoint {
    /// With what is usual for its kind. Of what peers say to each other `wire` knows the form.
    pub(super) fn new(method: Method, path: &'static str, group: EndpointGroup, access: Access) -> Self {
        use EndpointGroup::{Gossip, HandshakeKnownPeer, HandshakeNewPeer};
        let is_message = matches!(group, Gossip | HandshakeKnownPeer | HandshakeNewPeer);
        Self {
            ends_with_caller: method == Method::GET,
            failover: if method == Method::GET { Failover::Always } else { Failover::Never },
            method,
            path,
            group,
            access,
            id: "",
            tag: "",
            summary: "",
            answers: &[],
            query: &[],
            request: is_message.then_some("Anything"),
            codes: &[],
            body_max_bytes: if is_message { JOINING_BODY_MAX_BYTES } else { BODY_MAX_BYTES },
            deadline: DEADLINE,
            rate: None,
            before_bootstrap: false,
            streams: false,
            only_asks: false,
            is_versioned: false,
        }
    }
    /// Of the body, if it takes one.
    pub(super) fn media_type(&self) -> Option<&'static str> {
        // RFC 6749 has a form where tokens are made.
        let is_form = self.access == Access::Login;
        self.request.map(|_| if is_form { "application/x-www-form-urlencoded" } else { "application/json" })
    }
    /// Whether an operator may name another peer that is to serve it (api.md §2).
    pub(super) fn is_proxied(&self) -> bool {
        self.is_operators() || (self.access == Access::Public && self.group == EndpointGroup::Probe)
    }
    /// Whether a client may call it, with its own token or, where it says so, through a peer.
    pub(super) fn is_operators(&self) -> bool {
        !matches!(self.access, Access::Public | Access::PublicUnlessInternal | Access::Login | Access::Peer)
    }
    /// Whether the cluster lock stands in its way (cluster.md §9).
    pub(super) fn is_locked_out(&self) -> bool {
        matches!(self.group, EndpointGroup::CreateOrUpdate | EndpointGroup::Administer)
    }
    /// Whether it makes an agent a peer.
    pub(super) fn is_first(&self) -> bool {
        self.group == EndpointGroup::Unlisted
    }
    /// Whether a client changes something by it.
    pub(super) fn is_write(&self) -> bool {
        self.is_operators() && self.method != Method::GET && !self.only_asks
    }
}
