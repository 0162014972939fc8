//! The data plane engine, which forwards packets and flows. It reads [`Forwarding`](arctic_core::routing::Forwarding)
//! snapshots and never the store.
//!
//! Each module imports only from the rows below its own.
//!
//! | Module | Job | Main types |
//! |---|---|---|
//! | `engine` | Starts and connects the parts, and takes them through a reload or a shutdown. | [`Engine`], [`LinuxEngines`] |
//! | `inline` | Carries the traffic between inline servers (sites.md §4). | `Inline` |
//! | `proxy` | Forwards captured TCP connections from the source peer to the target peer (dataplane.md §1-2). | `SynAckGate`, `Source`, `Exit`, `Copier` |
//! | `diagnostics` | Probes peers and calls their API over the transports of services. | `Prober` |
//! | `tunnel` | Carries all traffic other than TCP (dataplane.md §3). | `Tunnel` |
//! | `output` | Collects the packets of one batch for `inline` and `tunnel`. | `Output` |
//! | `firewall` | Asks the host's firewall about the TCP connections that a target peer opens (dataplane.md §7). | `Firewall` |
//! | `session` | Drives the session with each peer, which carries `kcp` streams and IP packets. | `Sessions`, `Driver` |
//! | `tcp` | The transport with one TLS connection for each stream (dataplane.md §2). | `Pools` |
//! | `shaper` | Enforces bandwidth limits on streams and packets (dataplane.md §9). | `Shaper` |
//! | `stats` | Counts forwarded traffic and refusals. | [`Counters`] |
//! | `stream`, `call` | The byte stream that both transports implement. | `Carrier`, `Called` |
//! | `lifecycle` | Publishes the engine's phase and tracks its tasks. | `Phase`, `Lifecycle` |
//! | `addresses`, `buffers`, `host`, `permits`, `snapshots`, `timing` | Small tools that several parts share. | |
//! | `platform` | Gives the sessions and the tunnel the sockets and the device of Linux, or those of the simulator. | `Platform` |
//!
//! A captured connection passes through `proxy::synack`, `proxy::intercept`, `proxy::source` and `proxy::hedge`. It
//! crosses to the target peer over `tcp` or `kcp`, where `proxy::exit` connects to the destination. `proxy::copy` then
//! moves its bytes on both peers.
//!
//! Every socket is reset when it is dropped, unless its stream ended cleanly. So no failure can make a truncated stream
//! look complete.

#![forbid(unsafe_code)]

mod addresses;
mod buffers;
mod call;
mod diagnostics;
mod engine;
mod firewall;
mod host;
mod inline;
mod lifecycle;
mod output;
mod permits;
mod platform;
mod proxy;
mod recycled;
mod session;
mod shaper;
mod snapshots;
mod stats;
mod stream;
mod syn_queue;
mod tcp;
#[cfg(test)]
mod tests;
mod timing;
mod tunnel;

pub(crate) use arctic_transport::iptun::TunnelRefusal;
pub use engine::{
    Engine,
    linux::{LinuxEngines, examine_answers, examine_buffers},
    simulated,
};
pub use stats::{Counters, Refusal};
#[cfg(feature = "fuzzing")]
pub use tcp::tls::records::fuzzing;
