//! What happens to a pair of servers after `up`: one change that Arctic must ride out, and then one outage.

use std::fmt;

use super::plan::{NAMES, SIDES};
use crate::comparison::generator::{Dice, Purpose};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Reload,
    FlushedRules,
    NewAddress,
}

/// Each of these leaves the traffic to the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    Stop,
    Kill,
    Hang,
    Down,
    BlockedPorts,
    /// Only Arctic's packets to the server are dropped, as by a provider's firewall.
    BlockedInbound,
}

#[derive(Clone, Copy)]
pub struct Scenario {
    pub change: Change,
    pub changed_side: usize,
    pub outage: Outage,
    pub failed_side: usize,
    /// True if the outage ends. Only some do, because the hold-down takes longer than the rest of a seed.
    pub recovers: bool,
}

impl Scenario {
    pub fn draw(seed: u64) -> Scenario {
        use Outage::*;
        let dice = &mut Dice::new(seed, Purpose::ServerDisturbances);
        Scenario {
            change: dice.pick(&[Change::Reload, Change::FlushedRules, Change::NewAddress]),
            changed_side: dice.pick(&SIDES),
            outage: dice.pick(&[Stop, Kill, Hang, Down, BlockedPorts, BlockedInbound]),
            failed_side: dice.pick(&SIDES),
            recovers: dice.one_in(3),
        }
    }
}

impl Change {
    pub fn name(self) -> &'static str {
        match self {
            Change::Reload => "a reload",
            Change::FlushedRules => "`flush ruleset`",
            Change::NewAddress => "a new address",
        }
    }
}

impl Outage {
    pub fn name(self) -> &'static str {
        match self {
            Outage::Stop => "a stop",
            Outage::Kill => "a kill",
            Outage::Hang => "a hang",
            Outage::Down => "`down`",
            Outage::BlockedPorts => "blocked ports",
            Outage::BlockedInbound => "blocked inbound ports",
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}, ", self.change.name(), NAMES[self.changed_side])?;
        write!(f, "then {} at {}", self.outage.name(), NAMES[self.failed_side])?;
        f.write_str(if self.recovers { ", then the recovery" } else { "" })
    }
}
