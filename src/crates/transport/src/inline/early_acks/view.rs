//! What an agent knows about the two ends of a connection, from the segments that it has seen.

use crate::inline::segment::{ACK, Head, Seq, Stamps};

/// The ECN field of the byte that also holds the DSCP. A bare ACK must leave it empty.
const ECN_BITS: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct End {
    /// The sequence number that follows what this end has sent. For the remote end, only what the local one was shown counts.
    pub next: Seq,
    /// What this end has really acknowledged, and the window that it has announced with that.
    pub ack: Seq,
    pub window: u16,
    pub scale: u8,
    pub stamp: Seq,
    pub tos: u8,
    pub hop_limit: u8,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct View {
    pub local: End,
    pub remote: End,
    pub has_stamps: bool,
    /// The timestamp that the local end is to get back. Its congestion control undoes a spurious timeout by that.
    pub echo: Seq,
    /// The acknowledgement and the window that the local end gets during its burst, in place of the remote end's.
    pub early: Option<(Seq, u16)>,
}

impl End {
    /// Returns the first sequence number beyond this end's window.
    pub(super) fn edge(&self) -> Seq {
        self.ack + (usize::from(self.window) << self.scale)
    }

    /// Takes over everything but the sequence number from a segment of this end.
    pub(super) fn follow(&mut self, head: &Head) {
        self.ack = head.ack;
        self.window = head.window;
        self.stamp = head.stamps.map_or(self.stamp, |stamps| stamps.own);
        self.tos = head.tos & !ECN_BITS;
        self.hop_limit = head.hop_limit;
    }

    /// Takes over news that may have been overtaken by later ones.
    pub(super) fn advance(&mut self, ack: Seq, window: u16, stamp: Seq) {
        if ack.is_after(self.ack) || (ack == self.ack && !self.stamp.is_after(stamp)) {
            self.ack = ack;
            self.window = window;
        }
        self.stamp = self.stamp.later(stamp);
    }
}

impl View {
    /// Returns what the local end has been told that the remote end has acknowledged.
    pub(super) fn shown_ack(&self) -> Seq {
        self.early.map_or(self.remote.ack, |(ack, _)| ack)
    }

    /// Returns a sequence number that the local end accepts in a bare ACK.
    pub(super) fn acceptable_seq(&self) -> Seq {
        let is_in_window = self.remote.next.is_within(self.local.ack, self.local.edge());
        if is_in_window { self.remote.next } else { self.local.ack }
    }

    /// Notes that the local end is shown data up to this sequence number.
    pub(super) fn show_until(&mut self, end: Seq) {
        self.remote.next = self.acceptable_seq().later(end);
    }

    /// Gives a segment of the remote end this agent's latest acknowledgement, window and timestamps, so that none goes backwards.
    pub(super) fn for_local(&self, head: Head) -> Head {
        let (ack, window) = self.early.unwrap_or((self.remote.ack, self.remote.window));
        let stamps = self.has_stamps.then_some(Stamps { own: self.remote.stamp, echo: self.echo });
        Head { ack, window, stamps, flags: head.flags | ACK, ..head }
    }

    /// Gives a segment of the local end the latest acknowledgement, window and timestamps of that end.
    pub(super) fn for_remote(&self, head: Head) -> Head {
        let stamps = self.has_stamps.then_some(Stamps { own: self.local.stamp, echo: self.remote.stamp });
        Head { ack: self.local.ack, window: self.local.window, stamps, flags: head.flags | ACK, ..head }
    }

    pub(super) fn ack_for_local(&self, seq: Seq) -> Head {
        self.for_local(Head { seq, tos: self.remote.tos, hop_limit: self.remote.hop_limit, ..Head::default() })
    }

    /// Returns a bare ACK that stays within the remote end's window. Conntrack would find any other invalid, and a host with
    /// NAT would then reset the connection.
    pub(super) fn ack_for_remote(&self, seq: Seq) -> Head {
        let seq = if seq.is_after(self.remote.edge()) { self.remote.edge() } else { seq };
        self.for_remote(Head { seq, tos: self.local.tos, hop_limit: self.local.hop_limit, ..Head::default() })
    }
}
