//! Runs the scenario of one seed, and tells the judge which promise holds at each moment.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::Offloading;
use super::inbound::{ALL_PORTS, Inbound};
use super::judge::{Judge, Period};
use super::kernel::{Damage, Flush, Kernel};
use super::scenario::{AgentState, Disturbance, Exit, Scenario};
use super::services::{Destination, Operator, Role, SPARE_PEER};
use super::traffic::{Path, Traffic};
use crate::agent::{Agent, Cli};
use crate::comparison::allow_many_sockets;
use crate::comparison::generator::Configuration;
use crate::comparison::network::Network;
use crate::comparison::plan::{STRANGER, port};
use crate::comparison::server::Server;
use crate::deadline::{DEADLINE, poll};
use crate::vendor::Grant;

/// These are the rules that OpenWrt adds for software flow offloading.
const OFFLOADING: &str = "add flowtable inet host flows { hook ingress priority 0; devices = { lan, guests, wan }; }
    insert rule inet host forward meta l4proto { tcp, udp } flow add @flows";
/// The routing table of captured TCP. That of the tunnel has a second table behind it.
const TCP_TABLE: u32 = 610;
/// An agent that pauses for longer may count as hung, because its capture rules expire.
const PAUSE_MAX: Duration = Duration::from_secs(5);

struct Trial<'a> {
    /// This is `None` while the gateway's agent has ended.
    agent: Option<Agent>,
    /// The processes that reloads have replaced. They still carry their connections.
    draining: Vec<Agent>,
    network: &'a Network,
    operator: Operator,
    kernel: Kernel<'a>,
    traffic: Traffic<'a>,
    inbound: Inbound<'a>,
    judge: Judge<'a>,
    has_guard: bool,
    /// Says in a report which disturbance was under way.
    step: String,
}

pub(crate) fn run(
    seed: u64,
    configuration: &Configuration,
    scenario: &Scenario,
    offloading: Offloading,
    leaks: &mut Vec<String>,
) -> Result<()> {
    allow_many_sockets()?;
    let network = Network::build(&format!("witness-{seed}"), configuration)?;
    let mut kernel = Kernel {
        gateway: &network.gateway,
        firewall: format!("{}\n{}", configuration.firewall, Inbound::firewall_rules()),
    };
    if offloading == Offloading::On {
        kernel.firewall += OFFLOADING;
    }
    kernel.load_firewall()?;
    if scenario.ignores_routes_with_linkdown {
        for version in ["ipv4", "ipv6"] {
            network.gateway.sysctl(&format!("net/{version}/conf/all/ignore_routes_with_linkdown"), "1")?;
        }
    }

    let roles = scenario.roles();
    let mut grant = Grant::default();
    if scenario.is_at_license_limit {
        grant.max_services = roles.len().try_into()?;
    }
    let ([agent, _far_agent], cli) = network.form_cluster(&grant)?;
    let spare_peer = scenario.needs_spare_peer().then(|| start_spare_peer(&network, &cli)).transpose()?;
    let mut trial = Trial {
        agent: Some(agent),
        draining: vec![],
        network: &network,
        operator: Operator {
            cli,
            compose_file: network.scratch().join("cluster.yaml"),
            has_spare_peer: spare_peer.is_some(),
            services: scenario.services.clone(),
        },
        kernel,
        traffic: Traffic::new(&network, &roles, &configuration.settings),
        inbound: Inbound::start(&network)?,
        judge: Judge::new(&network, leaks)?,
        has_guard: roles.contains(&Role::Guarded),
        step: "the new routes".into(),
    };
    trial.add_routes(&roles, offloading).context("adding the routes")?;
    for (number, &disturbance) in (1..).zip(&scenario.disturbances) {
        trial.step = format!("disturbance {number}, {disturbance:?}");
        trial.disturb(disturbance).with_context(|| format!("stopped at {}", trial.step))?;
    }
    Ok(())
}

fn start_spare_peer(network: &Network, operator: &Cli) -> Result<(Agent, Server)> {
    let server = network.copy_servers_to_stranger()?;
    let (agent, newcomer) = network.start_agent(&network.stranger, STRANGER)?;
    let made: Value = operator.json(&["peers", "invite"])?;
    let invitation = made["invitation"].as_str().context("`peers invite` returned no invitation")?;
    newcomer.ok(&["up", "--name", SPARE_PEER, "--join", invitation])?;
    Ok((agent, server))
}

impl Trial<'_> {
    /// Opens flows by plain routing, and then adds the routes that cover them.
    fn add_routes(&mut self, roles: &[Role], offloading: Offloading) -> Result<()> {
        self.inbound.check(ALL_PORTS).context("the control failed")?;
        self.traffic.wait_for_new_flows(Path::Plain).context("the control failed")?;
        self.traffic.volley()?;
        if offloading == Offloading::On {
            self.kernel.check_offloading().context("the control failed")?;
        }
        self.operator.apply(&[])?;
        self.judge.begin(roles)?;
        self.judge.is_held = self.operator.services.iter().any(|service| {
            service.role == Role::Ordinary && matches!(service.destination, Destination::Server | Destination::Site)
        });
        self.recover()
    }

    fn disturb(&mut self, disturbance: Disturbance) -> Result<()> {
        match disturbance {
            Disturbance::Damage(damage, AgentState::Ended(exit)) => self.end_agent(exit, Some(damage))?,
            Disturbance::Damage(damage, state) => self.damage_live_agent(damage, state)?,
            Disturbance::Outage(exit) => self.end_agent(exit, None)?,
            Disturbance::Reload => {
                let agent = self.agent.as_mut().context("the agent has ended")?;
                self.draining.push(self.traffic.during(|| agent.reload())?);
                self.close(Period::Strict, "during")?;
            }
            Disturbance::Change(role, change) => {
                self.traffic.during(|| self.operator.change(role, change))?;
                self.close(Period::Strict, "during")?;
            }
        }
        // Overwritten marks can break the gateway's own connections, which is a known difference.
        if matches!(disturbance, Disturbance::Damage(Damage::Overwrite(_), _)) {
            self.traffic.give_up_own_connections();
        }
        self.recover()
    }

    /// Checks that traffic flows again, and that none of it still leaves in clear.
    fn recover(&mut self) -> Result<()> {
        self.traffic.volley()?;
        let flows = self.traffic.wait_for_new_flows(Path::Carried).and_then(|()| self.traffic.wait_for_open_flows());
        self.close(Period::Strict, "after")?;
        flows?;
        self.check_inbound(ALL_PORTS)
    }

    fn damage_live_agent(&mut self, damage: Damage, state: AgentState) -> Result<()> {
        let agent = self.agent.as_mut().context("the agent has ended")?;
        let (kernel, is_flush) = (&self.kernel, matches!(damage, Damage::Flush(_)));
        let (entries, logged_bytes) = (kernel.routing_entries()?, agent.log()?.len());
        let is_unrouted = matches!(damage, Damage::DeletePolicyRules { table } | Damage::DeleteRoutes { table } if table.is_none_or(|table| table == TCP_TABLE))
            && self.operator.services.iter().any(|service| {
                service.role == Role::Ordinary && matches!(service.destination, Destination::Default | Destination::Any)
            });
        let period = match (is_flush, is_unrouted) {
            (true, _) => Period::Flushed,
            (false, true) => Period::Unrouted,
            (false, false) => Period::Strict,
        };
        self.judge.first_new_port = self.network.unused_port()?;
        if state == AgentState::Paused {
            let began = Instant::now();
            agent.process().signal(Signal::STOP)?;
            kernel.cause(damage)?;
            self.traffic.volley()?;
            agent.process().signal(Signal::CONT)?;
            if began.elapsed() > PAUSE_MAX {
                kernel.end(damage)?;
                return self.wait_for_agent();
            }
        } else {
            self.traffic.during(|| kernel.cause(damage))?;
            self.traffic.volley()?;
        }

        let repairs = || -> Result<Vec<String>> {
            let log = agent.log()?;
            Ok(log[logged_bytes..].lines().filter(|line| line.contains("drift.repaired")).map(Into::into).collect())
        };
        let repaired = self.traffic.during(|| {
            poll(DEADLINE, || {
                if is_flush {
                    ensure!(!repairs()?.is_empty(), "no event reports the repair of the rules");
                    return kernel.check_tables();
                }
                let now = kernel.routing_entries()?;
                // The agent ends the escaped connections before it reports the repair.
                ensure!(!is_unrouted || !repairs()?.is_empty(), "no event reports the repair of the routing");
                ensure!(now >= entries, "Arctic has only {now} of its {entries} policy rules and routes again");
                Ok(())
            })
        });
        let escaped = self.judge.close(period, &format!("during {}", self.step))?;
        repaired?;

        // The escaped connections send again before the host's firewall returns and changes their NAT.
        self.traffic.volley()?;
        self.judge.close(Period::Strict, &format!("after the repair of {}", self.step))?;
        // Without any rule, conntrack sees no connection that the agent could count. Its event then has no number.
        let is_tracked = damage != Damage::Flush(Flush::StopFirewall);
        if period != Period::Strict && is_tracked && escaped > 0 && !self.judge.has_seen_leak() {
            poll(DEADLINE, || {
                let events = repairs()?;
                let is_reported = events.iter().any(|event| reports_ended_connections(event));
                ensure!(
                    is_reported,
                    "{escaped} connections escaped, but no event says that they were ended: {events:?}"
                );
                Ok(())
            })?;
        }
        kernel.end(damage)
    }

    /// Ends the gateway's agent, causes the damage if there is one, and starts the agent again.
    fn end_agent(&mut self, exit: Exit, damage: Option<Damage>) -> Result<()> {
        let agent = self.agent.take().context("the agent has ended")?;
        let (host, settings) = (agent.host().clone(), agent.settings().clone());
        let processes: Vec<_> = self.draining.drain(..).chain([agent]).collect();
        let end = if exit == Exit::Kill { Agent::kill } else { Agent::stop };
        self.traffic.during(|| processes.into_iter().try_for_each(|process| end(process).map(drop)))?;
        self.traffic.volley()?;
        self.close(Period::WithoutAgent, "while the agent had ended, in")?;
        self.check_inbound(ALL_PORTS).context("while the agent had ended")?;

        // Without an agent, only the routing lock holds traffic. A fail-closed route has a second lock.
        let is_held = self.judge.is_held;
        self.judge.is_held &= damage.is_none_or(|damage| matches!(damage, Damage::Flush(_)));
        if let Some(damage) = damage {
            self.kernel.cause(damage)?;
            self.traffic.volley()?;
            self.close(Period::WithoutAgent, "after the damage, in")?;
            if matches!(damage, Damage::Flush(_)) {
                self.check_inbound(&[port::SSH]).context("while routing was the only lock")?;
            }
            self.kernel.end(damage)?;
        }
        self.agent = Some(self.traffic.during(|| Agent::start(&host, settings))?);
        let running = self.wait_for_agent();
        self.judge.is_held = is_held;
        running
    }

    /// An agent that has started or has hung counts as running once it carries new flows.
    fn wait_for_agent(&mut self) -> Result<()> {
        let flows = self.traffic.wait_for_new_flows(Path::Carried);
        self.close(Period::WithoutAgent, "until the agent ran again, in")?;
        flows
    }

    fn check_inbound(&mut self, ports: &[u16]) -> Result<()> {
        if self.has_guard { self.inbound.check(ports) } else { Ok(()) }
    }

    fn close(&mut self, period: Period, when: &str) -> Result<()> {
        self.judge.close(period, &format!("{when} {}", self.step)).map(drop)
    }
}

/// Returns true if the event says "ended 1 connection" or "ended N connections".
fn reports_ended_connections(event: &str) -> bool {
    let words: Vec<_> = event.split(' ').collect();
    words.windows(3).any(|words| {
        words[0].ends_with("ended")
            && words[1].parse().is_ok_and(|count: u32| count > 0)
            && words[2].starts_with("connection")
    })
}
