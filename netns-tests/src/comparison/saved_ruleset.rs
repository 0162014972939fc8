//! A firewall that was saved with `nft list ruleset`, and so includes the tables of the agent that ran at the time.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::deadline::{DEADLINE, poll};
use crate::lab::Host;

pub(crate) struct SavedRuleset {
    host: Host,
    text: String,
}

impl SavedRuleset {
    pub(crate) fn save(host: &Host) -> Result<SavedRuleset> {
        Ok(SavedRuleset { host: host.clone(), text: host.sh("nft list ruleset")? })
    }

    /// Stops and starts the firewall as Debian's nftables.service does. The agent restores its tables in between, so the
    /// file must load on top of them. Returns once the agent has replaced the stale ones.
    pub(crate) fn restart_firewall(&self, scratch: &Path) -> Result<()> {
        let host = &self.host;
        let file = scratch.join(format!("{host}-nftables.conf"));
        fs::write(&file, &self.text)?;
        let chains = self.arctic_chains()?;

        host.sh("nft flush ruleset")?;
        self.wait_for(&chains)?;

        host.sh(&format!("nft -f '{}'", file.display())).context("the saved ruleset does not load")?;
        self.wait_for(&chains)
    }

    fn wait_for(&self, chains: &BTreeSet<String>) -> Result<()> {
        poll(DEADLINE, || {
            let now = self.arctic_chains()?;
            ensure!(now == *chains, "the agent on {} has the chains {now:?} instead of {chains:?}", self.host);
            Ok(())
        })
    }

    /// Returns the table, the name and the number of rules of each of the agent's chains.
    fn arctic_chains(&self) -> Result<BTreeSet<String>> {
        let listing: Value = serde_json::from_str(&self.host.sh("nft --json list ruleset")?)?;
        let objects = listing["nftables"].as_array().context("nft lists no objects")?;

        let chains = objects.iter().map(|object| &object["chain"]);
        let arctics = chains.filter(|chain| chain["table"].as_str().is_some_and(|table| table.starts_with("arctic")));
        let describe = |chain: &Value| {
            let is_inside = |rule: &&Value| rule["table"] == chain["table"] && rule["chain"] == chain["name"];
            let rules = objects.iter().map(|object| &object["rule"]).filter(is_inside).count();
            format!("{} {} {rules}", chain["table"], chain["name"])
        };
        Ok(arctics.map(describe).collect())
    }
}
