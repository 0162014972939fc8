//! Records the changes of a session's paths as events, with a rate limit so that a flapping path cannot flood the log.

use super::Reachability;
use crate::{
    events::kinds::{ChangedPath, NewEvent},
    state::peers,
};
use arctic_core::model::{Mono, Path, PathChange, TokenBucket};
use std::{collections::VecDeque, time::Duration};

/// A peer may cause this many events at once, and then one in each `INTERVAL`.
const BURST: u32 = 16;
const INTERVAL: Duration = Duration::from_secs(300);

/// The changes of one peer's paths that have not been recorded yet.
#[derive(Default)]
pub struct PathEvents {
    /// Each change with the time at which it is due, and the number of changes that it has replaced.
    waiting: VecDeque<(Mono, PathChange, u32)>,
    bucket: TokenBucket,
}

impl PathEvents {
    pub fn push(&mut self, change: PathChange, now: Mono) {
        if let Some((_, held, skipped)) = self.waiting.back_mut().filter(|(due, ..)| *due > now) {
            (*held, *skipped) = (change, *skipped + 1);
            return;
        }
        self.waiting.push_back((now + self.bucket.wait(now, INTERVAL, BURST * INTERVAL), change, 0));
        self.bucket.take(now, INTERVAL);
    }

    pub fn take_due(&mut self, now: Mono) -> Vec<(PathChange, u32)> {
        let count = self.waiting.partition_point(|(due, ..)| *due <= now);
        self.waiting.drain(..count).map(|(_, change, skipped)| (change, skipped)).collect()
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        self.waiting.front().map(|(due, ..)| *due)
    }
}

impl Reachability {
    pub(super) fn record_path_change(&self, change: PathChange, skipped: u32) {
        let uplinks = self.store.read(|v| v.uplinks()).unwrap_or_default();
        let uplink = uplinks.into_iter().find(|uplink| Some(uplink.slot) == change.slot).map(|uplink| uplink.name);
        let path = match change.path {
            Path::Relayed { relay } => format!("the relay {}", peers::name_of(&self.store, relay)),
            path => path.to_string(),
        };

        self.events.record(&[NewEvent::PathChanged(ChangedPath {
            peer_id: change.peer,
            name: peers::name_of(&self.store, change.peer),
            path,
            uplink,
            state: change.health,
            preferred: change.is_preferred,
            reason: change.reason,
            skipped,
        })]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{PathHealth, PeerId};

    #[test]
    fn a_flapping_path_causes_few_events_and_its_last_change_is_among_them() {
        let change = |connection| PathChange {
            peer: PeerId::from_bytes([1; 16]),
            path: Path::Tcp { connection },
            slot: None,
            health: PathHealth::Up,
            is_preferred: true,
            reason: "",
        };
        let (mut events, mut recorded) = (PathEvents::default(), Vec::new());
        for second in 0..3600 {
            events.push(change(second), Mono::from_ms(1000 * second));
            recorded.extend(events.take_due(Mono::from_ms(1000 * second)));
        }
        recorded.extend(events.take_due(events.poll_timeout().unwrap()));
        assert_eq!(recorded[..16], (0..16).map(|second| (change(second), 0)).collect::<Vec<_>>());
        assert_eq!((recorded.len(), recorded[27].0), (16 + 12, change(3599)));
        assert_eq!(recorded.iter().map(|(_, skipped)| 1 + skipped).sum::<u32>(), 3600);
    }
}
