//! Keeps the packets of each DSCP apart, because a router may give each its own queue (RFC 2983 §4.1).
//!
//! Only a later packet of the same class shows that one was lost. The congestion controller measures the queue of one class,
//! which *leads*: the one that has most of the traffic.

use crate::congestion::RttEstimator;
use smallvec::SmallVec;

/// Another class takes the lead once it has sent this much more.
const MAJORITY_MAX_BYTES: u64 = 32 << 10;
/// Streams have no DSCP and need the controller most, so their bytes count this many times.
const UNMARKED_WEIGHT: u64 = 16;

#[derive(Default)]
pub(crate) struct Class {
    pub dscp: u8,
    /// The packet number at which loss detection resumes. Every earlier packet has been acknowledged or declared lost.
    pub cursor: u64,
    pub largest_acked: u64,
    /// The value of `largest_acked` before the current ACK frame.
    pub largest_before: u64,
    pub last_sent: u64,
    /// The RTT of this class's packets that were sent while another class led, which the congestion controller ignores.
    pub rtt: Option<RttEstimator>,
}

#[derive(Default)]
pub(crate) struct Classes {
    pub all: SmallVec<Class, 1>,
    leader: u8,
    majority: u64,
}

impl Classes {
    /// Returns the class of the packet with this number.
    pub(crate) fn of(&mut self, dscp: u8, number: u64) -> &mut Class {
        let at = self.all.iter().position(|class| class.dscp == dscp).unwrap_or_else(|| {
            self.all.push(Class { dscp, cursor: number, ..Class::default() });
            self.all.len() - 1
        });
        &mut self.all[at]
    }

    /// Counts a packet that is being sent, which may make its class the leader, and returns whether its class leads.
    pub(crate) fn leads(&mut self, dscp: u8, bytes: u64) -> bool {
        let votes = if dscp == 0 { UNMARKED_WEIGHT * bytes } else { bytes };
        (self.leader, self.majority) = match self.majority.checked_sub(votes) {
            _ if dscp == self.leader => (dscp, (self.majority + votes).min(MAJORITY_MAX_BYTES)),
            Some(rest) => (self.leader, rest),
            None => (dscp, 0),
        };
        dscp == self.leader
    }
}
