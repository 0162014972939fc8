//! The timeouts that tests change, either to make one expire or to rule out that it does.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timing {
    pub handshake: Duration,
    /// From the first byte of a stream header to its last.
    pub header: Duration,
    /// One address of a peer.
    pub peer_connect: Duration,
    /// The exit's wait for the record that a stream rests on, which may be a gossip push behind its first flow.
    pub gossip_lag: Duration,
    /// The exit's dial of the destination.
    pub exit_connect: Duration,
    /// The source's wait for the exit's reply: its dial and the link.
    pub reply: Duration,
    /// A ready connection is renewed at this age by its client, and given up by its server a good deal later.
    pub warm: Duration,
    pub unused: Duration,
    /// How long a refusal, or the cut of a stream that holds no data, may take to reach the other gateway.
    pub drain: Duration,
    /// How long an orderly stop delivers data. The unit's `TimeoutStopSec` is 20 s, and the rest of the stop needs time too.
    pub stop: Duration,
    /// A stream is also sent over another carrier if nothing is acknowledged for this long, plus some RTTs.
    pub silence: Duration,
    /// How long the source still waits for the exit's reply after the client has gone.
    pub after_client: Duration,
    /// The other gateway answers a cut within this time, plus some RTTs, or the carrier is reset.
    pub cut_reply: Duration,
    /// An agent that replaces another one listens within this time, even if it checks its database first. A port that
    /// refuses connections for longer belongs to an agent that has stopped.
    pub replacement: Duration,
    /// How long a new engine waits for a retired process to list its kcp sessions.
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
