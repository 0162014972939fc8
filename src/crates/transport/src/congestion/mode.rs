//! Decides whether BBR or the low-delay loop controls a path. BBR keeps measuring even while it is not in control.

use super::{
    SentPacket,
    bbr::Bbr,
    ceiling::Ceiling,
    low_delay::{LossSignal, LowDelay},
    one_way::{OneWay, Reading},
    pacer::Limits,
};
use crate::packet::frame::{CrossTraffic, Feedback};
use arctic_core::model::{CongestionMode, Mono};
use std::time::Duration;

/// A queue that several peers share counts as overloaded if it overflows, or if it persists for this many seconds.
const CROWDED_AFTER: f64 = 2.0;
/// If the queue exceeds its tolerance by this many seconds, the link is full, so the low-delay loop need not wait for BBR's rate.
const STARTUP_QUEUE: f64 = 0.02;
/// After BBR has taken over a contested link, it stays in control until the shared clock, in microseconds, is a multiple of 2 to
/// the power of one of these. That period is about 4 s, or 17 s if the link is contested again within `RECURS_WITHIN`.
const PERIOD_BITS: [u32; 2] = [22, 24];
const RECURS_WITHIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Mode {
    pub one_way: OneWay,
    pub loss: LossSignal,
    regime: Regime,
    /// The cross traffic at both ends.
    pub cross_traffic: CrossTraffic,
    /// Whether the queue is overloaded, beside other peers that have not been asked to keep it short.
    pub finds_crowd: bool,
    pub arrived_us: Option<u32>,
    has_reading: bool,
    has_ceiling: bool,
    /// The clock of the host with the most peers. By it, all peers leave BBR at the same moment. Otherwise each would find
    /// the link contested by those that still use BBR, and return to it.
    shared_clock_us: u32,
    /// When the last period of competition ends or has ended.
    competes_until: Option<Mono>,
}

/// The control loop in charge, and why.
#[derive(Default)]
enum Regime {
    /// Nobody needs a short queue, or the path's rate is not known yet.
    #[default]
    Bbr,
    LowDelay(Box<LowDelay>),
    /// BBR has taken over, because other traffic takes whatever the low-delay loop gives up.
    Contested,
    /// BBR has taken over because the low-delay loop left much of the link unused. A call ends this state at once.
    Underused,
}

impl Mode {
    pub(crate) fn limits(&self) -> Option<Limits> {
        let Regime::LowDelay(low_delay) = &self.regime else { return None };
        Some(low_delay.limits(&self.one_way.reading()))
    }

    pub(crate) fn keeps_queue_short(&self) -> bool {
        matches!(self.regime, Regime::LowDelay(_))
    }

    pub(crate) fn leave_low_delay(&mut self) {
        if self.keeps_queue_short() {
            self.regime = Regime::Bbr;
        }
    }

    pub(crate) fn ends_drain(&mut self, now: Mono) -> bool {
        if let Regime::LowDelay(low_delay) = &mut self.regime { low_delay.ends_drain(now) } else { false }
    }

    pub(crate) fn report(&self, bbr: &Bbr) -> CongestionMode {
        match self.regime {
            Regime::LowDelay(_) if self.cross_traffic.has_call => CongestionMode::Call,
            Regime::LowDelay(_) if self.cross_traffic.is_crowded => CongestionMode::Crowd,
            Regime::LowDelay(_) => CongestionMode::Background,
            Regime::Contested | Regime::Underused => CongestionMode::Competing,
            Regime::Bbr if bbr.is_bounded() => CongestionMode::Bounded,
            Regime::Bbr if bbr.known_rate().is_none() => CongestionMode::Startup,
            Regime::Bbr => CongestionMode::Bbr,
        }
    }

    /// Records the feedback of the next ACK frame. `own` is the cross traffic on this host's uplink.
    pub(crate) fn on_feedback(
        &mut self,
        now: Mono,
        Feedback { arrived_us, cross_traffic, .. }: Feedback,
        own: CrossTraffic,
    ) {
        let own_clock = now.since_start().as_micros() as u32;
        let (busier, clock) =
            if cross_traffic.peers >= own.peers { (cross_traffic, arrived_us) } else { (own, own_clock) };
        let (has_call, is_crowded) =
            (cross_traffic.has_call || own.has_call, cross_traffic.is_crowded || own.is_crowded);
        let is_return_crowded = cross_traffic.is_return_crowded || own.is_return_crowded;
        self.cross_traffic = CrossTraffic { has_call, is_crowded, is_return_crowded, ..busier };
        self.arrived_us = Some(arrived_us);
        self.shared_clock_us = clock;
    }

    /// Feeds the highest acknowledged packet, with its arrival time from the ACK's feedback, to the one-way delay measurement.
    pub(crate) fn on_highest_acked(&mut self, now: Mono, packet: &SentPacket) {
        self.has_reading = self.arrived_us.is_some_and(|at| self.one_way.on_arrival(now, packet, at));
    }

    pub(crate) fn on_ack_frame(&mut self, now: Mono, bbr: &mut Bbr, ceiling: &Ceiling) {
        let is_background = ceiling.background.is_active();
        let (cross_traffic, reading) = (self.cross_traffic, self.one_way.reading());
        if is_background || (cross_traffic.has_call && matches!(self.regime, Regime::Underused)) {
            self.competes_until = None;
        }
        if !self.keeps_queue_short() && self.competes_until.is_none_or(|until| now >= until) {
            self.regime = Regime::Bbr;
        }
        if !cross_traffic.has_call && !cross_traffic.is_crowded && !is_background {
            let is_overloaded = bbr.is_bounded() || reading.standing_for > CROWDED_AFTER;
            self.finds_crowd = self.has_reading && cross_traffic.peers > 1 && !reading.is_app_limited && is_overloaded;
            // BBR has seen only the rate below the ceiling of the class `background`.
            if std::mem::take(&mut self.has_ceiling) && self.keeps_queue_short() && ceiling.get().is_none() {
                bbr.start_afresh(now);
            }
            self.leave_low_delay();
        } else if matches!(self.regime, Regime::Bbr) {
            self.regime =
                take_over(now, &reading, bbr, cross_traffic).map(Box::new).map_or(Regime::Bbr, Regime::LowDelay);
        }
        if let Regime::LowDelay(low_delay) = &mut self.regime {
            low_delay.on_cross_traffic(cross_traffic);
        }
        if !std::mem::take(&mut self.has_reading) {
            return;
        }
        let Regime::LowDelay(low_delay) = &mut self.regime else {
            return self
                .loss
                .skip(reading.paced_rate == 0.0 && reading.standing_for == 0.0 && cross_traffic.peers == 0);
        };

        // Below a ceiling, the class `background` has made room already. Further cuts would not shorten the others' queue, and the
        // loop would then take that for a longer route.
        let follows_ceiling = is_background && !cross_traffic.has_call;
        let had_ceiling = std::mem::replace(&mut self.has_ceiling, ceiling.get().is_some());
        match ceiling.get() {
            Some(rate) if follows_ceiling => {
                low_delay.set_rate(rate);
                self.loss.skip(false);
                if ceiling.shows_longer_route() {
                    self.one_way.rebase();
                }
            }
            None if follows_ceiling && had_ceiling => low_delay.set_rate(ceiling.background.resumed_rate()),
            most => {
                low_delay.on_reading(now, cross_traffic, &mut self.one_way, &mut self.loss);
                low_delay.limit_rate(most.unwrap_or(f64::MAX));
            }
        }
        // The class `background` never competes.
        if is_background {
            return;
        }

        let was_contested = self.competes_until.is_some_and(|until| now < until + RECURS_WITHIN);
        let is_contested = low_delay.is_contested(cross_traffic, was_contested);
        if is_contested || low_delay.wastes_link(cross_traffic) {
            self.regime = if is_contested { Regime::Contested } else { Regime::Underused };
            let period = 1 << PERIOD_BITS[usize::from(was_contested)];
            let left = Duration::from_micros((period - self.shared_clock_us % period).into());
            self.competes_until = Some(now + left);
            bbr.start_afresh(now);
        }
    }
}

/// Starts the low-delay loop as soon as there is an estimate of the link's rate.
fn take_over(now: Mono, reading: &Reading, bbr: &Bbr, cross_traffic: CrossTraffic) -> Option<LowDelay> {
    // A download inside UDP has its own window, so it looks application-limited even while it fills the path.
    let is_idle = reading.is_app_limited && !(bbr.has_download() && reading.queue > reading.tolerance + STARTUP_QUEUE);
    let arrives = if is_idle { 0.0 } else { reading.paced_rate / reading.stretch.max(1.0) };
    let measured = (arrives > 0.0 && reading.queue > reading.tolerance + STARTUP_QUEUE).then_some(arrives);
    Some(LowDelay::new(now, bbr.known_rate().or(measured)?, arrives.min(bbr.max_bw()), reading.rtt, cross_traffic))
}
