//! The networks into which the guide fits Arctic: two servers, a VPN, a firewall, a cloud network and a pair of gateways.

use std::fs;
use std::process::Stdio;

use anyhow::{Context, Result};

use super::{Way, line, masquerading};
use crate::agent::{Cli, arctic_binary};
use crate::deadline::{DEADLINE, poll};
use crate::house::plug;
use crate::lab::Host;
use crate::recipe::{Recipe, repository};
use crate::wan::Wan;

const RSYNC_BYTES: usize = 5_000_000;

impl Way {
    /// Builds two-servers.md's network. Without `is_far`, the path has neither delay nor loss.
    pub fn two_servers(is_far: bool) -> Result<Way> {
        let mut way = Way::new("servers")?;
        let london = way.host("london")?;
        let tokyo = way.host("tokyo")?;
        let internet = way.company.internet.clone();
        plug(
            &london,
            "wan0",
            &["198.51.100.10/24", "2001:db8:1::10/64"],
            &internet,
            &["198.51.100.1/24", "2001:db8:1::1/64"],
        )?;
        let own = ["203.0.113.20/24", "2001:db8:2::20/64"];
        let provider = ["203.0.113.1/24", "2001:db8:2::1/64"];
        if is_far {
            way.company.lines.push(Wan::connect((&tokyo, &own), (&internet, &provider), line(75, 0.01, 20), 1)?);
        } else {
            plug(&tokyo, "wan0", &own, &internet, &provider)?;
        }

        for (host, routers) in
            [(&london, ["198.51.100.1", "2001:db8:1::1"]), (&tokyo, ["203.0.113.1", "2001:db8:2::1"])]
        {
            routers.iter().try_for_each(|router| host.route("default", router))?;
            way.start_agent(host)?;
        }
        Ok(way)
    }

    /// Starts an rsync daemon on tokyo that admits only london.
    pub fn serve_rsync(&mut self) -> Result<()> {
        let scratch = self.company.lab.scratch();
        let config = scratch.join("rsyncd.conf");
        let options = "uid = 0\ngid = 0\nreverse lookup = no\nforward lookup = no\nhosts allow = 198.51.100.10";
        fs::write(scratch.join("data.tar"), vec![7; RSYNC_BYTES])?;
        fs::write(&config, format!("{options}\n[files]\npath = {}\n", scratch.display()))?;

        self.start_daemon("tokyo", "rsync", &["--daemon", "--no-detach", &format!("--config={}", config.display())])?;
        poll(DEADLINE, || self.shell("london").host().sh("rsync 203.0.113.20::files/data.tar").map(drop))
    }

    /// Gives london a container in a network like Docker's.
    pub fn add_container(&mut self) -> Result<Host> {
        let container = self.host("container")?;
        let london = self.shell("london").host();
        plug(london, "docker0", &["172.17.0.1/16"], &container, &["172.17.0.2/16"])?;
        london.sh(&format!("nft '{}'", masquerading("172.17.0.0/16", "wan0")))?;
        container.route("default", "172.17.0.1")?;
        Ok(container)
    }

    /// Connects the two servers by WireGuard, as 100.64.0.1 and 100.64.0.2.
    pub fn add_wireguard(&mut self) -> Result<()> {
        let keys = self.company.lab.scratch().display().to_string();
        self.internet().sh(&format!("umask 077 && wg genkey >{keys}/london.key && wg genkey >{keys}/tokyo.key"))?;

        for (name, n, peer, endpoint) in
            [("london", 1, "tokyo", "203.0.113.20"), ("tokyo", 2, "london", "198.51.100.10")]
        {
            // The control socket is named after the device, so each host needs a /run of its own.
            let start = "mount -t tmpfs none /run && exec wireguard-go -f wg0";
            let pid = self.start_daemon(name, "unshare", &["--mount", "sh", "-c", start])?;
            let configure = format!(
                "ip link show wg0 && nsenter -t {pid} -m wg set wg0 listen-port 51820 private-key {keys}/{name}.key \
                 peer $(wg pubkey <{keys}/{peer}.key) endpoint {endpoint}:51820 allowed-ips 100.64.0.0/24"
            );
            let host = self.shell(name).host();
            poll(DEADLINE, || host.sh(&configure))?;
            host.configure_device("wg0", &[&format!("100.64.0.{n}/24")])?;
        }
        Ok(())
    }

    /// Builds the first network of beside-the-router.md.
    pub fn beside_a_firewall() -> Result<Way> {
        let mut way = Way::new("beside")?;
        let [router, london, client] = way.switched([("router", 1), ("london", 2), ("client", 10)])?;
        way.company.connect(&router, 1)?;
        router.forward()?;
        router.sh(&format!("nft '{}'", masquerading("10.71.1.0/24", "to-internet")))?;
        router.sh(
            "nft 'table ip fw { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }'",
        )?;

        london.route("default", "10.71.1.1")?;
        way.start_agent(&london)?;
        way.client_and_tokyo(&client)?;
        Ok(way)
    }

    /// Builds the cloud network of beside-the-router.md, whose router is the host `cloud`. It has the route and no source check.
    pub fn cloud_network() -> Result<Way> {
        let mut way = Way::new("vpc")?;
        let london = way.public_host("london")?;
        way.lan(&london, "client", "10.71.1", 2)?.route("default", "10.71.1.1")?;
        let cloud = way.host("cloud")?;
        way.company.connect(&cloud, 2)?;
        way.lan(&cloud, "server", "10.72.1", 10)?.route("default", "10.72.1.1")?;
        cloud.sh(&format!("nft '{}'", masquerading("10.72.0.0/16", "to-internet")))?;

        let tokyo = way.host("tokyo")?;
        plug(&tokyo, "eth0", &["10.72.0.5/24"], &cloud, &["10.72.0.1/24"])?;
        tokyo.route("default", "10.72.0.1")?;
        cloud.route("10.71.1.0/24", "10.72.0.5")?;
        way.start_agent(&london)?;
        way.start_agent(&tokyo)?;
        Ok(way)
    }

    /// Builds gateway-pair.md's network.
    pub fn gateway_pair() -> Result<Way> {
        let mut way = Way::new("vrrp")?;
        let [first, second, client] = way.switched([("london1", 2), ("london2", 3), ("client", 10)])?;
        for (n, gateway) in [(1, first), (3, second)] {
            way.company.connect(&gateway, n)?;
            gateway.forward()?;
            way.start_agent(&gateway)?;
        }
        way.client_and_tokyo(&client)?;
        Ok(way)
    }

    /// Replaces a host's agent and its CLI with ones that have no data.
    pub fn reinstall(&mut self, name: &str) -> Result<()> {
        let old = self.agents.remove(name).context("the host has no agent")?;
        let host = old.host().clone();
        let data = old.settings().data_dir();
        old.stop()?;

        fs::remove_dir_all(data)?;
        let home = self.company.lab.scratch().join(format!("{name}-home"));
        fs::remove_dir_all(&home)?;
        self.shells.insert(name.to_owned(), Cli::new(&host, &home)?);
        self.start_agent(&host)
    }

    pub(super) fn start_keepalived(&mut self, host: &str) -> Result<()> {
        let page = fs::read_to_string(repository().join("docs/guide/gateway-pair.md"))?;
        let text = Recipe::under(&page, "2.").block("keepalived").context("the page has no file for keepalived")?;
        let text = text.replace("/usr/bin/arctic", &arctic_binary()?.display().to_string());
        let file = self.company.lab.scratch().join(format!("{host}.conf")).display().to_string();
        fs::write(&file, if host == "london2" { text.replace("priority 150", "priority 140") } else { text })?;

        let [pid, vrrp_pid] = ["pid", "vrrp"].map(|ending| format!("{file}.{ending}"));
        let arguments = ["--dont-fork", "--vrrp", "--no-syslog", "-f", &file, "-p", &pid, "-r", &vrrp_pid];
        self.start_daemon(host, "keepalived", &arguments).map(drop)
    }

    pub(super) fn stop_keepalived(&mut self, host: &str) -> Result<()> {
        let mut daemon = self.daemons.remove(&(host.to_owned(), "keepalived")).context("keepalived is not running")?;
        daemon.stop(DEADLINE).map(drop)
    }

    /// Starts a program, and returns its process id.
    fn start_daemon(&mut self, name: &str, program: &'static str, arguments: &[&str]) -> Result<u32> {
        let host = self.shell(name).host();
        let mut command = host.command(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = host.spawn(command)?;

        let pid = process.pid();
        self.daemons.insert((name.to_owned(), program), process);
        Ok(pid)
    }

    /// Plugs new hosts into one switch, each with its last byte in 10.71.1.0/24.
    fn switched(&mut self, hosts: [(&str, u8); 3]) -> Result<[Host; 3]> {
        let switch = self.company.lab.host("switch")?;
        switch.ip("link add lan up type bridge mcast_snooping 0")?;
        for (name, last) in hosts {
            plug(&self.host(name)?, "lan0", &[&format!("10.71.1.{last}/24")], &switch, &[])?;
            switch.ip(&format!("link set to-{name} master lan"))?;
        }
        Ok(hosts.map(|(name, _)| self.shell(name).host().clone()))
    }

    fn client_and_tokyo(&mut self, client: &Host) -> Result<()> {
        client.route("default", "10.71.1.1")?;
        self.serve(client)?;
        let tokyo = self.public_host("tokyo")?;
        self.lan(&tokyo, "server", "10.71.2", 10)?.route("default", "10.71.2.1")?;
        self.start_agent(&tokyo)
    }
}
