//! Bounds of the engine, each with its unit.

use std::time::Duration;

pub(super) const MAX_FLOWS: usize = 65_536;
/// TLS handshakes in progress, and of them those of one address, so that one stranger cannot hold them all.
pub(super) const MAX_HANDSHAKES: usize = 1024;
pub(super) const MAX_HANDSHAKES_PER_ADDRESS: usize = 512;
/// Connections of one peer that wait for a stream header: its pool, and flows whose header is a packet behind.
pub(super) const MAX_IDLE_PER_PEER: usize = 256;
/// Addresses tried for one connection to a peer.
pub(super) const MAX_DIAL_ADDRESSES: usize = 16;
/// Flows at once where so many files may be open: each takes two, and a quarter, 1,024 at most, is for all else.
pub(super) fn flows_max(open_files: u64) -> usize {
    let left = open_files - (open_files / 4).min(1024);
    usize::try_from(left / 2).unwrap_or(MAX_FLOWS).min(MAX_FLOWS)
}
/// An address of a peer that has not answered lets the next one try as well (RFC 8305). More than a round trip.
pub(super) const HEAD_START: Duration = Duration::from_secs(1);
/// An agent that another one replaces listens again by then, also where that one checks its database first; one that has
/// stopped refuses for longer.
pub(super) const REPLACED_WITHIN: Duration = Duration::from_secs(2);
pub(super) const REPLACED_LOOK: Duration = Duration::from_millis(25);
/// On shorter paths hosts take longer than links: what looks like a queue or a loss is a busy host, and no answer waits for long.
pub(super) const PATH_MIN: Duration = Duration::from_millis(10);
/// Questions to peers that wait for the task of the IP tunnel.
pub(super) const MAX_TUNNEL_QUESTIONS: usize = 64;
/// Connections ready per target (dataplane.md §2).
pub(super) const WARM_MIN: usize = 2;
/// Once flows come, one for each so much of the round trip, if that is more: each keeps its connection for two of them, and
/// 40 a second are to find one.
pub(super) const WARM_FOR: Duration = Duration::from_micros(12_500);
pub(super) const WARM_FOR_MAX: usize = 16;
/// And so many for each flow that came within the time of a dial: who comes in a rush cannot wait for that.
pub(super) const WARM_FOR_ARRIVAL: usize = 6;
pub(super) const WARM_MAX: usize = 96;
/// The same with those that flows gave back. Their number and that of flows whose header is a packet behind stay below
/// [`MAX_IDLE_PER_PEER`].
pub(super) const READY_MAX: usize = 192;
/// Flows of one target that dial a connection of their own at the same time.
pub(super) const MAX_DIALS_PER_TARGET: u32 = 448;
/// Of them so many have their turn, and one for each so much of the round trip.
pub(super) const DIALS_MIN: u32 = 16;
pub(super) const DIAL_EVERY: Duration = Duration::from_micros(50);
/// A turn is awaited so long.
pub(super) const TURN_WITHIN: Duration = Duration::from_millis(250);
/// Bytes of the client that are sent before the exit answers and kept in case the connection was dead. More than a
/// fresh connection's window lets out in one round trip.
pub(super) const HELD_MAX_BYTES: usize = 256 << 10;
/// The receive buffer and the unsent bytes that a flow's sockets have without anything from the memory budget.
pub(super) const WINDOW_MIN_BYTES: usize = 64 << 10;
/// The receive buffer of a new connection between gateways, until its first transfer sizes it. It holds what arrives behind a
/// loss in the first flights, when nothing can be read yet. A smaller one would end the sender's slow start.
pub(super) const FIRST_WINDOW_BYTES: usize = 512 << 10;
/// On a shorter path the sender could fill that buffer before the agent has sized it, and slow start is over at once anyway.
pub(super) const FIRST_WINDOW_FROM_RTT: Duration = Duration::from_millis(20);
pub(super) const UNSENT_MIN_BYTES: usize = 32 << 10;
/// The silence before the first keepalive probe to an application that has ended its direction.
pub(super) const HALF_CLOSED_KEEPALIVE: Duration = Duration::from_secs(3600);
/// A death sooner than this counts as a failed dial: in TLS 1.3 a client learns of its refusal only after its handshake.
pub(super) const WARM_PROVEN: Duration = Duration::from_secs(10);
/// Unacknowledged bytes before the exit's reply; it reads at once, so silence means a dead path.
pub(super) const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(15);
/// A client that has been answered comes within this time, or does not want the connection any more.
pub(super) const CLIENT_WITHIN: Duration = Duration::from_secs(1);
/// Whether the exit answers is asked for so long after the client has gone.
pub(super) const AFTER_CLIENT: Duration = Duration::from_secs(3);
/// Nothing is acknowledged for this time and some round trips: a firewall on the way may have forgotten the connection.
pub(super) const SILENT_MIN: Duration = Duration::from_millis(300);
pub(super) const SILENT_ROUND_TRIPS: u32 = 3;
/// Streams known to have come, so that one that is sent again is carried once. A connection that does not answer is given
/// up after 15 s.
pub(super) const MAX_TICKETS: usize = 131_072;
/// Destinations remembered because they answered, or did not.
pub(super) const MAX_EXCEPTIONS: usize = 32_768;
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(250);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Peers go to the sessions of the next process within this time, or this one ends theirs.
pub(super) const LEAVE_WITHIN: Duration = Duration::from_secs(3);
/// Pause of an accept loop without descriptors.
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Pauses between starts of the IP tunnel that fail (operations.md §2).
pub(super) const TUNNEL_RETRY_FIRST: Duration = Duration::from_secs(1);
pub(super) const TUNNEL_RETRY_LONGEST: Duration = Duration::from_secs(60);
pub(super) const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The waits; tests shorten them.
#[derive(Debug, Clone)]
pub(super) struct Timing {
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
        }
    }
}
