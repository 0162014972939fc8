//! What happens to a pair of servers after `up`: one change that Arctic must ride out, and then one outage.

use super::agents::Program;
use super::plan::{NAMES, SIDES};
use crate::comparison::generator::{Dice, Purpose};
use crate::comparison::upgrade::UpgradeMethod;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Reload,
    FlushedRules,
    NewAddress,
}

/// Each of these leaves the traffic to the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    Stop,
    Kill,
    Hang,
    Down,
    BlockedPorts,
    /// Only Arctic's packets to the server are dropped, as by a provider's firewall.
    BlockedInbound,
}

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    pub change: Change,
    pub changed_side: usize,
    /// Applies if an upgrade of both servers takes the place of the change. It begins on the changed side.
    pub upgrade_method: UpgradeMethod,
    pub outage: Outage,
    pub failed_side: usize,
    /// True if the outage ends. Only some do, because the hold-down takes longer than the rest of a seed.
    pub recovers: bool,
}

impl Scenario {
    pub(crate) fn draw(seed: u64) -> Scenario {
        use Outage::*;
        let dice = &mut Dice::new(seed, Purpose::ServerDisturbances);
        Scenario {
            change: dice.pick(&[Change::Reload, Change::FlushedRules, Change::NewAddress]),
            changed_side: dice.pick(&SIDES),
            upgrade_method: UpgradeMethod::draw(seed),
            outage: dice.pick(&[Stop, Kill, Hang, Down, BlockedPorts, BlockedInbound]),
            failed_side: dice.pick(&SIDES),
            recovers: dice.one_in(3),
        }
    }

    /// Returns the name of what happens before the outage.
    pub(crate) fn name_of_change(self, program: &Program) -> &'static str {
        match (program, self.upgrade_method) {
            (Program::UpgradedFrom(_), UpgradeMethod::Reload) => "an upgrade by a reload",
            (Program::UpgradedFrom(_), UpgradeMethod::Restart) => "an upgrade by a restart",
            _ => self.change.name(),
        }
    }

    pub(crate) fn describe(self, program: &Program) -> String {
        let change = format!("{} at {}", self.name_of_change(program), NAMES[self.changed_side]);
        let outage = format!("{} at {}", self.outage.name(), NAMES[self.failed_side]);
        format!("{change}, then {outage}{}", if self.recovers { ", then the recovery" } else { "" })
    }
}

impl Change {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Change::Reload => "a reload",
            Change::FlushedRules => "`flush ruleset`",
            Change::NewAddress => "a new address",
        }
    }
}

impl Outage {
    pub(crate) fn name(self) -> &'static str {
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
