//! Resets both ends of a connection whose acknowledged bytes are lost.
//!
//! An end accepts only a reset with its exact sequence number, which an agent does not know after a crash. But it responds to a
//! SYN with an ACK that has this number (RFC 5961 §4.2).

use super::{Conditions, Outputs, SILENCE_MAX};
use crate::inline::segment::{ACK, Head, RST, SYN, Segment};
use arctic_core::{model::Mono, wire::inline::Notice};
use std::time::Duration;

/// Linux responds to at most one unexpected SYN in 500 ms.
const INTERVAL: Duration = Duration::from_millis(600);
const PROBES_MAX: u8 = 10;
/// How long an agent that is about to end waits for the peer's confirmation.
const LAST_WORDS_MAX: Duration = Duration::from_secs(3);
const HOP_LIMIT: u8 = 64;

pub(super) struct Resetting {
    began_at: Mono,
    due_at: Mono,
    probes_left: u8,
    /// Conntrack lets only a SYN pass towards a server, and only a SYN-ACK towards a client. They take turns, because a SYN
    /// right after a client's response could replace its entry, and the reset would then be invalid.
    next_flags: u8,
    is_answered: bool,
    pub is_peer_told: bool,
}

impl Resetting {
    pub(super) fn begin(now: Mono, is_peer_told: bool) -> Self {
        Self {
            began_at: now,
            due_at: now,
            probes_left: PROBES_MAX,
            next_flags: SYN | ACK,
            is_answered: false,
            is_peer_told,
        }
    }

    /// Responds to a segment of the local end as a closed port would.
    pub(super) fn handle_leaving(&mut self, head: &Head, out: &mut impl Outputs) {
        if head.has(RST) {
            // A firewall may have rejected only this kind of probe.
            self.probes_left = self.probes_left.min(1);
            return;
        }

        self.probes_left = 0;
        self.is_answered = true;
        out.deliver(&Segment::new(Head { seq: head.ack, flags: RST, hop_limit: HOP_LIMIT, ..Head::default() }, &[]));
    }

    pub(super) fn poll_timeout(&self) -> Mono {
        self.due_at
    }

    /// Sends what is due, and returns whether nothing more can be done.
    pub(super) fn poll(&mut self, now: Mono, conditions: Conditions, out: &mut impl Outputs) -> bool {
        let patience = if conditions.must_end { LAST_WORDS_MAX } else { SILENCE_MAX };
        let has_probed = self.is_answered || (self.probes_left == 0 && now >= self.due_at);
        if (has_probed && self.is_peer_told) || now.saturating_since(self.began_at) >= patience {
            return true;
        }
        if now < self.due_at {
            return false;
        }

        self.due_at = now + INTERVAL;
        if !self.is_peer_told {
            out.tell(Notice::Lost);
        }
        if self.probes_left > 0 {
            self.probes_left -= 1;
            out.deliver(&Segment::new(Head { flags: self.next_flags, hop_limit: HOP_LIMIT, ..Head::default() }, &[]));
            self.next_flags ^= ACK;
        }
        false
    }
}
