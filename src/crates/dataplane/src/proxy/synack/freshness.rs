//! Decides whether the kernel still knows the half-open connection of a SYN-ACK that the agent has held back.
//!
//! The kernel retransmits a SYN-ACK after one second. Unless the first one has been released, Arctic's nftables rule drops
//! that packet too, and the kernel then forgets the half-open connection. A client that gets the SYN-ACK after this point
//! completes its handshake and is reset. A client that gets nothing sends its SYN again and is only delayed, so old SYN-ACKs and
//! retransmissions are discarded.
//!
//! The kernel gives held packets no timestamp. Their age is bounded by the last time at which the queue was empty.

use arctic_linux::synack::SynAck;
use arctic_transport::recent::Recent;
use std::{net::SocketAddr, ops::Range, time::Duration};
use tokio::time::Instant;

/// The maximum age at which a held SYN-ACK may still be sent to the client. The kernel forgets the half-open connection
/// after one second, and the agent may be interrupted between its check and the sending.
pub(super) const SYNACK_LIFETIME: Duration = Duration::from_millis(800);
/// How much older than its estimate a SYN-ACK may be. Together with its lifetime, this must stay below one second.
const AGE_ERROR_MAX: Duration = Duration::from_millis(150);
/// How often the agent polls the empty queue of held SYN-ACKs. Queued packets have no timestamp, so the last poll that
/// found the queue empty gives the only bound on a SYN-ACK's age.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which the kernel retransmits a SYN-ACK, allowing for timer slack.
const RETRANSMITTED_AFTER: Range<Duration> = Duration::from_millis(950)..Duration::from_millis(1150);
/// The number of recent SYN-ACKs that the agent remembers in order to recognise the kernel's retransmissions. The
/// kernel retransmits after one second, so this must be at least twice the number of SYN-ACKs per second.
const SEEN_MAX: usize = 65_536;

pub(super) struct Freshness {
    empty_at: Instant,
    /// The client, destination and sequence number of each recent SYN-ACK.
    seen: Recent<(SocketAddr, SocketAddr, [u8; 4])>,
    /// The period in which the kernel will retransmit the SYN-ACKs that were lost when their queue overflowed. The
    /// agent cannot tell these retransmissions from new SYN-ACKs, so it discards all SYN-ACKs in this period.
    suspect: Range<Instant>,
}

impl Freshness {
    pub(crate) fn new(now: Instant) -> Self {
        Self { empty_at: now, seen: Recent::new(SEEN_MAX), suspect: now..now }
    }

    pub(crate) fn handle_empty(&mut self, polled_at: Instant) {
        self.empty_at = polled_at;
    }

    pub(crate) fn handle_overflow(&mut self, now: Instant) {
        let start = if now < self.suspect.end { self.suspect.start } else { self.empty_at + RETRANSMITTED_AFTER.start };
        self.suspect = start..now + RETRANSMITTED_AFTER.end;
    }

    /// Records a SYN-ACK as seen, and returns roughly when the kernel generated it. Returns `None` if the SYN-ACK must be
    /// discarded, because it is or could be a retransmission, or could be too old.
    pub(crate) fn admit(&mut self, answer: &SynAck, now: Instant) -> Option<Instant> {
        let key = (answer.client, answer.dest, answer.sequence_number());
        if self.seen.contains(&key) {
            return None;
        }
        self.seen.insert(key);
        let is_fresh = now - self.empty_at < SYNACK_LIFETIME && !self.suspect.contains(&now);
        is_fresh.then(|| now.min(self.empty_at + AGE_ERROR_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_port(port: u16) -> SynAck {
        SynAck::between(SocketAddr::from(([10, 0, 0, 1], port)), "192.0.2.1:80".parse().unwrap())
    }

    #[test]
    fn discards_a_stale_synack_and_its_retransmission() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut freshness = Freshness::new(start);
        assert_eq!(freshness.admit(&from_port(1), at(100)), Some(at(100)));
        assert_eq!(freshness.admit(&from_port(2), at(700)), Some(at(150)), "the agent was late");
        assert_eq!(freshness.admit(&from_port(3), at(800)), None);
        freshness.handle_empty(at(1000));
        assert_eq!([1, 3].map(|port| freshness.admit(&from_port(port), at(1100))), [None; 2]);
        assert_eq!(freshness.admit(&from_port(4), at(1100)), Some(at(1100)));
    }

    #[test]
    fn a_synack_that_was_read_late_expires_before_the_kernel_forgets_its_connection() {
        let start = Instant::now();
        let made_at = Freshness::new(start).admit(&from_port(1), start + POLL_INTERVAL).unwrap();
        assert!(made_at + SYNACK_LIFETIME <= start + RETRANSMITTED_AFTER.start);
    }

    #[test]
    fn discards_synacks_while_retransmissions_from_an_overflow_may_arrive() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut freshness = Freshness::new(start);
        freshness.handle_overflow(at(100));
        for (ms, is_passed) in [(900, true), (1000, false), (1200, false), (1300, true)] {
            freshness.handle_empty(at(ms));
            assert_eq!(freshness.admit(&from_port(ms as u16), at(ms)).is_some(), is_passed, "after {ms} ms");
        }
    }
}
