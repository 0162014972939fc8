//! Tracks a series of rate cuts, so that the control loop can tell when they fail to reduce the delay or the loss.

use crate::packet::frame::CrossTraffic;

/// The peers count as having left room on the link once their total rate is below this share of its peak.
const TOTAL_FALL: f64 = 0.8;

/// A series of cuts of the rate.
#[derive(Clone, Copy, Default)]
pub(super) struct Retreat {
    pub cuts: f64,
    /// The highest rates of this sender and of all peers in the series.
    pub rate: f64,
    total: f64,
}

impl Retreat {
    pub(crate) fn on_cut(&mut self, rate: f64, cross_traffic: CrossTraffic) {
        *self = Self { cuts: self.cuts + 1.0, rate: self.rate.max(rate), total: self.total.max(cross_traffic.total()) };
    }

    pub(crate) fn forgive(&mut self, cuts: f64) {
        *self = if cuts < self.cuts { Self { cuts: self.cuts - cuts, ..*self } } else { Self::default() };
    }

    /// Returns whether the total rate of all peers has fallen during these cuts, or there are no other peers. The sender's own
    /// rate cannot show that the link has room, because other peers may have taken what it gave up.
    pub(crate) fn has_left_room(&self, cross_traffic: CrossTraffic) -> bool {
        cross_traffic.peers == 0 || cross_traffic.total() < TOTAL_FALL * self.total
    }
}

impl CrossTraffic {
    /// Returns the rate of all peers in bytes per second.
    pub(super) fn total(self) -> f64 {
        1e3 * f64::from(self.kbytes)
    }

    /// Returns the mean rate per peer, or zero if it is not known or there is only one peer.
    pub(super) fn share(self) -> f64 {
        self.total() / f64::from(self.peers.max(1))
    }
}
