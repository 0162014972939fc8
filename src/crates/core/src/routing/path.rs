//! Chooses among a service's target peers by the states of their paths.

use crate::model::PeerId;
use std::collections::BTreeMap;

/// The state of the path to each target peer of an outgoing service.
pub type Paths = BTreeMap<PeerId, PathState>;

/// Selects which of a service's primary and fallback target peers to use. It is the most preferred peer whose path is
/// up, or else the most preferred peer whose path is recovering, or else the primary target.
pub fn choose(targets: impl Iterator<Item = PeerId> + Clone, paths: &Paths) -> Option<PeerId> {
    let state = |peer| paths.get(&peer).copied().unwrap_or(PathState::Up);
    let best = [PathState::Up, PathState::Recovering, PathState::Down];
    best.into_iter().find_map(|wanted| targets.clone().find(|peer| state(*peer) == wanted))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// The path to the target peer works, or has not been probed yet.
    Up,
    /// The path to the target peer works again, but its outage is so recent that services still prefer any target peer
    /// whose path is up.
    Recovering,
    Down,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_target_peer_with_the_best_path_state_is_used() {
        use PathState::{Down, Recovering, Up};
        let mut rng = crate::model::Rng::from_seed([1; 32]);
        let targets = [1, 2, 3].map(|n| PeerId::mint(crate::model::UnixTime::from_secs(n), &mut rng));
        for (states, chosen) in [
            ([Up, Up, Up], 0),
            ([Down, Up, Up], 1),
            ([Recovering, Up, Up], 1),
            ([Recovering, Down, Recovering], 0),
            ([Down, Down, Recovering], 2),
            ([Down, Down, Down], 0),
        ] {
            let paths = targets.into_iter().zip(states).collect();
            assert_eq!(choose(targets.into_iter(), &paths), Some(targets[chosen]), "{states:?}");
        }
        assert_eq!(choose(targets.into_iter(), &Paths::new()), Some(targets[0]));
    }
}
