//! Draws the services and the disturbances of a seed.

use std::fmt;

use super::kernel::{Damage, Device, Flush, Marks};
use super::services::{Change, Destination, Edit, Ending, Role, Service};
use crate::comparison::generator::{Dice, Purpose, Settings};

const DISTURBANCES: usize = 4;
/// Arctic's routing tables for captured TCP and for the tunnel.
const CAPTURE_TABLES: [u32; 2] = [610, 611];
/// The routing tables of a fail-closed route's routing lock.
const LOCK_TABLES: [u32; 3] = [613, 614, 619];

pub(crate) struct Scenario {
    pub services: Vec<Service>,
    /// True if the license allows no further service.
    pub is_at_license_limit: bool,
    pub ignores_routes_with_linkdown: bool,
    pub disturbances: Vec<Disturbance>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disturbance {
    Damage(Damage, AgentState),
    /// The agent ends, and starts again.
    Outage(Exit),
    Reload,
    Change(Role, Change),
}

/// What the gateway's agent does while another program damages its kernel state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentState {
    Running,
    /// The agent gets no processor until all traffic has met the damage. A gap that usually lasts a millisecond then
    /// shows in every run.
    Paused,
    Ended(Exit),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Kill,
    Stop,
}

impl Disturbance {
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Disturbance::Damage(Damage::Flush(_), _) => "flushed rules",
            Disturbance::Damage(Damage::DeletePolicyRules { .. }, _) => "deleted policy rules",
            Disturbance::Damage(Damage::DeleteRoutes { .. }, _) => "deleted routes",
            Disturbance::Damage(Damage::Disable(_), _) => "a disabled device",
            Disturbance::Damage(Damage::Delete(_), _) => "a deleted device",
            Disturbance::Damage(Damage::FlushConntrack, _) => "a conntrack flush",
            Disturbance::Damage(Damage::Overwrite(_), _) => "overwritten marks",
            Disturbance::Outage(Exit::Kill) => "a kill",
            Disturbance::Outage(Exit::Stop) => "a stop",
            Disturbance::Reload => "a reload",
            Disturbance::Change(_, Change::Compose(..)) => "a change by compose",
            Disturbance::Change(..) => "a change by a command",
        }
    }
}

impl Scenario {
    pub(crate) fn generate(seed: u64, settings: &Settings) -> Scenario {
        let dice = &mut Dice::new(seed, Purpose::Scenario);
        let (guarded, ordinary) = (Role::Guarded, Role::Ordinary);
        let roles = &dice.pick(&[vec![guarded], vec![ordinary], vec![guarded, ordinary], vec![ordinary, guarded]]);
        let tcp_as_packets = matches!(seed % 13, 11 | 12);
        Scenario {
            services: roles.iter().map(|&role| service(dice, role, roles, settings, tcp_as_packets)).collect(),
            is_at_license_limit: dice.one_in(3),
            ignores_routes_with_linkdown: dice.one_in(2),
            disturbances: (0..DISTURBANCES).map(|_| disturbance(dice, roles)).collect(),
        }
    }

    pub(crate) fn roles(&self) -> Vec<Role> {
        self.services.iter().map(|service| service.role).collect()
    }

    pub(crate) fn needs_spare_peer(&self) -> bool {
        self.disturbances.iter().any(|one| matches!(one, Disturbance::Change(_, change) if change.needs_spare_peer()))
    }
}

/// Only the first service may cover the other's server, and then it has no sources. Each server's traffic thus belongs
/// to the service of its role.
fn service(dice: &mut Dice, role: Role, roles: &[Role], settings: &Settings, tcp_as_packets: bool) -> Service {
    let is_alone = roles.len() == 1;
    let destination = match role == roles[0] {
        false => Destination::Server,
        true if settings.routes_everything => Destination::Default,
        true if is_alone && dice.one_in(4) => Destination::Any,
        true => dice.pick(&[Destination::Server, Destination::Site]),
    };
    Service {
        role,
        name: format!("{role:?}").to_lowercase(),
        target: "tokyo",
        transport: settings.transport,
        destination,
        has_sources: (is_alone || destination == Destination::Server) && dice.one_in(3),
        has_ports: dice.one_in(3),
        limit_mbps: 100,
        tcp_as_packets,
    }
}

fn disturbance(dice: &mut Dice, roles: &[Role]) -> Disturbance {
    let has_guard = roles.contains(&Role::Guarded);
    let exit = dice.pick(&[Exit::Kill, Exit::Stop]);
    let mut states = vec![AgentState::Running, AgentState::Paused, AgentState::Paused];
    // An ended agent leaves nothing that could be damaged, unless a route fails closed.
    if has_guard {
        states.extend([AgentState::Ended(exit); 2]);
    }
    let state = dice.pick(&states);
    let role = dice.pick(roles);
    let damage = Disturbance::Damage(damage(dice, has_guard, state), state);
    let others = [Disturbance::Outage(exit), Disturbance::Reload];
    let changes = [command(dice, role), compose(dice), compose(dice)].map(|change| Disturbance::Change(role, change));
    dice.pick(&[&[damage; 7][..], &others, &changes].concat())
}

fn damage(dice: &mut Dice, has_guard: bool, state: AgentState) -> Damage {
    let (mut tables, mut devices) = (vec![], vec![]);
    if !matches!(state, AgentState::Ended(_)) {
        tables.extend(CAPTURE_TABLES);
        devices.push(Device::Tunnel);
    }
    if has_guard {
        tables.extend(LOCK_TABLES);
        devices.push(Device::DeadEnd);
    }
    let table = dice.one_in(2).then(|| dice.pick(&tables));
    let device = dice.pick(&devices);
    let one_table = dice.pick(&[Flush::DeleteTable("arctic"), Flush::DeleteTable("arctic_iptun"), Flush::EmptyTables]);
    let marks = dice.pick(&[Marks::Shaper, Marks::BeforeCapture, Marks::AfterCapture, Marks::InConntrack]);
    dice.pick(&[
        Damage::Flush(Flush::ReloadFirewall),
        Damage::Flush(Flush::StopFirewall),
        Damage::Flush(one_table),
        Damage::DeletePolicyRules { table },
        Damage::DeleteRoutes { table },
        Damage::Disable(device),
        Damage::Delete(device),
        Damage::FlushConntrack,
        Damage::Overwrite(marks),
        Damage::Overwrite(marks),
    ])
}

fn command(dice: &mut Dice, role: Role) -> Change {
    let mut changes = vec![Change::Options, Change::Fallback, Change::RoutePriority, Change::OtherRoute];
    changes.extend((role == Role::Ordinary).then_some(Change::GuardBriefly));
    dice.pick(&changes)
}

fn compose(dice: &mut Dice) -> Change {
    let edit = dice.pick(&[Edit::Limit, Edit::Name, Edit::Ports, Edit::Target, Edit::Target, Edit::NameAndTransport]);
    // An unconfirmed change is rare, because it lasts five seconds.
    let ending = if dice.one_in(6) { Ending::Unconfirmed } else { dice.pick(&[Ending::Kept, Ending::RolledBack]) };
    Change::Compose(edit, ending)
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# The scenario")?;
        self.services.iter().try_for_each(|service| writeln!(f, "{service:?}"))?;
        writeln!(f, "is_at_license_limit: {}", self.is_at_license_limit)?;
        writeln!(f, "ignores_routes_with_linkdown: {}", self.ignores_routes_with_linkdown)?;
        write!(f, "{:?}", self.disturbances)
    }
}
