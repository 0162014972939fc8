//! Chooses the preferred uplink, which carries the traffic for which no session chooses one. It does no I/O.

use super::status::UplinkStatus;
use arctic_api_types::responses::UplinkState;
use arctic_core::model::{Mono, PeerId};
use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

/// The bounds on the pause between two trials while no peer responds.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often the uplinks that cost less than the preferred one are tried.
const RETURN_INTERVAL: Duration = Duration::from_secs(15);

/// Returns the slot that most sessions prefer. Without a session that prefers any, the slot `current` stays.
pub(super) fn choose(uplinks: &[UplinkStatus], current: Option<u8>) -> Option<u8> {
    let rank = |uplink: &&UplinkStatus| {
        let is_other = Some(uplink.named.slot) != current;
        let is_silent = uplink.state == UplinkState::Silent;
        (Reverse(uplink.preferred_by), is_other && uplink.preferred_by == 0, is_silent, uplink.cost(), is_other)
    };
    let best = uplinks.iter().filter(|uplink| uplink.state.is_usable()).min_by_key(rank)?;
    // A session moves to a backup uplink even for a short outage, but following it would mean redialling TCP connections. The
    // current uplink therefore stays preferred while it is cheaper and healthy.
    let is_sound =
        |uplink: &UplinkStatus| uplink.state.is_working() && uplink.paths.silent == 0 && uplink.degradation.is_none();
    let stays =
        |uplink: &&UplinkStatus| Some(uplink.named.slot) == current && uplink.cost() < best.cost() && is_sound(uplink);
    Some(uplinks.iter().find(stays).unwrap_or(best).named.slot)
}

/// The uplinks that a trial covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trial {
    All,
    Cheaper,
}

/// Decides when the uplinks are tried over TCP.
#[derive(Default)]
pub(super) struct Trials {
    overdue: BTreeSet<PeerId>,
    /// Since when the preferred uplink has been in doubt, if no trial has succeeded since then.
    doubted_at: Option<Mono>,
    tried_at: Mono,
}

impl Trials {
    /// Returns the trial that is due now, if any. `overdue` lists the peers that do not respond, and `has_failed` says whether a
    /// connection through the preferred uplink has failed.
    pub(crate) fn poll(&mut self, now: Mono, overdue: BTreeSet<PeerId>, has_failed: bool) -> Option<Trial> {
        let is_news = has_failed || !overdue.is_subset(&self.overdue);
        self.doubted_at = if is_news { Some(now) } else { self.doubted_at.filter(|_| !overdue.is_empty()) };
        self.overdue = overdue;
        let (trial, pause) = match self.doubted_at {
            Some(since) => (Trial::All, ((now - since) / 4).clamp(PAUSE_MIN, PAUSE_MAX)),
            None => (Trial::Cheaper, RETURN_INTERVAL),
        };
        (is_news || now - self.tried_at >= pause).then(|| {
            self.tried_at = now;
            trial
        })
    }

    pub(crate) fn on_success(&mut self) {
        self.doubted_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{NamedUplink, UplinkRole};

    #[test]
    fn the_sessions_choose_and_a_tie_goes_to_the_better_role() {
        let in_state = |state, votes: [usize; 2], current| {
            let uplinks = [(0, UplinkRole::Primary), (1, UplinkRole::Backup)].map(|(slot, role)| {
                let mut status = UplinkStatus::new(NamedUplink { role, ..NamedUplink::new("wan", slot) });
                (status.state, status.preferred_by) = (state, votes[usize::from(slot)]);
                status
            });
            choose(&uplinks, current).unwrap()
        };
        let chosen = |votes, current| in_state(UplinkState::Untested, votes, current);
        assert_eq!(in_state(UplinkState::Active, [0, 1], Some(0)), 0, "the primary has only paused");
        assert_eq!([chosen([0, 1], Some(0)), chosen([1, 2], Some(0)), chosen([1, 1], Some(1))], [1, 1, 0]);
        assert_eq!([chosen([0, 0], None), chosen([0, 0], Some(1))], [0, 1]);
    }

    #[test]
    fn a_silent_peer_causes_ever_rarer_trials_until_one_succeeds() {
        let (mut trials, silent) = (Trials::default(), BTreeSet::from([PeerId::from_bytes([1; 16])]));
        let poll = |trials: &mut Trials, second: u64| trials.poll(Mono::from_ms(second * 1000), silent.clone(), false);
        let seconds: Vec<_> = (0..3600).filter(|second| poll(&mut trials, *second) == Some(Trial::All)).collect();
        assert!(seconds.starts_with(&[0, 2, 4]) && seconds.len() < 80, "{seconds:?}");
        trials.on_success();
        assert_eq!(poll(&mut trials, 3700), Some(Trial::Cheaper));
    }
}
