//! Decides whether to guess that an unknown destination accepts connections.
//!
//! A right guess saves a client one RTT, and a wrong one shows it a closed port as open. Each client and each destination
//! network therefore has a debt. A guess and a failure each add to it, a success pays back more than its guess, and guessing
//! stops at a limit. Open guesses count too, because a scan sends many SYNs before the first result arrives.

use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::time::Instant;

const NETWORK_PREFIX_LEN: u8 = 24;
/// A debt that has not changed for this long is forgiven.
const DEBT_LIFETIME: Duration = Duration::from_secs(600);
/// For how long further connections get an early SYN-ACK under a guess that has no result yet. The destination then counts as
/// silent.
const SHARED_FOR: Duration = Duration::from_secs(1);
const ENTRIES_MAX: usize = 8192;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Debtor {
    Client(IpAddr),
    /// A service's fwmark, and a network behind it.
    Network(u32, IpNet),
}

impl Debtor {
    fn both(mark: u32, client: IpAddr, dest: SocketAddr) -> [Self; 2] {
        [Self::Client(client), Self::Network(mark, IpNet::new_assert(dest.ip(), NETWORK_PREFIX_LEN).trunc())]
    }

    fn limit(self) -> u32 {
        match self {
            Self::Client(_) => 16,
            Self::Network(..) => 32,
        }
    }
}

#[derive(Default)]
pub(super) struct Guesses {
    debts: BTreeMap<Debtor, (u32, Instant)>,
    /// When each guess without a result was made.
    open: BTreeMap<(u32, SocketAddr), Instant>,
}

impl Guesses {
    /// Returns whether to send the SYN-ACK on a guess. A new guess is recorded, and adds to the debts of the client and the
    /// network.
    pub(crate) fn try_guess(&mut self, mark: u32, client: IpAddr, dest: SocketAddr, now: Instant) -> bool {
        let debtors = Debtor::both(mark, client, dest);
        if debtors.iter().any(|debtor| self.debt(*debtor, now) >= debtor.limit()) {
            return false;
        }
        if let Some(since) = self.open.get(&(mark, dest)) {
            return now - *since < SHARED_FOR;
        }
        if self.open.len() >= ENTRIES_MAX {
            self.open.clear();
        }
        self.open.insert((mark, dest), now);
        self.charge(debtors, 1, now);
        true
    }

    /// Records the first result for a destination, whether or not it was guessed.
    pub(crate) fn handle_result(&mut self, mark: u32, client: IpAddr, dest: SocketAddr, accepts: bool, now: Instant) {
        self.open.remove(&(mark, dest));
        self.charge(Debtor::both(mark, client, dest), if accepts { -2 } else { 1 }, now);
    }

    fn debt(&self, debtor: Debtor, now: Instant) -> u32 {
        self.debts.get(&debtor).filter(|(_, at)| now - *at < DEBT_LIFETIME).map_or(0, |(debt, _)| *debt)
    }

    fn charge(&mut self, debtors: [Debtor; 2], amount: i32, now: Instant) {
        let debts = debtors.map(|debtor| (debtor, self.debt(debtor, now).saturating_add_signed(amount)));
        if self.debts.len() >= ENTRIES_MAX {
            self.debts.clear();
        }
        // A debt may grow to twice the limit, so that the few open ports that a scan finds do not bring it back below the limit.
        self.debts.extend(debts.map(|(debtor, debt)| (debtor, (debt.min(2 * debtor.limit()), now))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connects once, with an immediate result, and returns whether that was guessed.
    fn connect(guesses: &mut Guesses, client: u8, (network, port): (u8, u16), accepts: bool, now: Instant) -> bool {
        let (client, dest) = (IpAddr::from([10, 0, 0, client]), SocketAddr::from(([10, 1, network, 1], port)));
        let is_guessed = guesses.try_guess(1, client, dest, now);
        guesses.handle_result(1, client, dest, accepts, now);
        is_guessed
    }

    #[test]
    fn a_scan_ends_the_guesses_for_its_client_and_its_network_only() {
        let (guesses, now) = (&mut Guesses::default(), Instant::now());
        assert_eq!((1..1000).filter(|port| connect(guesses, 1, (1, *port), port % 50 == 0, now)).count(), 8);
        let others = [(1, 2), (2, 1), (2, 2)].map(|(client, net)| connect(guesses, client, (net, 2000), true, now));
        assert_eq!(others, [false, false, true]);
        assert!(connect(guesses, 1, (1, 3000), true, now + DEBT_LIFETIME));
    }

    #[test]
    fn guesses_without_a_result_are_limited_and_not_repeated() {
        let (guesses, now, client) = (&mut Guesses::default(), Instant::now(), IpAddr::from([10, 0, 0, 1]));
        let mut guess = |port, now| guesses.try_guess(1, client, ([10, 1, 1, 1], port).into(), now);
        assert!((0..100).all(|_| guess(80, now)), "parallel connections share one guess");
        assert!(!guess(80, now + SHARED_FOR));
        assert_eq!((100..1000).filter(|port| guess(*port, now)).count(), 15);
    }

    #[test]
    fn a_client_that_fails_now_and_then_keeps_its_guesses() {
        let (guesses, now) = (&mut Guesses::default(), Instant::now());
        assert!((1..1000).all(|port| connect(guesses, 1, (1, port), port % 4 != 0, now)));
    }
}
