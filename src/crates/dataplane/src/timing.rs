//! The engine's timeouts that tests override, either to make one expire or to prevent it from expiring.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub handshake: Duration,
    /// The time that the target peer allows between receiving the first and the last byte of a stream header.
    pub header: Duration,
    /// The timeout for connecting to one address of a peer.
    pub peer_connect: Duration,
    /// How long the target peer waits for a stream's service or route to arrive by gossip, which may lag behind the first flow.
    pub gossip_lag: Duration,
    /// The timeout for the target peer's connection to the destination.
    pub exit_connect: Duration,
    /// How long the source peer waits for the target peer's reply. This covers the connection to the destination and
    /// the path's delay.
    pub reply: Duration,
    /// How long a pooled TLS connection may be idle before the source peer closes it. The last two connections of a
    /// pool get twice this time.
    pub warm: Duration,
    /// How long the target peer keeps an idle TLS connection open. It is longer than twice `warm`, so that the
    /// source peer normally closes the connection first.
    pub unused: Duration,
    /// How long an agent tries to deliver the refusal or abort of a stream to the other peer before it gives up and
    /// drops the connection.
    pub drain: Duration,
    /// How long a clean shutdown waits for a flow that makes no progress.
    pub stalled_stop: Duration,
    /// The time without an acknowledgement, in addition to a few RTTs, after which a new stream is also sent over
    /// another connection.
    pub silence: Duration,
    /// How long the source peer still waits for the target peer's reply after the client has disconnected. The reply
    /// tells whether the destination is up. A client that checks a server's health by connecting and disconnecting then
    /// gets the correct result on its next attempt.
    pub after_client: Duration,
    /// The time, in addition to a few RTTs, within which the other peer must confirm an aborted stream. Otherwise the
    /// connection is reset.
    pub cut_reply: Duration,
    /// How long the source peer keeps retrying a target peer's port that has started to refuse connections. This covers
    /// a restart of that agent, including a check of its database. After this time the agent is assumed to have
    /// stopped.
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
            stalled_stop: Duration::from_secs(15),
            silence: Duration::from_millis(300),
            after_client: Duration::from_secs(3),
            cut_reply: Duration::from_millis(500),
            replacement: Duration::from_secs(2),
            greeting: Duration::from_secs(1),
        }
    }
}
