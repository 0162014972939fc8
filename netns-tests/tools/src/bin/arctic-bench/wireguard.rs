//! The IP tunnel's rivals: user-space WireGuard on both gateways, with masquerading on the server-side gateway.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::Result;
use netns_tests::lab::{Host, Process};
use netns_tests::topology::{LONDON_WAN, TOKYO_WAN, TwoSites};
use serde_json::json;

use crate::laboratory::until_ready;
use crate::rivals::sing_box;

const PORT: u16 = 51_999;
const MTU_BYTES: u16 = 1420;
/// The transmit queue length of a WireGuard device. It exceeds the number of packets that a sender has in flight; the
/// default of 500 would drop some.
const QUEUE_PACKETS: u16 = 1000;
/// The IP addresses of the WireGuard devices on the two gateways. The /8 prefix puts the networks of both sites into
/// the device's subnet. The rival program sing-box needs this, because it proxies packets for other subnets instead of
/// writing them to the device.
const ADDRESSES: [&str; 2] = ["10.90.0.1/8", "10.90.0.2/8"];
const NETWORK: &str = "10.0.0.0/8";

#[derive(Clone, Copy)]
pub(crate) enum WireGuard {
    /// The system's wireguard-go, which may be too old to support GSO and GRO.
    Stock,
    /// The current version of wireguard-go, which is built into the proxy program sing-box.
    SingBox,
}

impl WireGuard {
    pub(crate) const ALL: [WireGuard; 2] = [WireGuard::Stock, WireGuard::SingBox];

    pub(crate) fn name(self) -> &'static str {
        match self {
            WireGuard::Stock => "wireguard-go",
            WireGuard::SingBox => "wireguard-sing-box",
        }
    }

    pub(crate) fn start(self, sites: &TwoSites) -> Result<Vec<Process>> {
        let near = End::new(sites, &sites.london, LONDON_WAN, ADDRESSES[0])?;
        let far = End::new(sites, &sites.tokyo, TOKYO_WAN, ADDRESSES[1])?;
        let rule = "type nat hook postrouting priority srcnat; iifname \"wg*\" masquerade;";
        sites.tokyo.sh(&format!("nft 'table ip rival {{ chain out {{ {rule} }}; }}'"))?;
        let start = match self {
            WireGuard::Stock => End::start_stock,
            WireGuard::SingBox => End::start_sing_box,
        };
        Ok(vec![start(&far, &near)?, start(&near, &far)?])
    }
}

struct End {
    host: Host,
    wan: IpAddr,
    address: &'static str,
    /// The name of the WireGuard device. It must be unique across all network namespaces, because `wireguard-go` names
    /// its control socket after the device and creates it in a shared directory.
    device: String,
    key_file: PathBuf,
    public_key: String,
}

impl End {
    fn new(sites: &TwoSites, host: &Host, wan: IpAddr, address: &'static str) -> Result<End> {
        let key_file = sites.lab.scratch().join(format!("{host}.key"));
        let key = host.sh(&format!("umask 077; wg genkey > {0}; wg pubkey < {0}", key_file.display()))?;
        let (device, public_key) = (format!("wg-{host}"), key.trim().to_owned());
        Ok(End { host: host.clone(), wan, address, device, key_file, public_key })
    }

    fn start_stock(&self, peer: &End) -> Result<Process> {
        let End { host, device, address, .. } = self;
        let mut command = host.command("wireguard-go");
        command.args(["-f", device]).env("LOG_LEVEL", "error");
        let process = self.spawn(command)?;
        until_ready(|| host.sh(&format!("wg show {device}")))?;
        let (file, key, wan) = (self.key_file.display(), &peer.public_key, peer.wan);
        host.sh(&format!(
            "set -e; wg set {device} private-key {file} listen-port {PORT}
             wg set {device} peer {key} endpoint {wan}:{PORT} allowed-ips {NETWORK}
             ip address add {address} dev {device}; ip link set {device} up mtu {MTU_BYTES} txqueuelen {QUEUE_PACKETS}"
        ))?;
        Ok(process)
    }

    fn start_sing_box(&self, peer: &End) -> Result<Process> {
        let endpoint = json!({
            "type": "wireguard", "system": true, "name": self.device, "mtu": MTU_BYTES, "address": [self.address],
            "private_key": fs::read_to_string(&self.key_file)?.trim(), "listen_port": PORT,
            "peers": [{ "address": peer.wan, "port": PORT, "public_key": peer.public_key, "allowed_ips": [NETWORK] }],
        });
        let file = self.key_file.with_extension("json");
        fs::write(&file, json!({ "log": { "level": "warn" }, "endpoints": [endpoint] }).to_string())?;
        let mut command = self.host.command(sing_box()?);
        // Without a PATH, sing-box cannot register its device with this machine's DNS resolver.
        command.args(["run", "-c"]).arg(file).env_clear();
        let process = self.spawn(command)?;
        until_ready(|| self.host.ip(&format!("link set {} txqueuelen {QUEUE_PACKETS}", self.device)))?;
        Ok(process)
    }

    fn spawn(&self, mut command: Command) -> Result<Process> {
        let log = fs::File::create(self.key_file.with_extension("log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.host.spawn(command)
    }
}
