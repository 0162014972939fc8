//! The engine's timeouts that tests override, either to make one expire or to prevent it from expiring.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub handshake: Duration,
    /// The time that the target peer allows between receiving the first and the last byte of a stream header.
    pub header: Duration,
    /// The timeout for connecting to one address of a peer.
    pub peer_connect: Duration,
    /// How long the target peer waits for a stream's service or route to arrive by gossip, which may lag behind the
    /// first flow.
    pub gossip_lag: Duration,
    /// The timeout for the target peer's connection to the destination.
    pub exit_connect: Duration,
    /// How long the source peer waits for the target peer's reply. This covers the connection to the destination and
    /// the path's delay.
    pub reply: Duration,
    /// The lifetimes of an idle pooled connection. The source peer replaces it at age `warm`, and the target peer
    /// closes it at age `unused`, which is much later.
    pub warm: Duration,
    pub unused: Duration,
    /// How long a refusal, or the abort of a stream that holds no data, may take to reach the other peer.
    pub drain: Duration,
    /// How long a clean shutdown keeps delivering data. The systemd unit's `TimeoutStopSec` is 20 s, and the rest of
    /// the shutdown needs time too.
    pub stop: Duration,
    /// The time without an acknowledgement, in addition to a few RTTs, after which a new stream is also sent over
    /// another connection.
    pub silence: Duration,
    /// How long the source peer still waits for the target peer's reply after the client has disconnected.
    pub after_client: Duration,
    /// The time, in addition to a few RTTs, within which the other peer must confirm an aborted stream. Otherwise the
    /// connection is reset.
    pub cut_reply: Duration,
    /// The longest time that a restarting agent needs to listen again, even if it checks its database first. A port
    /// that refuses connections for longer belongs to an agent that has stopped.
    pub replacement: Duration,
    /// How long a new engine waits during a reload for the old, draining agent process to list its kcp sessions.
    pub greeting: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(10),
            header: Duration::from_secs(10),
            peer_connect: Duration::from_secs(5),
            gossip_lag: Duration::from_secs(2),
            exit_connect: Duration::from_secs(10),
            reply: Duration::from_secs(20),
            warm: Duration::from_secs(300),
            unused: Duration::from_secs(900),
            drain: Duration::from_secs(5),
            stop: Duration::from_secs(15),
            silence: Duration::from_millis(300),
            after_client: Duration::from_secs(3),
            cut_reply: Duration::from_millis(500),
            replacement: Duration::from_secs(2),
            greeting: Duration::from_secs(1),
        }
    }
}
