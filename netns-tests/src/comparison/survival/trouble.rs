//! Draws the troubles of a seed.

use std::fmt;

use crate::comparison::generator::{Dice, Purpose};

const TROUBLES_PER_SEED: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trouble {
    pub event: Event,
    pub side: Side,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    LanRestart,
    UplinkRestart,
    FullConntrackTable,
    /// The firewall replaces only its own table, as OpenWrt's does.
    Reload,
    /// The firewall begins with `flush ruleset`, as Debian's does.
    ReloadWithFlush,
    /// The clients use a port that is published with Docker's rules, and it closes to new connections.
    PublishedPortCloses,
    /// A rule counts new connections, as a rate limit does.
    Counting,
    CountingAtPublishedPort,
    /// Nothing happens for so long that each agent does its periodic work.
    QuietMinute,
}

impl Event {
    /// The events that take a few seconds and little processor time.
    pub const CHEAP: [Event; 7] = [
        Event::LanRestart,
        Event::UplinkRestart,
        Event::Reload,
        Event::ReloadWithFlush,
        Event::PublishedPortCloses,
        Event::Counting,
        Event::CountingAtPublishedPort,
    ];
    pub const COSTLY: [Event; 2] = [Event::FullConntrackTable, Event::QuietMinute];

    pub(super) fn publishes_port(self) -> bool {
        matches!(self, Event::PublishedPortCloses | Event::CountingAtPublishedPort)
    }

    pub(super) fn counts(self) -> bool {
        matches!(self, Event::Counting | Event::CountingAtPublishedPort)
    }
}

impl Trouble {
    pub fn draw(seed: u64) -> Vec<Trouble> {
        let mut dice = Dice::new(seed, Purpose::Troubles);
        let mut events: Vec<_> = Event::COSTLY.into_iter().filter(|_| dice.one_in(5)).collect();
        while events.len() < TROUBLES_PER_SEED {
            let event = dice.pick(&Event::CHEAP);
            if !events.contains(&event) {
                events.push(event);
            }
        }

        events.into_iter().map(|event| Trouble { event, side: dice.pick(&[Side::Source, Side::Target]) }).collect()
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = match self.event {
            Event::LanRestart => "a restart of the LAN's interface",
            Event::UplinkRestart => "a restart of the uplink",
            Event::FullConntrackTable => "a full conntrack table",
            Event::Reload => "a reload of the firewall's table",
            Event::ReloadWithFlush => "a reload of the whole ruleset",
            Event::PublishedPortCloses => "a published port that closes",
            Event::Counting => "a rule that counts",
            Event::CountingAtPublishedPort => "a rule that counts for a published port",
            Event::QuietMinute => return write!(f, "a quiet minute"),
        };
        let side = match self.side {
            Side::Source => "source",
            Side::Target => "target",
        };
        write!(f, "{event} at the {side}")
    }
}
