//! The TCP handshakes of the proxy that have not completed. The data plane records them, and the agent finds out whether the
//! host's firewall is the cause (operations.md §4).

use arctic_core::model::lock;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};
use tokio::time::Instant;

const INCOMPLETE_MAX: usize = 64;
/// How long newer handshakes cannot displace one. Otherwise none would stay long enough on a busy host to count as stalled.
const KEPT_AT_LEAST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Handshakes {
    pub with_clients: HandshakeLog,
    pub with_servers: HandshakeLog,
}

/// All attempts of one client to connect to one destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Handshake {
    pub client: IpAddr,
    pub dest: SocketAddr,
}

#[derive(Debug, Default)]
pub struct HandshakeLog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The time of each handshake's latest attempt.
    incomplete: BTreeMap<Handshake, Instant>,
    last_completed: Option<Instant>,
}

impl HandshakeLog {
    pub fn begin(&self, handshake: Handshake, now: Instant) {
        let incomplete = &mut lock(&self.0).incomplete;
        incomplete.insert(handshake, now);

        if incomplete.len() > INCOMPLETE_MAX {
            let oldest = incomplete.iter().min_by_key(|(_, at)| **at).filter(|(_, at)| now - **at >= KEPT_AT_LEAST);
            let displaced = oldest.map_or(handshake, |(oldest, _)| *oldest);
            incomplete.remove(&displaced);
        }
    }

    pub fn complete(&self, handshake: Handshake, now: Instant) {
        let mut state = lock(&self.0);
        state.incomplete.remove(&handshake);
        state.last_completed = Some(now);
    }

    /// Removes a handshake that needs no explanation.
    pub fn forget(&self, handshake: Handshake) {
        lock(&self.0).incomplete.remove(&handshake);
    }

    /// Returns the incomplete handshakes, each with the time of its latest attempt.
    pub fn incomplete(&self) -> BTreeMap<Handshake, Instant> {
        lock(&self.0).incomplete.clone()
    }

    pub fn last_completed(&self) -> Option<Instant> {
        lock(&self.0).last_completed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_neither_grows_the_log_nor_displaces_a_recent_handshake() {
        let to_port = |port| Handshake { client: [10, 0, 0, 1].into(), dest: ([10, 0, 1, 1], port).into() };
        let log = HandshakeLog::default();
        let start = Instant::now();

        (0..1000).for_each(|port| log.begin(to_port(port), start));
        assert!(log.incomplete().contains_key(&to_port(0)));

        log.begin(to_port(1000), start + KEPT_AT_LEAST);
        assert!(log.incomplete().contains_key(&to_port(1000)));
        assert_eq!(log.incomplete().len(), INCOMPLETE_MAX);
    }
}
