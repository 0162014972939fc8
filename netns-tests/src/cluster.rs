//! Two agents made one cluster, as an operator does it by hand with the real command line.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::agent::{Agent, AgentSettings, Cli};
use crate::deadline::{PATIENCE, poll};
use crate::lab::Host;
use crate::topology::{API_PORT, LONDON_WAN, TOKYO_WAN, TwoSites};
use crate::vendor::{Grant, Vendor};

/// Agents in london and tokyo, trusted by each other, without services; and the operator who sits in london.
pub struct Cluster {
    pub london: Agent,
    pub tokyo: Agent,
    pub operator: Cli,
}

impl Cluster {
    pub fn form(sites: &TwoSites, grant: &Grant) -> Result<Cluster> {
        let scratch = sites.lab.scratch();
        let license = scratch.join("license.json");
        Vendor::find()?.issue(grant, &license)?;
        let home = scratch.join("operator");
        let cluster = Cluster {
            london: Agent::start(&sites.london, AgentSettings::new(scratch, "london"))?,
            tokyo: Agent::start(&sites.tokyo, AgentSettings::new(scratch, "tokyo"))?,
            operator: Cli::new(&sites.london, &home)?,
        };
        bootstrap_and_join(&cluster.operator, &Cli::new(&sites.tokyo, &home)?, &license)?;
        Ok(cluster)
    }
}

/// Bootstraps both agents with one license, each on its own host because the answer is a secret in clear, and makes
/// tokyo a peer of london. The operator carries one configuration to both.
pub fn bootstrap_and_join(london: &Cli, tokyo: &Cli, license: &Path) -> Result<()> {
    let license = license.to_str().context("path of the license")?;
    for (name, operator, address) in [("london", london, LONDON_WAN), ("tokyo", tokyo, TOKYO_WAN)] {
        let url = format!("http://{address}:{API_PORT}");
        operator.ok(&["bootstrap", "--url", &url, "--license-file", license, "--name", name])?;
    }
    london.ok(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}"), "--name", "tokyo"]).map(drop)
}

/// Makes the first host a cluster, and has the others join it by invitation, each with its name.
pub fn up_and_join(first: (&Cli, &str), others: &[(&Cli, &str)], license: &Path) -> Result<()> {
    let license = license.to_str().context("path of the license")?;
    first.0.ok(&["up", "--name", first.1, "--license-file", license])?;
    for (newcomer, name) in others {
        let made: serde_json::Value = first.0.json(&["peers", "invite"])?;
        let invitation = made["invitation"].as_str().with_context(|| format!("peers invite answered {made}"))?;
        newcomer.ok(&["up", "--name", name, "--join", invitation])?;
    }
    Ok(())
}

/// Makes a service from london to tokyo for the destinations (CIDR), which both ends have applied; its id.
pub fn serve_through_tokyo(operator: &Cli, destinations: &[&str]) -> Result<String> {
    serve_with(operator, &[], destinations)
}

/// The same with more flags of `services create`.
pub fn serve_with(operator: &Cli, flags: &[&str], destinations: &[&str]) -> Result<String> {
    let create = [&["services", "create", "--target-peer", "tokyo"], flags].concat();
    let service: serde_json::Value = operator.json(&create)?;
    let id = service["id"].as_str().with_context(|| format!("services create answered {service}"))?;
    for destination in destinations {
        operator.ok(&["routes", "add", "--service", id, "--dest-cidr", destination, "--wait"])?;
    }
    Ok(id.to_owned())
}

/// Moves the deadline of every unconfirmed change as near as the API allows. A test that applies with a long
/// `--confirm-within` and calls this when it is ready does not race with the deadline.
pub fn shorten_confirm_deadlines(operator: &Cli) -> Result<()> {
    const PATH: &str = "/v1/cluster/pending-confirm";
    let shown: serde_json::Value = operator.json(&["api", "GET", PATH])?;
    let pending = shown["pending"].as_array().filter(|pending| !pending.is_empty());
    for one in pending.with_context(|| format!("nothing waits for a confirmation: {shown}"))? {
        let owner = one["peer_id"].as_str().context("the owner of a pending change")?;
        let sooner = serde_json::json!({"id": one["id"], "services": one["services"], "within_s": 5});
        operator.ok(&["api", "POST", PATH, "--data", &sooner.to_string(), "--peer", owner])?;
    }
    Ok(())
}

/// `nft list table inet arctic` of a host, once it says `text`.
pub fn wait_for_table(host: &Host, text: &str) -> Result<String> {
    wait_for_tables(host, &["arctic"], text)
}

/// `nft list table inet arctic` of a host, once everything there is about a route to `destination` is in its kernel, for
/// TCP and for the IP tunnel: both tables name it. The policy of both is written before a rule that needs it.
pub fn wait_for_route(host: &Host, destination: &str) -> Result<String> {
    wait_for_tables(host, &["arctic", "arctic_iptun"], destination)
}

/// The first of the tables, once each of them says `text`.
fn wait_for_tables(host: &Host, names: &[&str], text: &str) -> Result<String> {
    poll(PATIENCE, || {
        let tables = names.iter().map(|name| host.sh(&format!("nft list table inet {name}")));
        let mut tables = tables.collect::<Result<Vec<_>>>()?;
        for table in &tables {
            ensure!(table.contains(text), "{text:?} is not in the table of {host}:\n{table}");
        }
        Ok(tables.swap_remove(0))
    })
}
