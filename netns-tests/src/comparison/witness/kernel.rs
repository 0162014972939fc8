//! What other programs do to the gateway's kernel state, and how the witness sees that Arctic has repaired it.

use anyhow::{Result, ensure};

use crate::lab::Host;

/// The routing protocol number of Arctic's policy rules and routes.
const PROTOCOL: u8 = 97;
const TABLES: [&str; 2] = ["arctic", "arctic_iptun"];

/// Without a table, the policy rules or routes of all of Arctic's tables are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    Flush(Flush),
    DeletePolicyRules { table: Option<u32> },
    DeleteRoutes { table: Option<u32> },
    Disable(Device),
    Delete(Device),
    FlushConntrack,
    Overwrite(Marks),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flush {
    /// One transaction flushes the ruleset and loads the host's firewall, as Debian's nftables.conf does.
    ReloadFirewall,
    /// The ruleset stays empty, so conntrack stops too.
    StopFirewall,
    DeleteTable(&'static str),
    /// Arctic's tables and chains stay, but lose their rules.
    EmptyTables,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Device {
    Tunnel,
    /// The device to which the routing lock leads.
    DeadEnd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marks {
    /// A shaper sets the whole fwmark in `postrouting`, and saves it in the connection.
    Shaper,
    /// Rules set both marks at the usual priority, which comes before Arctic's.
    BeforeCapture,
    /// Rules set the fwmark between Arctic's rules and the routing decision.
    AfterCapture,
    /// Rules set only the connection mark, after all of Arctic's rules.
    InConntrack,
}

pub(crate) struct Kernel<'a> {
    pub gateway: &'a Host,
    /// The commands for `nft` that load the host's own firewall.
    pub firewall: String,
}

impl Kernel<'_> {
    pub(crate) fn load_firewall(&self) -> Result<()> {
        self.nft(&format!("add table inet host\ndelete table inet host\n{}", self.firewall))
    }

    pub(crate) fn cause(&self, damage: Damage) -> Result<()> {
        let in_both_families = |command: String| self.sh(&format!("ip -4 {command} && ip -6 {command}"));
        match damage {
            Damage::Flush(Flush::ReloadFirewall) => self.nft(&format!("flush ruleset\n{}", self.firewall)),
            Damage::Flush(Flush::StopFirewall) => self.nft("flush ruleset"),
            // Adding a table first makes these commands work even if a stopped agent has removed it.
            Damage::Flush(Flush::DeleteTable(name)) => {
                self.nft(&format!("add table inet {name}; delete table inet {name}"))
            }
            Damage::Flush(Flush::EmptyTables) => {
                self.nft(&TABLES.map(|name| format!("add table inet {name}; flush table inet {name}")).join("; "))
            }
            Damage::DeletePolicyRules { table } => {
                let table = table.map(|table| format!("table {table}")).unwrap_or_default();
                in_both_families(format!("rule flush protocol {PROTOCOL} {table}"))
            }
            Damage::DeleteRoutes { table } => self.delete_routes(table),
            Damage::Disable(device) => self.change_links(device, |name| format!("link set {name} down")),
            Damage::Delete(device) => self.change_links(device, |name| format!("link delete {name}")),
            Damage::FlushConntrack => self.sh("conntrack -F"),
            Damage::Overwrite(Marks::Shaper) => {
                self.overwrite(&["filter hook postrouting"], "mangle", "meta mark set 0x10 ct mark set meta mark")
            }
            Damage::Overwrite(Marks::BeforeCapture) => self.overwrite(
                &["filter hook prerouting", "route hook output"],
                "mangle",
                "meta mark set 0x10 ct mark set 0x10",
            ),
            Damage::Overwrite(Marks::AfterCapture) => {
                self.overwrite(&["filter hook prerouting", "route hook output"], "300", "meta mark set 0x10")
            }
            Damage::Overwrite(Marks::InConntrack) => {
                self.overwrite(&["filter hook input", "filter hook postrouting"], "400", "ct mark set 0x10")
            }
        }
    }

    /// Undoes the part of a damage that is not Arctic's to repair.
    pub(crate) fn end(&self, damage: Damage) -> Result<()> {
        match damage {
            Damage::Flush(Flush::StopFirewall) => self.load_firewall(),
            Damage::Overwrite(_) => self.nft("delete table inet marks"),
            _ => Ok(()),
        }
    }

    /// Returns how many policy rules and routes Arctic has.
    pub(crate) fn routing_entries(&self) -> Result<usize> {
        let list = |family| format!("ip {family} -N -details rule; ip {family} -N route show table all");
        let listed = self.gateway.sh(&format!("set -e; {}; {}", list("-4"), list("-6")))?;
        Ok(listed.lines().filter(|line| line.contains(&format!("proto {PROTOCOL}"))).count())
    }

    /// Succeeds if both of Arctic's tables have the rules of a service.
    pub(crate) fn check_tables(&self) -> Result<()> {
        for table in TABLES {
            let rules = self.gateway.sh(&format!("nft list table inet {table}"))?;
            ensure!(rules.contains("svc_"), "the table {table} has no rule of a service");
        }
        Ok(())
    }

    /// Succeeds if the flowtable has both a TCP and a UDP flow in each address family.
    pub(crate) fn check_offloading(&self) -> Result<()> {
        for family in ["ipv4", "ipv6"] {
            let flows = self.gateway.sh(&format!("conntrack -L -f {family}"))?;
            for protocol in ["tcp", "udp"] {
                let is_offloaded = flows.lines().any(|flow| flow.starts_with(protocol) && flow.contains("[OFFLOAD]"));
                ensure!(is_offloaded, "no {protocol} flow of {family} is offloaded");
            }
        }
        Ok(())
    }

    /// `ip route flush` would repeat until a table stays empty, which a running agent prevents.
    fn delete_routes(&self, table: Option<u32>) -> Result<()> {
        let table = table.map(|table| format!(" table {table} ")).unwrap_or_default();
        for family in ["-4", "-6"] {
            let routes = self.gateway.ip(&format!("{family} route show table all protocol {PROTOCOL}"))?;
            let routes = routes.lines().map(|route| format!("{route} ")).filter(|route| route.contains(&table));
            let commands: String = routes
                .map(|route| format!("route delete {}\n", route.replace(" linkdown", "").replace(" dead ", " ")))
                .collect();
            self.sh(&format!("ip {family} -batch - <<END\n{commands}END"))?;
        }
        Ok(())
    }

    /// A release without the routing lock has no dead end, so that damage does nothing to it.
    fn change_links(&self, device: Device, command: impl Fn(&str) -> String) -> Result<()> {
        let prefix = if device == Device::Tunnel { "arctic-tun" } else { "arctic-guard" };
        let links = self.gateway.ip("-brief link")?;
        let mut names =
            links.lines().filter_map(|link| link.split([' ', '@']).next()).filter(|n| n.starts_with(prefix));
        names.try_for_each(|name| self.gateway.ip(&command(name)).map(drop))
    }

    fn overwrite(&self, hooks: &[&str], priority: &str, rule: &str) -> Result<()> {
        let chain = |(number, hook)| format!("chain c{number} {{ type {hook} priority {priority}; {rule}; }};");
        self.nft(&format!("table inet marks {{ {} }}", hooks.iter().enumerate().map(chain).collect::<String>()))
    }

    fn nft(&self, commands: &str) -> Result<()> {
        self.sh(&format!("nft '{commands}'"))
    }

    fn sh(&self, line: &str) -> Result<()> {
        self.gateway.sh(line).map(drop)
    }
}
