//! Finds the targets of a service that respond but are cut off from its destinations (dataplane.md §10).
//!
//! One failed connection proves nothing, because its destination may be down. A target is suspected only when another
//! target reaches a destination that it could not reach. It is then tested with the last destination that it did reach,
//! so that one host which filters it moves no other traffic.

use arctic_core::{
    model::{PeerId, ServiceId, lock},
    routing::Forwarding,
};
use arctic_host::env::CutOff;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until};

/// A target that has reached any destination this recently is not tested yet. This also limits how often a server sees a
/// test connection.
const TRUSTED_FOR: Duration = Duration::from_secs(5);
/// The first and the longest pause between two tests of a target that is cut off.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The time between the two successful tests after which a target is used again. It doubles with each relapse.
const HOLD_DOWN_MIN: Duration = Duration::from_secs(30);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(16 * 60);
/// A target that is cut off again this soon after its return has relapsed.
const RELAPSE_WITHIN: Duration = Duration::from_secs(10 * 60);

/// The addresses of a connection that reached its destination. A transparent service needs the client's as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Example {
    pub client: IpAddr,
    pub dest: SocketAddr,
}

/// What an attempt to connect through a target shows about the network behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The destination accepted or refused the connection.
    Reached,
    /// The target has no way to the destination, or got no response from it.
    Failed,
    /// The target did not try, or its reply did not arrive.
    Unknown,
}

#[derive(Default)]
struct Target {
    last_reached: Option<(Instant, Example)>,
    is_under_test: bool,
    is_cut_off: bool,
    /// When the target was last taken back into use, and after which hold-down.
    returned: Option<(Instant, Duration)>,
}

/// What is known about the targets of the services that have more than one.
#[derive(Default)]
pub(crate) struct Targets(Mutex<BTreeMap<ServiceId, BTreeMap<PeerId, Target>>>);

impl Targets {
    pub(crate) fn cut_off(&self) -> CutOff {
        let services = lock(&self.0);
        let all = services.iter().flat_map(|(service, targets)| targets.iter().map(move |target| (service, target)));
        all.filter(|(_, (_, target))| target.is_cut_off).map(|(service, (peer, _))| (*service, *peer)).collect()
    }

    /// Forgets the targets that have left their service or are its only one, which also ends their tests.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        lock(&self.0).retain(|id, targets| {
            let Some(service) = forwarding.services.get(id).filter(|s| !s.other_targets.is_empty()) else {
                return false;
            };
            targets.retain(|peer, _| service.targets().any(|target| target == *peer));
            true
        });
    }

    pub(super) fn handle_reached(&self, service: ServiceId, peer: PeerId, example: Example) {
        lock(&self.0).entry(service).or_default().entry(peer).or_default().last_reached =
            Some((Instant::now(), example));
    }

    /// Marks `peer` as under test, because another target has reached a destination which it could not reach. Returns true if it
    /// was not under test already, and the caller must then run [`Self::examine`].
    pub(super) fn suspect(&self, service: ServiceId, peer: PeerId) -> bool {
        let mut services = lock(&self.0);
        let target = services.entry(service).or_default().entry(peer).or_default();
        !std::mem::replace(&mut target.is_under_test, true)
    }

    /// Tests a suspected target that has missed the connection `missed`, and keeps it cut off for as long as it fails.
    /// `connect` makes a test connection through the target. Returns `None` if the target is pruned meanwhile.
    pub(super) async fn examine<F: Future<Output = Outcome>>(
        &self,
        (service, peer): (ServiceId, PeerId),
        missed: Example,
        connect: impl Fn(Example) -> F,
    ) -> Option<()> {
        let key = (service, peer);
        let last_reached = self.change(key, |target| target.last_reached)?;
        if let Some((at, _)) = last_reached {
            sleep_until(at + TRUSTED_FOR).await;
            if self.change(key, |target| target.last_reached)? != last_reached {
                return self.change(key, |target| target.is_under_test = false);
            }
        }
        let example = self.change(key, |target| target.last_reached.take())?.map_or(missed, |(_, example)| example);
        let mut passed = example;
        let outcome = connect(example).await;
        if outcome == Outcome::Failed {
            let returned = self.change(key, |target| {
                target.is_cut_off = true;
                target.returned.filter(|(at, _)| at.elapsed() < RELAPSE_WITHIN)
            })?;
            tracing::warn!(%service, %peer, "the target peer cannot reach {}, so the service uses its other targets", example.dest);
            let hold_down = returned.map_or(HOLD_DOWN_MIN, |(_, last)| (2 * last).min(HOLD_DOWN_MAX));
            passed = self.await_recovery(key, hold_down, missed, &connect).await?;
            tracing::info!(%service, %peer, "the target peer reaches the service's destinations again");
            self.change(key, |target| target.returned = Some((Instant::now(), hold_down)))?;
        }
        self.change(key, |target| {
            target.is_under_test = false;
            target.is_cut_off = false;
            if outcome != Outcome::Unknown {
                target.last_reached = Some((Instant::now(), passed));
            }
        })
    }

    /// Waits until the target passes two tests that are `hold_down` apart, and returns the connection of the second.
    async fn await_recovery<F: Future<Output = Outcome>>(
        &self,
        key: (ServiceId, PeerId),
        hold_down: Duration,
        missed: Example,
        connect: &impl Fn(Example) -> F,
    ) -> Option<Example> {
        let (mut pause, mut has_passed) = (PAUSE_MIN, false);
        loop {
            sleep(if has_passed { hold_down } else { pause }).await;
            pause = (2 * pause).min(PAUSE_MAX);
            self.change(key, |_| ())?;
            // Test with the destination that any target reached last, because an older one may have gone down by now.
            let example = self.last_reached(key.0).unwrap_or(missed);
            let passes = connect(example).await == Outcome::Reached;
            if passes && has_passed {
                return Some(example);
            }
            has_passed = passes;
        }
    }

    /// Returns the latest connection that any target of a service has delivered.
    fn last_reached(&self, service: ServiceId) -> Option<Example> {
        let services = lock(&self.0);
        let reached = services.get(&service)?.values().filter_map(|target| target.last_reached);
        reached.max_by_key(|(at, _)| *at).map(|(_, example)| example)
    }

    /// Applies `change` to a target's state. Returns `None` if the target has been pruned or is not under test.
    fn change<T>(&self, (service, peer): (ServiceId, PeerId), change: impl FnOnce(&mut Target) -> T) -> Option<T> {
        lock(&self.0).get_mut(&service)?.get_mut(&peer).filter(|target| target.is_under_test).map(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::ready, sync::Arc};

    /// A service whose second target reaches every host, and whose first target reaches those in `reachable`.
    #[derive(Default)]
    struct Site {
        targets: Targets,
        reachable: Mutex<Vec<u8>>,
        /// The hosts to which test connections were made.
        tested: Mutex<Vec<u8>>,
    }

    fn ids() -> (ServiceId, PeerId, PeerId) {
        (ServiceId::from_bytes([1; 16]), PeerId::from_bytes([2; 16]), PeerId::from_bytes([3; 16]))
    }

    async fn pass(seconds: u64) {
        sleep(Duration::from_secs(seconds)).await;
    }

    impl Site {
        fn set_reachable(&self, hosts: &[u8]) {
            *lock(&self.reachable) = hosts.to_vec();
        }

        fn is_cut_off(&self) -> bool {
            !self.targets.cut_off().is_empty()
        }

        /// Does for a client's connection what the source peer does, and lets a second pass.
        async fn connect(self: &Arc<Self>, host: u8) {
            let (service, first, second) = ids();
            let example = Example { client: [10, 0, 0, 1].into(), dest: ([192, 0, 2, host], host.into()).into() };
            let is_first = !self.is_cut_off() && lock(&self.reachable).contains(&host);
            self.targets.handle_reached(service, if is_first { first } else { second }, example);
            if !is_first && !self.is_cut_off() && self.targets.suspect(service, first) {
                let site = self.clone();
                tokio::spawn(async move {
                    let connect = |example: Example| {
                        let host = example.dest.port() as u8;
                        lock(&site.tested).push(host);
                        ready(if lock(&site.reachable).contains(&host) { Outcome::Reached } else { Outcome::Failed })
                    };
                    site.targets.examine((service, first), example, connect).await
                });
            }
            pass(1).await;
        }

        async fn lose_lan(self: &Arc<Self>) {
            self.set_reachable(&[]);
            pass(5).await;
            self.connect(1).await;
            assert!(self.is_cut_off());
        }

        /// Lets the first target reach host 1, and returns after how many seconds it is used again.
        async fn recover(&self) -> u64 {
            self.set_reachable(&[1]);
            let began = Instant::now();
            while self.is_cut_off() {
                assert!(began.elapsed() < 2 * HOLD_DOWN_MAX, "the target does not return");
                pass(1).await;
            }
            began.elapsed().as_secs()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_hold_down_doubles_with_each_relapse_and_is_forgotten_after_a_good_time() {
        let site = Arc::new(Site::default());
        for (good_for, hold_down) in [(0, 30), (0, 60), (500, 120), (0, 240), (0, 480), (0, 960), (0, 960), (600, 30)] {
            pass(good_for).await;
            site.lose_lan().await;
            let took = site.recover().await;
            assert!((hold_down..=hold_down + 2).contains(&took), "{took} s instead of {hold_down}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_missed_connection_is_enough_unless_the_target_delivers_another() {
        for delivers in [false, true] {
            let site = Arc::new(Site::default());
            site.set_reachable(&[1, 2]);
            site.connect(1).await;
            site.set_reachable(&[2]);
            site.connect(1).await;
            if delivers {
                site.connect(2).await;
            }
            pass(4).await;
            assert_eq!((site.is_cut_off(), lock(&site.tested).is_empty()), (!delivers, delivers));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_that_fails_again_during_its_hold_down_stays_cut_off() {
        let site = Arc::new(Site::default());
        site.lose_lan().await;
        site.set_reachable(&[1]);
        pass(20).await;
        site.set_reachable(&[]);
        for _ in 0..120 {
            pass(1).await;
            assert!(site.is_cut_off());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hosts_that_only_the_other_target_reaches_cut_nothing_off_and_cause_few_tests() {
        let site = Arc::new(Site::default());
        site.set_reachable(&[1]);
        site.connect(1).await;
        for host in 2..102 {
            site.connect(host).await;
            assert!(!site.is_cut_off());
        }
        pass(5).await;
        let tested = lock(&site.tested);
        assert!((1..=21).contains(&tested.len()) && tested.iter().all(|host| *host == 1), "{tested:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_outage_is_tested_once_a_minute_with_a_destination_that_is_in_use() {
        let site = Arc::new(Site::default());
        site.connect(9).await;
        pass(3600).await;
        assert!(site.is_cut_off());
        assert!((60..=66).contains(&lock(&site.tested).len()));
        site.connect(1).await;
        assert!(site.recover().await <= 91, "host 9 stays unreachable");
    }

    #[tokio::test(start_paused = true)]
    async fn the_tests_end_with_the_service() {
        let site = Arc::new(Site::default());
        site.lose_lan().await;
        site.targets.prune(&Forwarding::default());
        pass(600).await;
        assert!(!site.is_cut_off());
        assert_eq!(lock(&site.tested).len(), 1);
    }
}
