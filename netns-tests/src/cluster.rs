//! Forms clusters and creates services with the real CLI, as an operator would.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::agent::{Agent, AgentSettings, Cli};
use crate::deadline::{DEADLINE, poll};
use crate::lab::{Host, Lab};
use crate::topology::{API_PORT, LONDON_WAN, TOKYO_WAN, TwoSites};
use crate::vendor::{Grant, Vendor, default_license};

/// A cluster of two agents, london and tokyo, that has no services yet. The operator's CLI runs on london.
pub struct Cluster {
    pub london: Agent,
    pub tokyo: Agent,
    pub operator: Cli,
}

impl Cluster {
    pub fn form(sites: &TwoSites, grant: &Grant) -> Result<Cluster> {
        Cluster::form_with(sites, grant, None)
    }

    /// The agents run `program`, if one is given.
    pub fn form_with(sites: &TwoSites, grant: &Grant, program: Option<&Path>) -> Result<Cluster> {
        let scratch = sites.lab.scratch();
        let settings =
            |name| AgentSettings { program: program.map(Path::to_owned), ..AgentSettings::new(scratch, name) };
        let license = scratch.join("license.json");
        Vendor::find()?.issue(grant, &license)?;
        let home = scratch.join("operator");
        let cluster = Cluster {
            london: Agent::start(&sites.london, settings("london"))?,
            tokyo: Agent::start(&sites.tokyo, settings("tokyo"))?,
            operator: Cli::new(&sites.london, &home)?,
        };
        bootstrap_and_join(&cluster.operator, &Cli::new(&sites.tokyo, &home)?, &license)?;
        Ok(cluster)
    }
}

/// Bootstraps the agents london and tokyo with the same license, and adds tokyo as a peer of london. Each `arctic
/// bootstrap` runs on the agent's own host.
pub fn bootstrap_and_join(london: &Cli, tokyo: &Cli, license: &Path) -> Result<()> {
    let license = license.to_str().context("the license path is not UTF-8")?;
    for (name, operator, address) in [("london", london, LONDON_WAN), ("tokyo", tokyo, TOKYO_WAN)] {
        let url = format!("http://{address}:{API_PORT}");
        operator.ok(&["bootstrap", "--url", &url, "--license-file", license, "--name", name])?;
    }
    london.ok(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}"), "--name", "tokyo"]).map(drop)
}

/// Starts an agent and a CLI on each host. The first host creates a cluster, and the others join it by invitation.
pub fn form<const N: usize>(lab: &Lab, hosts: [&Host; N]) -> ([Agent; N], [Cli; N]) {
    let agents = hosts.map(|host| Agent::start(host, AgentSettings::new(lab.scratch(), host.name())).unwrap());
    let operators = hosts.map(|host| Cli::new(host, &lab.scratch().join(format!("{host}-home"))).unwrap());
    let named: Vec<_> = operators.iter().zip(hosts.map(Host::name)).collect();
    up_and_join(named[0], &named[1..], &default_license(lab.scratch())).unwrap();
    (agents, operators)
}

/// Creates a cluster on the first host, and joins the other hosts to it by invitation, each under its given name.
pub fn up_and_join(first: (&Cli, &str), others: &[(&Cli, &str)], license: &Path) -> Result<()> {
    let license = license.to_str().context("the license path is not UTF-8")?;
    first.0.ok(&["up", "--name", first.1, "--license-file", license])?;
    for (newcomer, name) in others {
        let made: serde_json::Value = first.0.json(&["peers", "invite"])?;
        let invitation =
            made["invitation"].as_str().with_context(|| format!("`peers invite` returned no invitation: {made}"))?;
        newcomer.ok(&["up", "--name", name, "--join", invitation])?;
    }
    Ok(())
}

/// Creates a service from london to tokyo with a route for each destination CIDR. Waits until both peers have applied
/// the routes, and returns the service's id.
pub fn serve_through_tokyo(operator: &Cli, destinations: &[&str]) -> Result<String> {
    serve_with(operator, &[], destinations)
}

/// Creates a service from london to tokyo and its routes, like [`serve_through_tokyo`], but passes extra flags to
/// `services create`.
pub fn serve_with(operator: &Cli, flags: &[&str], destinations: &[&str]) -> Result<String> {
    let create = [&["services", "create", "--target-peer", "tokyo"], flags].concat();
    let service: serde_json::Value = operator.json(&create)?;
    let id = service["id"].as_str().with_context(|| format!("`services create` returned no id: {service}"))?;
    for destination in destinations {
        operator.ok(&["routes", "add", "--service", id, "--dest-cidr", destination, "--wait"])?;
    }
    Ok(id.to_owned())
}

/// Shortens the confirmation deadline of every unconfirmed compose change to 5 s, the minimum that the API allows, so
/// that the change is soon rolled back. A test can therefore apply a change with a long `--confirm-within`, inspect it
/// without a race, and then trigger the rollback.
pub fn shorten_confirm_deadlines(operator: &Cli) -> Result<()> {
    const PATH: &str = "/v1/cluster/pending-confirm";
    let shown: serde_json::Value = operator.json(&["api", "GET", PATH])?;
    let pending = shown["pending"].as_array().filter(|pending| !pending.is_empty());
    for one in pending.with_context(|| format!("no change is waiting for confirmation: {shown}"))? {
        let owner = one["peer_id"].as_str().context("a pending change has no peer_id")?;
        // The saved states stay. The request must name a service, and the change may have deleted its own.
        let sooner = serde_json::json!({"id": one["id"], "services": ["unused-name"], "within_s": 5});
        operator.ok(&["api", "POST", PATH, "--data", &sooner.to_string(), "--peer", owner])?;
    }
    Ok(())
}

/// Waits until the output of `nft list table inet arctic` on a host contains `text`, and returns that output.
pub fn wait_for_table(host: &Host, text: &str) -> Result<String> {
    wait_for_tables(host, &["arctic"], text)
}

/// Waits until a route to `destination` is fully applied in a host's kernel, and returns the output of `nft list table
/// inet arctic`. It checks only that the nftables tables for TCP and for the IP tunnel contain the route, because the
/// agent installs its policy routing rules before those tables.
pub fn wait_for_route(host: &Host, destination: &str) -> Result<String> {
    wait_for_tables(host, &["arctic", "arctic_iptun"], destination)
}

/// Waits until all the named nftables tables contain `text`, and returns the listing of the first table.
fn wait_for_tables(host: &Host, names: &[&str], text: &str) -> Result<String> {
    poll(DEADLINE, || {
        let tables = names.iter().map(|name| host.sh(&format!("nft list table inet {name}")));
        let mut tables = tables.collect::<Result<Vec<_>>>()?;
        for table in &tables {
            ensure!(table.contains(text), "{text:?} is not in the table of {host}:\n{table}");
        }
        Ok(tables.swap_remove(0))
    })
}
