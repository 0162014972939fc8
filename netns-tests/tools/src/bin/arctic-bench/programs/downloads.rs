//! Measures one download by a real client from a real server. The VPNs end on those two hosts, and keep their default MTU.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use arctic_links::Call;
use netns_tests::call::Phones;
use netns_tests::lab::Process;
use netns_tests::topology::{SERVER, TOKYO_LAN, TwoSites};

use super::Program;
use super::shell::Shell;
use crate::laboratory::until_ready;
use crate::rivals::certificate;

pub(crate) const FILE_BYTES: u64 = 30_000_000;
/// A call begins this long before the download, and is then scored for the second time.
const CALL_LEAD: Duration = Duration::from_secs(2);
const CALL_WINDOW: Duration = Duration::from_secs(15);
const PORT: u16 = 443;
const VPN_PORT: u16 = 1194;
const VPN_SERVER: &str = "10.90.0.1";
const VPN_CLIENT: &str = "10.90.0.2";
const CADDYFILE: &str = "{
    admin off
    auto_https off
    default_sni bench
}
:443 {
    tls bench.pem bench.pem
    root * www
    file_server
}";

/// Returns the time of the download. After `limit`, it is projected from what has arrived.
pub(crate) fn seconds(program: Program, sites: &TwoSites, limit: Duration) -> Result<f64> {
    served(program, sites, |shell, client| {
        let (mut client, begun) = (shell.spawn(&sites.client, client)?, Instant::now());
        let least = if client.wait(limit)?.is_some() { FILE_BYTES } else { 1 };
        let arrived = fs::metadata(shell.directory.join("file")).map_or(0, |file| file.len());
        ensure!(arrived >= least, "only {arrived} bytes arrived: {}", shell.last_message());
        Ok(begun.elapsed().as_secs_f64() * FILE_BYTES as f64 / arrived as f64)
    })
}

/// Returns the score of a voice call at the start of the download, in its worse direction.
pub(crate) fn call_score(program: Program, sites: &TwoSites) -> Result<f64> {
    let callee = if matches!(program, Program::Wireguard | Program::Openvpn) { VPN_SERVER.parse()? } else { SERVER };
    served(program, sites, |shell, client| {
        let phones = Phones::connect(&sites.client, &sites.server, callee)?;
        let _client = shell.spawn(&sites.client, &format!("sleep {}; {client}", CALL_LEAD.as_secs()))?;
        let recordings = phones.talk(Call::VOICE, Instant::now() + CALL_LEAD, CALL_WINDOW)?;
        ensure!(shell.directory.join("file").exists(), "the download did not begin: {}", shell.last_message());
        let [up, down] = recordings.map(|way| Call::VOICE.judge(&way.delays_ms()).score);
        Ok(up.min(down))
    })
}

/// Starts the server and the VPN, and passes the client's command to `measure`.
fn served(program: Program, sites: &TwoSites, measure: impl FnOnce(&Shell, &str) -> Result<f64>) -> Result<f64> {
    let shell = Shell::new(&sites.lab)?;
    certificate(&shell.directory)?;
    fs::write(shell.directory.join("Caddyfile"), CADDYFILE)?;
    shell.run(&sites.server, &format!("mkdir www; truncate -s {FILE_BYTES} www/file"))?;
    sites.server.ip(&format!("route replace default via {TOKYO_LAN} congctl cubic"))?;
    let server = match program {
        Program::Ngtcp2 => format!("gtlsserver -q -d www {SERVER} {PORT} bench.pem certificate"),
        _ => "caddy run".to_owned(),
    };
    let _server = shell.serve(&sites.server, PORT, &server)?;
    let _vpn = match program {
        Program::Wireguard => Some(wireguard(&shell, sites)?),
        Program::Openvpn => Some(openvpn(&shell, sites)?),
        _ => None,
    };
    let client = match program {
        Program::Ngtcp2 | Program::QuicGo => {
            format!("gtlsclient -q --exit-on-all-streams-close --download . {SERVER} {PORT} https://{SERVER}/file")
        }
        Program::Wireguard | Program::Openvpn => format!("curl -fksSO --http1.1 https://{VPN_SERVER}/file"),
        Program::Http2 => format!("curl -fksSO --http2 https://{SERVER}/file"),
        _ => format!("curl -fksSO --http1.1 https://{SERVER}/file"),
    };
    measure(&shell, &format!("exec {client}"))
}

fn wireguard(shell: &Shell, sites: &TwoSites) -> Result<[Process; 2]> {
    shell.run(&sites.server, "umask 077; wg genkey >server.key; wg genkey >client.key")?;
    // Each end gets its own /run, because the control socket there is named after the device.
    let end = |own: &str, peer: &str, endpoint: &str| {
        format!(
            "unshare -m sh -ec 'mount -t tmpfs tmpfs /run; wireguard-go -f vpn &
             until wg show vpn; do sleep 0.1; done
             wg set vpn private-key {own}.key listen-port {VPN_PORT} peer $(wg pubkey <{peer}.key) \
                allowed-ips {VPN_SERVER},{VPN_CLIENT} {endpoint}
             ip link set vpn up; wait'"
        )
    };
    let endpoint = format!("endpoint {SERVER}:{VPN_PORT}");
    connect(shell, sites, &end("server", "client", ""), &end("client", "server", &endpoint))
}

fn openvpn(shell: &Shell, sites: &TwoSites) -> Result<[Process; 2]> {
    let both = format!(
        "openvpn --dev vpn --dev-type tun --disable-dco --port {VPN_PORT} --cert certificate --key bench.pem \
         --peer-fingerprint $(openssl x509 -in certificate -noout -fingerprint -sha256 | cut -d= -f2)"
    );
    connect(shell, sites, &format!("{both} --tls-server --dh none"), &format!("{both} --tls-client --remote {SERVER}"))
}

/// Starts both ends of a VPN whose device is named `vpn`, and waits until it carries packets.
fn connect(shell: &Shell, sites: &TwoSites, server: &str, client: &str) -> Result<[Process; 2]> {
    let ends = [shell.serve(&sites.server, VPN_PORT, server)?, shell.serve(&sites.client, VPN_PORT, client)?];
    for (host, own, peer) in [(&sites.server, VPN_SERVER, VPN_CLIENT), (&sites.client, VPN_CLIENT, VPN_SERVER)] {
        until_ready(|| host.ip("link set vpn up"))?;
        host.ip(&format!("address add {own} dev vpn"))?;
        host.ip(&format!("route add {peer} dev vpn congctl cubic"))?;
    }
    until_ready(|| sites.client.sh(&format!("ping -c 1 -W 2 {VPN_SERVER}")))?;
    Ok(ends)
}
