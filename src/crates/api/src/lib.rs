//! The HTTP API (api.md). Every endpoint is one row of `endpoints::endpoints`. The router, the request checks and the
//! OpenAPI document are all built from that table, so no endpoint can miss any of them.
//!
//! | file | contents |
//! |---|---|
//! | `server` | The accept loop, connection limits, and the `Date` and `X-Request-Id` headers. |
//! | `sniff`, `tls` | The choice between plain HTTP, TLS and a peer's channel, and the certificates that operators see. |
//! | `endpoints`, `endpoint` | The table, and each row's method, path, license group, access rule, body and limits. |
//! | `admission`, `request` | The checks, in the order of api.md §1, and the request that has passed them. |
//! | `caller`, `token`, `signed` | The caller's identity, and authentication by access token or peer signature. |
//! | `rate`, `slots` | Limits per source address on the request rate and on concurrent connections and bodies. |
//! | `query`, `answer` | Parsing of query strings, and building of HTTP responses. Their types are in `arctic-api-types`. |
//! | `failover` | The rules for which requests a client may retry on another agent. |
//! | `forward`, `proxy` | Requests that are passed to the owner of an object, or to the peer that the operator named. |
//! | `applied` | `?wait=applied`, which delays a response until both peers have applied a change. |
//! | `transaction` | A request's write to the store, for real or as a dry run. |
//! | `audit`, `audit_summary` | The audit log, and the sentence for each of its entries. |
//! | `listener` | Server-sent event streams. |
//! | `openapi` | The OpenAPI document. |
//! | `ui` | The files of the dashboard. |
//! | `handlers` | The handlers, with one module for each resource. |

#![forbid(unsafe_code)]

mod admission;
mod answer;
mod applied;
mod audit;
mod audit_summary;
mod caller;
mod endpoint;
mod endpoints;
mod failover;
mod forward;
mod handlers;
mod listener;
mod openapi;
mod own_root;
mod proxy;
mod query;
mod rate;
mod request;
mod running_requests;
mod server;
mod signed;
mod slots;
mod sniff;
pub mod tls;
mod token;
mod transaction;
mod ui;

#[cfg(test)]
pub(crate) mod tests;

pub use failover::may_fail_over;

use arctic_core::model::{Mono, RequestId, Rng, lock};
use arctic_host::env::BoxListener;
use arctic_node::{Node, RecoveryToken, RunError, flows::reports::PeerReports};
use handlers::{credentials, metrics};
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Runs an agent with its API, as [`Node::run`] describes. The recovery token authenticates an operator on the agent's host.
pub async fn run_agent(node: Node, recovery: Option<RecoveryToken>, stop: CancellationToken) -> Result<(), RunError> {
    node.clone().run(|listener, shutdown| Api::new(node, recovery).serve(listener, shutdown), stop).await
}

/// The HTTP API of one agent.
struct Api {
    node: Node,
    /// The recovery token, which authenticates an operator who has access to this host.
    recovery: Option<RecoveryToken>,
    ids: Mutex<Rng>,
    rates: Mutex<rate::RateTable>,
    nonces: Mutex<signed::Nonces>,
    /// The time at which this agent last saw each credential in use.
    used: Mutex<credentials::LastUses>,
    old_secrets: Mutex<credentials::OldSecrets>,
    /// Limits how many large request bodies are buffered before their peer signatures are verified.
    unproven_bodies: slots::Slots,
    proxied: proxy::InFlight,
    /// Limits the number of open event and log streams.
    streams: Arc<Semaphore>,
    stopping: CancellationToken,
    counts: Mutex<metrics::Counts>,
    flow_reports: Arc<PeerReports>,
    started_at: Mono,
}

impl Api {
    fn new(node: Node, recovery: Option<RecoveryToken>) -> Self {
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
            unproven_bodies: slots::Slots::new(signed::UNPROVEN_BODIES_MAX),
            proxied: proxy::InFlight::default(),
            streams: Arc::new(Semaphore::new(listener::STREAMS_MAX)),
            stopping: CancellationToken::new(),
            counts: Mutex::default(),
            flow_reports: Arc::default(),
            started_at,
        }
    }

    /// Serves requests on `listener` until `shutdown` is cancelled, and then gives running requests up to 5 s to
    /// finish.
    async fn serve(mut self, listener: BoxListener, shutdown: CancellationToken) {
        self.stopping = shutdown.clone();
        server::run(Arc::new(self), listener, shutdown).await;
    }

    fn mint_request_id(&self) -> RequestId {
        RequestId::mint(self.node.env().clock.unix(), &mut lock(&self.ids))
    }

    /// Returns a new random number generator for one request.
    fn fork_rng(&self) -> Rng {
        lock(&self.ids).fork()
    }
}

/// Checks whether the API handler of `operation` can parse a request body. Tests use this to validate the requests that
/// a client builds. Any operation other than `createService` and `addRoutes` is treated as `addPeer`.
#[cfg(feature = "test-support")]
pub fn read_request(operation: &str, body: &[u8]) -> Result<(), arctic_core::model::Refused> {
    match operation {
        "createService" => handlers::services::ServiceRequest::read(body).map(drop),
        "addRoutes" => handlers::routes::RouteRequest::read_all(body).map(drop),
        _ => handlers::peers::read_new(body).map(drop),
    }
}
