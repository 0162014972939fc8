//! A download or a call whose provider begins to treat flows one by one.

use crate::{
    Call, DatagramFlow, Download, Link, Mix, Transfer,
    flows::Program,
    line::Nat,
    load::{HUB, SITE, Star},
    path::Policer,
    provider::{FlowRule, Provider},
    random::SplitMix,
    world::ns,
};
use arctic_core::model::UplinkRole;
use std::{fmt, time::Duration};

const SECOND: Duration = Duration::from_secs(1);
/// How long the traffic runs before the provider's rule takes effect.
const SOUND_SECONDS: u64 = 8;

/// What the hub sends to the site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cargo {
    Stream,
    /// A download with CUBIC inside the IP tunnel.
    Packets,
    Call,
}

#[derive(Debug, Clone)]
pub struct Divided {
    pub link: Link,
    pub rule: FlowRule,
    pub cargo: Cargo,
    /// The NATs of the site and of the hub, of which at least one has none.
    pub nats: [Nat; 2],
}

/// What happened in each second after the rule took effect.
#[derive(Debug, Clone)]
pub struct DividedOutcome {
    pub mbps: Vec<f64>,
    /// The median delay of the call's packets.
    pub delays: Vec<Duration>,
    /// When each flow towards the site began, counted from the start of the world.
    pub flows: Vec<Duration>,
    pub history: Vec<String>,
}

impl DividedOutcome {
    /// Returns the mean rate from a second to the end.
    pub fn mbps_from(&self, second: usize) -> f64 {
        self.mbps[second..].iter().sum::<f64>() / self.mbps[second..].len() as f64
    }
}

impl Divided {
    /// Returns a download on the generated link with this seed, whose provider has a narrow link or throttles old flows.
    pub fn generated(seed: u64) -> Self {
        let (link, random) = (Link::generated(seed), &mut SplitMix(seed.rotate_left(32)));
        let minute = Duration::from_secs(60);
        let rate_bps = (link.capacity_bytes(minute) * 8.0 / minute.as_secs_f64() * random.between(0.03, 0.4)) as u64;

        let rule = if random.happens(0.6) {
            FlowRule::Hashed { members: 3 + random.below(6), rate_bps: Some(rate_bps), delay: Duration::ZERO }
        } else {
            let policer = Policer { rate_bps, burst_bytes: (rate_bps / 8).max(15_000) };
            FlowRule::Policed { after: Duration::from_secs(40), policer }
        };
        let cargo = if random.happens(0.7) { Cargo::Stream } else { Cargo::Packets };
        let nats = [[Nat::None; 2], [Nat::Firewalled, Nat::None], [Nat::None, Nat::Random]][random.below(3) as usize];
        Self { link, rule, cargo, nats }
    }

    /// Returns the same case with a provider that treats all flows alike.
    pub fn control(&self) -> Self {
        Self { rule: FlowRule::Alike, ..self.clone() }
    }

    pub fn run(&self, seed: u64, seconds: u64) -> DividedOutcome {
        self.measure(self.start(seed), seconds)
    }

    /// Runs the case in a network that admits no further flow, so that the session finds no port to try.
    pub fn run_without_trials(&self, seed: u64, seconds: u64) -> DividedOutcome {
        let mut transfer = self.start(seed);
        provider(&mut transfer).admits_new_flows = false;
        self.measure(transfer, seconds)
    }

    fn measure(&self, mut transfer: Transfer, seconds: u64) -> DividedOutcome {
        transfer.run(SECOND * SOUND_SECONDS as u32);
        provider(&mut transfer).set_rule(self.rule);

        let (mut mbps, mut delays) = (vec![], vec![]);
        for _ in 0..seconds {
            let (before, outcome) = (downloaded_bytes(&transfer), transfer.run(SECOND));
            mbps.push(outcome.mbps + (downloaded_bytes(&transfer) - before) as f64 * 8e-6);
            delays.extend(outcome.flows.first().map(|call| call.delay));
        }

        let mut flows = Vec::from_iter(provider(&mut transfer).flows.values().map(|seen| seen.first_ns));
        flows.sort_unstable();
        let flows = flows.into_iter().map(Duration::from_nanos).collect();
        DividedOutcome { mbps, delays, flows, history: transfer.world.history }
    }

    pub(crate) fn start(&self, seed: u64) -> Transfer {
        let site = [(self.link.clone(), UplinkRole::Primary)];
        let mut world = Star::star(&site, &[], 1, seed);
        for host in [SITE, HUB] {
            world.hosts[host].lines[0].nat = self.nats[host];
        }
        world.hosts[SITE].lines[0].provider = Some(Provider::new(seed));
        if self.nats[HUB] != Nat::None {
            world.dial_site(HUB);
        }

        let mut transfer = Transfer::after_idling(world, &site, SITE, 2 * SECOND);
        match self.cargo {
            Cargo::Stream => return transfer,
            Cargo::Call => transfer.flows = [HUB, SITE].map(|sender| DatagramFlow::call(Call::VOICE, sender)).into(),
            Cargo::Packets => {
                let start = Duration::ZERO;
                let download = Download { bytes: 1280, start, ..Download::TCP };
                let mix = Mix { download: Some(download), ..Mix::default() };
                let program = Program::new(mix, ns(transfer.world.now), self.link.rtt(), seed);
                transfer.world.application[0].program = Some(program);
            }
        }
        transfer.size = 0;
        transfer
    }
}

pub(crate) fn provider(transfer: &mut Transfer) -> &mut Provider {
    transfer.world.hosts[SITE].lines[0].provider.as_mut().expect("the site's line has a provider")
}

fn downloaded_bytes(transfer: &Transfer) -> usize {
    transfer.world.application[0].program.as_ref().map_or(0, Program::downloaded_bytes)
}

impl fmt::Display for Divided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { link, rule, cargo, nats } = self;
        write!(f, "{}: {rule}; {cargo:?}, NATs {nats:?}; {link}", link.name)
    }
}
