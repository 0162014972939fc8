//! What the troubles do to a gateway.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::trouble::Side;
use crate::comparison::generator::{Configuration, Table, address, dnat};
use crate::comparison::network::Network;
use crate::comparison::plan::{Address, FAMILIES, FAR_LAN, GATEWAY_LAN, PRINTER, port};
use crate::deadline::{DEADLINE, poll};
use crate::lab::Host;

/// This outlasts several of the checks that a firewall makes of an open connection.
const OUTAGE: Duration = Duration::from_secs(3);

pub(crate) struct Gateway<'a> {
    pub host: &'a Host,
    pub lan_address: Address,
    firewall: &'a Table,
    /// Matches the packets that do not come from the server's direction.
    from_outside: &'static str,
}

impl<'a> Gateway<'a> {
    pub(crate) fn at(side: Side, network: &'a Network, configuration: &'a Configuration) -> Gateway<'a> {
        match side {
            Side::Source => Gateway {
                host: &network.gateway,
                lan_address: GATEWAY_LAN,
                firewall: &configuration.firewall,
                from_outside: "iifname { lan, guests, wan }",
            },
            Side::Target => Gateway {
                host: &network.far,
                lan_address: FAR_LAN,
                firewall: &configuration.far_firewall,
                from_outside: "iifname != lan",
            },
        }
    }

    /// Takes an interface down, and brings it back with its addresses and routes, as a network manager does.
    pub(crate) fn restart(&self, device: &str) -> Result<()> {
        self.host.sysctl(&format!("net/ipv6/conf/{device}/keep_addr_on_down"), "1")?;
        let mut restore = vec![format!("ip link set {device} up")];
        for family in FAMILIES {
            let option = family.select("-4", "-6");
            let routes = self.host.ip(&format!("{option} route show table all dev {device} proto boot"))?;
            restore.extend(routes.lines().map(|route| format!("ip {option} route replace {route} dev {device}")));

            // Routing daemons keep such a route. Without it, the provider would reset the connections in both networks.
            self.host.ip(&format!("route replace unreachable {}", self.lan_address.site(family)))?;
        }

        self.host.ip(&format!("link set {device} down"))?;
        thread::sleep(OUTAGE);
        self.host.sh(&restore.join(" && ")).map(drop)
    }

    /// Loads the firewall again, in one transaction with the command that removes the old rules.
    ///
    /// It returns once an agent has restored its tables. Otherwise the idle connections could send their request without them,
    /// because they wait only for the busy ones, which a flush may end at once.
    pub(crate) fn reload_firewall(&self, removal: &str) -> Result<()> {
        let before = self.arctic_tables()?;
        self.nft(&format!("{removal}\n{}", self.firewall))?;

        poll(DEADLINE, || {
            let now = self.arctic_tables()?;
            ensure!(now == before, "the agent has restored {now:?} of {before:?}");
            Ok(())
        })
    }

    /// Forwards a port to the printer. Like those of Docker 28, the rules drop what names the printer's own address.
    pub(crate) fn publish_port(&self) -> Result<()> {
        for family in FAMILIES {
            let direct = format!("{} {} drop", self.from_outside, address(family, "daddr", PRINTER));
            self.add_rule("direct", "filter hook prerouting priority raw", &direct)?;

            let forward = dnat(family, port::PUBLISHED, PRINTER, port::OPEN);
            self.add_rule("published", "nat hook prerouting priority dstnat", &forward)?;
        }
        Ok(())
    }

    /// Adds a forward rule with this statement for new connections to the printer.
    pub(crate) fn on_new_connections(&self, statement: &str) -> Result<()> {
        for family in FAMILIES {
            let rule =
                format!("{} tcp dport {} ct state new {statement}", address(family, "daddr", PRINTER), port::OPEN);
            self.add_rule("openings", "filter hook forward priority filter - 3", &rule)?;
        }
        Ok(())
    }

    pub(crate) fn admit_new_connections(&self) -> Result<()> {
        self.nft("flush chain inet trouble openings").map(drop)
    }

    /// Returns the sum of the counters that `on_new_connections` has added.
    pub(crate) fn counted_connections(&self) -> Result<u64> {
        let rules = self.nft("list chain inet trouble openings")?;
        let counts = rules.split("counter packets ").skip(1).filter_map(|rest| rest.split(' ').next());
        counts.map(|count| count.parse::<u64>().context("reading a counter")).sum()
    }

    pub(crate) fn remove_added_rules(&self) -> Result<()> {
        self.nft("delete table inet trouble").map(drop)
    }

    /// Leaves out the tables that the agent writes only for the duration of a probe, and so does not restore.
    fn arctic_tables(&self) -> Result<BTreeSet<String>> {
        let is_lasting = |table: &&str| {
            table.contains("arctic") && !["arctic_test", "arctic_probe"].iter().any(|name| table.contains(name))
        };
        Ok(self.nft("list tables")?.lines().filter(is_lasting).map(str::to_owned).collect())
    }

    fn add_rule(&self, chain: &str, kind: &str, rule: &str) -> Result<()> {
        self.nft(&format!("table inet trouble {{ chain {chain} {{ type {kind}; {rule}; }}; }}")).map(drop)
    }

    fn nft(&self, commands: &str) -> Result<String> {
        self.host.sh(&format!("nft '{commands}'"))
    }
}
