//! The HTTP API (api.md): parse, check, store, answer. Every endpoint is one row of `endpoints::endpoints`, from
//! which the router, every check and the OpenAPI document are made, so that none can be forgotten.
//!
//! | file | holds |
//! |---|---|
//! | `server` | accept loop, connection limits, `Date` and `X-Request-Id` |
//! | `endpoints`, `endpoint` | the table, and what it says of each: method, path, license group, access, body, limits |
//! | `admission`, `request` | the checks, in the order of api.md §1; what has passed them |
//! | `caller`, `token`, `signed` | who asks, and the proofs |
//! | `rate`, `slots` | the share of each source address: requests in a time, connections and bodies at once |
//! | `query`, `fields`, `answer` | input and output forms |
//! | `requests`, `responses`, `schema` | the fields of requests; the types of responses, which the CLI shares; their JSON schemas |
//! | `failover` | which requests a client may send to another agent than the intended one |
//! | `compat` | what is needed only for peers that run a released version |
//! | `forward`, `proxy` | requests that go on to another peer: to the owner of the object, to the one the operator named |
//! | `applied` | `?wait=applied`: answers held back until both ends have applied a change |
//! | `audit`, `events`, `logs`, `metrics` | what was asked, what happened, what was logged, how much |
//! | `listener` | streams of what is told as it comes |
//! | `openapi` | the document, from the table; shapes that no type describes yet |
//! | `ui` | the files of the dashboard |
//! | the others | one noun each |

mod admission;
mod answer;
mod applied;
mod ask;
mod audit;
mod bootstrap;
mod bypass;
mod caller;
mod cluster;
mod compat;
mod confirm;
mod credentials;
mod endpoint;
mod endpoints;
mod events;
mod explain;
mod failover;
mod fields;
mod flows;
mod forward;
mod gossip;
mod health;
mod invitations;
mod license;
mod listener;
mod lock;
mod logs;
mod metrics;
mod oauth;
mod openapi;
mod peers;
mod perf;
mod proxy;
mod query;
mod rate;
mod request;
mod requests;
pub mod responses;
mod routes;
mod schema;
mod server;
mod services;
mod signed;
mod slots;
mod token;
mod transaction;
mod ui;

#[cfg(test)]
pub(crate) mod tests;

pub use failover::may_fail_over;
pub use health::NO_PASS_YET;
pub use responses::{CredentialView, FlowView, PeerView, RouteView, ServiceTrafficView, ServiceView, TrafficView};

use crate::node::{Node, RecoveryToken};
use arctic_core::model::{Mono, RequestId, Rng, lock};
use arctic_host::env::BoxListener;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// The API of one node.
pub struct Api {
    node: Node,
    /// Proof of an operator on this host.
    recovery: Option<RecoveryToken>,
    ids: Mutex<Rng>,
    rates: Mutex<rate::RateTable>,
    nonces: Mutex<signed::Nonces>,
    /// When each credential was used last, as far as this agent saw it.
    used: Mutex<credentials::LastUses>,
    old_secrets: Mutex<credentials::OldSecrets>,
    /// Large bodies that may be held before their sender has proven anything.
    unproven_bodies: signed::UnprovenBodies,
    proxied: proxy::InFlight,
    /// Streams of events and log lines that may be open.
    streams: Arc<Semaphore>,
    stopping: CancellationToken,
    counts: Mutex<metrics::Counts>,
    started_at: Mono,
}

impl Api {
    pub fn new(node: Node, recovery: Option<RecoveryToken>) -> Self {
        let ids = Mutex::new(node.fork_rng());
        let started_at = node.env().clock.mono();
        Self {
            node,
            recovery,
            ids,
            rates: Mutex::default(),
            nonces: Mutex::default(),
            used: Mutex::default(),
            old_secrets: Mutex::default(),
            unproven_bodies: signed::UnprovenBodies::default(),
            proxied: proxy::InFlight::default(),
            streams: Arc::new(Semaphore::new(listener::STREAMS_MAX)),
            stopping: CancellationToken::new(),
            counts: Mutex::default(),
            started_at,
        }
    }

    /// Serves on `listener` until `shutdown`; then finishes what is running, for 5 s at most.
    pub async fn serve(mut self, listener: BoxListener, shutdown: CancellationToken) {
        self.stopping = shutdown.clone();
        server::run(Arc::new(self), listener, shutdown).await;
    }

    fn mint_request_id(&self) -> RequestId {
        RequestId::mint(self.node.env().clock.unix(), &mut lock(&self.ids))
    }

    /// A random stream for one request.
    fn fork_rng(&self) -> Rng {
        lock(&self.ids).fork()
    }
}

/// Reads the body of a request as its handler does, for tests of those that write one.
#[cfg(feature = "test-support")]
pub fn read_request(operation: &str, body: &[u8]) -> Result<(), arctic_core::model::Refused> {
    match operation {
        "createService" => services::ServiceRequest::read(body).map(drop),
        "addRoutes" => routes::RouteRequest::read_all(body).map(drop),
        _ => peers::read_new(body).map(drop),
    }
}
