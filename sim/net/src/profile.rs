//! The WAN profiles of the demo, the benchmark and the namespace tests.

use crate::path::{Burst, Conditions};
use std::time::Duration;

/// A named set of WAN conditions. They are the same in both directions, and the queue holds one bandwidth-delay
/// product.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Profile {
    pub name: &'static str,
    pub rtt: Duration,
    /// The fraction of packets that is lost in each direction.
    pub loss: f64,
    /// True if packets are lost in bursts, of five packets on average.
    pub in_bursts: bool,
    /// The link's rate. With `None`, the sites are connected by a veth pair instead of the WAN emulator.
    pub rate_mbps: Option<u64>,
}

impl Profile {
    pub const CLEAN: Profile =
        Profile { name: "clean", rtt: Duration::ZERO, loss: 0.0, in_bursts: false, rate_mbps: None };
    pub const CONTINENT: Profile = Profile::new("continent", 60, 0.0, 500);
    pub const OCEAN: Profile = Profile::new("ocean", 150, 0.005, 200);
    pub const LOSSY: Profile = Profile::new("lossy", 200, 0.02, 100);
    pub const SATELLITE: Profile = Profile::new("satellite", 600, 0.01, 50);
    pub const BURSTY: Profile = Profile { in_bursts: true, ..Profile::new("bursty", 200, 0.02, 100) };
    pub const ALL: [Profile; 6] =
        [Profile::CLEAN, Profile::CONTINENT, Profile::OCEAN, Profile::LOSSY, Profile::SATELLITE, Profile::BURSTY];

    const fn new(name: &'static str, rtt_ms: u64, loss: f64, rate_mbps: u64) -> Profile {
        Profile { name, rtt: Duration::from_millis(rtt_ms), loss, in_bursts: false, rate_mbps: Some(rate_mbps) }
    }

    pub fn named(name: &str) -> Option<Profile> {
        Profile::ALL.into_iter().find(|profile| profile.name == name)
    }

    pub fn conditions(&self) -> Conditions {
        const LEAVE: f64 = 0.2;
        let burst = Burst { enter: LEAVE * self.loss / (1.0 - self.loss), leave: LEAVE, loss: 1.0 };
        Conditions {
            delay: self.rtt / 2,
            loss: if self.in_bursts { 0.0 } else { self.loss },
            burst: self.in_bursts.then_some(burst),
            rate_bps: self.rate_mbps.map(|mbps| mbps * 1_000_000),
            ..Conditions::default()
        }
    }
}

impl std::fmt::Display for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.rate_mbps {
            None => f.write_str("a plain veth pair"),
            Some(mbps) => {
                let bursts = if self.in_bursts { " in bursts" } else { "" };
                let (rtt, loss) = (self.rtt.as_millis(), self.loss * 100.0);
                write!(f, "{rtt} ms RTT, {loss} % loss in each direction{bursts}, {mbps} Mbit/s")
            }
        }
    }
}
