//! The rivals with which the benchmark compares Arctic: other software that carries TCP between two sites. A rival runs
//! as a proxy on each gateway. The client connects to the nearer proxy, which has one listening port for each port of
//! the server.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use netns_tests::deadline::{DEADLINE, poll};
use netns_tests::lab::{Host, Process};
use netns_tests::office::OfficeSites;
use netns_tests::topology::{LONDON_LAN, SERVER_DIRECT, TOKYO_WAN, TwoSites, at};
use netns_tests::world::{BULK_PORT, ECHO_PORT};

use crate::links::Link;
use crate::tokio_kcp_proxy;

const STARTED_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The size to which the kernel may grow each buffer of a tuned TCP socket.
const TCP_BUFFER_MAX_BYTES: u32 = 64 << 20;
/// The receive windows of the guide at v2.hysteria.network/docs/advanced/Performance. Its other advice, a higher
/// `net.core.rmem_max`, cannot be set for one network namespace, so `scripts/bench` asks the user for it.
const HYSTERIA_WINDOWS: &str = r#""stream_receive_window":26843545,"connection_receive_window":67108864,"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rival {
    /// A rival of Arctic in the benchmark: two TCP proxies that use TLS and BBR between them.
    Haproxy,
    /// The kcptun proxy as a rival in the benchmark. Its window and buffers are set for the emulated path, as kcptun's
    /// guides recommend.
    Kcptun,
    /// The `tokio_kcp` library in its fastest mode, with a window that is tuned by hand for the path.
    TokioKcp,
    Hysteria,
    /// Hysteria 2 configured with the link's rate. It sends at that rate regardless of loss.
    HysteriaBrutal,
    /// Two HAProxy TCP proxies without TLS. The benchmark uses them as a baseline for the lowest latency that a pair of
    /// proxies can add.
    PlainHaproxy,
}

impl Rival {
    pub(crate) const ALL: [Rival; 6] =
        [Rival::PlainHaproxy, Rival::Haproxy, Rival::Kcptun, Rival::TokioKcp, Rival::Hysteria, Rival::HysteriaBrutal];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Rival::Haproxy => "haproxy-tls",
            Rival::Kcptun => "kcptun",
            Rival::TokioKcp => "tokio-kcp",
            Rival::Hysteria => "hysteria2",
            Rival::HysteriaBrutal => "hysteria2-brutal",
            Rival::PlainHaproxy => "haproxy",
        }
    }

    /// Returns true if the rival program discovers the path's capacity without manual tuning.
    pub(crate) fn tunes_itself(self) -> bool {
        matches!(self, Rival::Haproxy | Rival::Hysteria)
    }

    fn first_port(self) -> u16 {
        20_000 + 100 * self as u16
    }

    /// Returns the address of the rival proxy that a client connects to in order to reach `port` of the server.
    pub(crate) fn entry(self, port: u16) -> SocketAddr {
        at(LONDON_LAN, self.first_port() + u16::from(port == ECHO_PORT))
    }

    /// Starts the rival's programs on both gateways, and waits until they accept connections.
    pub(crate) fn start(self, sites: &TwoSites, link: &Link) -> Result<Vec<Process>> {
        let scratch = sites.lab.scratch().join(self.name());
        fs::create_dir_all(&scratch)?;
        if matches!(self, Rival::Haproxy | Rival::PlainHaproxy) {
            [&sites.london, &sites.tokyo].into_iter().try_for_each(tune_tcp)?;
        }
        let mut processes = vec![];
        for (host, command) in self.commands(sites, link, &scratch)? {
            processes.push(spawn(host, &command, &scratch.join(format!("{host}-{}.log", processes.len())))?);
        }
        for port in [BULK_PORT, ECHO_PORT] {
            let (entry, start) = (self.entry(port), Instant::now());
            while sites.client.run(|| std::net::TcpStream::connect(entry)).is_err() {
                ensure!(start.elapsed() < STARTED_WITHIN, "{} does not listen at {entry}", self.name());
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(processes)
    }

    fn commands<'a>(self, sites: &'a TwoSites, link: &Link, scratch: &Path) -> Result<Vec<(&'a Host, Vec<String>)>> {
        let (london, tokyo) = (&sites.london, &sites.tokyo);
        let words = |text: String| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let ports = [BULK_PORT, ECHO_PORT]
            .map(|port| (port, self.entry(port).port(), self.first_port() + 50 + u16::from(port == ECHO_PORT)));
        let file = |name: &str, text: String| -> Result<String> {
            let path = scratch.join(name);
            fs::write(&path, text)?;
            Ok(path.display().to_string())
        };
        match self {
            Rival::Haproxy | Rival::PlainHaproxy => {
                let (dials, listens) = match self {
                    Rival::Haproxy => (" ssl verify none", format!(" ssl crt {}", certificate(scratch)?.display())),
                    _ => ("", String::new()),
                };
                let section = |bind: String, server: String| {
                    format!(
                        "listen {}\n  bind {bind}\n  server far {server}\n",
                        bind.replace([':', ' ', '/', '.'], "_")
                    )
                };
                let head = "global\n  tune.bufsize 65536\ndefaults\n  mode tcp\n  maxconn 20000\n  timeout connect 10s\n  timeout client 1h\n  timeout server 1h\n";
                let near =
                    ports.map(|(_, entry, far)| section(format!(":{entry}"), format!("{TOKYO_WAN}:{far}{dials}")));
                let far =
                    ports.map(|(port, _, far)| section(format!(":{far}{listens}"), format!("{SERVER_DIRECT}:{port}")));
                let near = file("near.cfg", format!("{head}{}", near.concat()))?;
                let far = file("far.cfg", format!("{head}{}", far.concat()))?;
                Ok(vec![
                    (tokyo, words(format!("haproxy -db -f {far}"))),
                    (london, words(format!("haproxy -db -f {near}"))),
                ])
            }
            Rival::Kcptun => {
                let window = kcp_window(link);
                let tuned = format!(
                    "--key bench --crypt aes-128 --mode fast2 --nocomp --quiet --sndwnd {window} --rcvwnd {window} \
                     --smuxver 2 --smuxbuf 67108864 --streambuf 33554432 --sockbuf 16777216"
                );
                let pairs = ports.map(|(port, entry, far)| {
                    [
                        (tokyo, words(format!("kcptun-server -l :{far} -t {SERVER_DIRECT}:{port} {tuned}"))),
                        (london, words(format!("kcptun-client -l :{entry} -r {TOKYO_WAN}:{far} {tuned}"))),
                    ]
                });
                Ok(pairs.into_iter().flatten().collect())
            }
            Rival::TokioKcp => {
                let program = std::env::current_exe()?.display().to_string();
                let window = kcp_window(link).min(u16::MAX.into());
                let proxy =
                    |rest: String| [vec![program.clone(), tokio_kcp_proxy::COMMAND.to_owned()], words(rest)].concat();
                let pairs = ports.map(|(port, entry, far)| {
                    [
                        (tokyo, proxy(format!("--server {window} {far} {SERVER_DIRECT}:{port}"))),
                        (london, proxy(format!("{window} {entry} {TOKYO_WAN}:{far}"))),
                    ]
                });
                Ok(pairs.into_iter().flatten().collect())
            }
            Rival::Hysteria | Rival::HysteriaBrutal => {
                let rate = match (self, link.rate_mbps()) {
                    (Rival::HysteriaBrutal, rate) => {
                        // sing-box accepts only whole Mbit/s.
                        let rate = rate.unwrap_or(10_000.0).round();
                        format!(r#""up_mbps":{rate},"down_mbps":{rate},"#)
                    }
                    _ => String::new(),
                };
                let forwards = ports.map(|(port, entry, _)| (entry, at(SERVER_DIRECT, port)));
                let [far, near] = hysteria(scratch, at(TOKYO_WAN, self.first_port() + 50), &forwards, &rate)?;
                Ok(vec![(tokyo, far), (london, near)])
            }
        }
    }
}

/// Starts a pair of hysteria2 proxies for each of an office's peers, and directs the client's connections to them.
pub(crate) fn start_hysteria(sites: &mut OfficeSites) -> Result<Vec<Process>> {
    let mut processes = vec![];
    for (port, branch) in (Rival::Hysteria.first_port()..).zip(&mut sites.branches) {
        let scratch = sites.lab.scratch().join(branch.gateway.name());
        fs::create_dir_all(&scratch)?;
        let commands = hysteria(&scratch, at(branch.gateway_address, port), &[(port, branch.server_address)], "")?;
        for (host, command) in [&branch.gateway, &sites.london].into_iter().zip(commands) {
            wait_for_links(host)?;
            processes.push(spawn(host, &command, &scratch.join(format!("{host}.log")))?);
        }
        branch.entry = at(LONDON_LAN, port);
    }
    Ok(processes)
}

/// Returns the commands of hysteria2's server and client. `forwards` has the client's ports with their destinations, and
/// `rate` has further JSON members for both.
fn hysteria(
    scratch: &Path,
    server: SocketAddr,
    forwards: &[(u16, SocketAddr)],
    rate: &str,
) -> Result<[Vec<String>; 2]> {
    let (pem, address, listen) = (certificate(scratch)?.display().to_string(), server.ip(), server.port());
    let far = format!(
        r#"{{"log":{{"level":"warn"}},"inbounds":[{{"type":"hysteria2","listen":"0.0.0.0","listen_port":{listen},{rate}{HYSTERIA_WINDOWS}
        "users":[{{"password":"bench"}}],"tls":{{"enabled":true,"certificate_path":"{pem}","key_path":"{pem}"}}}}],
        "outbounds":[{{"type":"direct"}}]}}"#
    );
    let inbounds = Vec::from_iter(forwards.iter().map(|(entry, to)| {
        let (ip, port) = (to.ip(), to.port());
        format!(
            r#"{{"type":"direct","tag":"to-{port}","listen":"0.0.0.0","listen_port":{entry},"network":"tcp","override_address":"{ip}","override_port":{port}}}"#
        )
    }));
    let near = format!(
        r#"{{"log":{{"level":"warn"}},"inbounds":[{}],"outbounds":[{{"type":"hysteria2","server":"{address}","server_port":{listen},{rate}{HYSTERIA_WINDOWS}
        "password":"bench","tls":{{"enabled":true,"insecure":true,"server_name":"bench"}}}}]}}"#,
        inbounds.join(",")
    );
    let command = |name: &str, config: String| -> Result<Vec<String>> {
        let file = scratch.join(name);
        fs::write(&file, config)?;
        Ok(vec![sing_box()?.display().to_string(), "run".to_owned(), "-c".to_owned(), file.display().to_string()])
    };
    Ok([command("far.json", far)?, command("near.json", near)?])
}

fn spawn(host: &Host, words: &[String], log: &Path) -> Result<Process> {
    let [program, arguments @ ..] = words else { bail!("the rival's command is empty") };
    let (mut command, log) = (host.command(program), fs::File::create(log)?);
    command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    host.spawn(command)
}

/// Waits until a host's links are up. The kernel reports that up to a second late, and sing-box closes its connections
/// when it does.
pub(crate) fn wait_for_links(host: &Host) -> Result<()> {
    poll(DEADLINE, || host.sh("! ip -o link show up type veth | grep -v 'state UP'")).map(drop)
}

/// Tunes a host's TCP as an operator would for a long, fast path: with BBR, and with buffers that can fill the path.
pub(crate) fn tune_tcp(host: &Host) -> Result<()> {
    host.sysctl("net/ipv4/tcp_congestion_control", "bbr")?;
    host.sysctl("net/ipv4/tcp_rmem", &format!("4096 131072 {TCP_BUFFER_MAX_BYTES}"))?;
    host.sysctl("net/ipv4/tcp_wmem", &format!("4096 16384 {TCP_BUFFER_MAX_BYTES}"))
}

/// Returns the window for the rival KCP implementations, in packets: twice the link's bandwidth-delay product.
fn kcp_window(link: &Link) -> u64 {
    let rate = link.rate_mbps().unwrap_or(1_000.0) * 125_000.0;
    let rtt = link.rtt().as_secs_f64().max(0.002);
    let least = if link.emulated.down.queue_packets.is_some() { 32 } else { 1024 };
    ((2.0 * rate * rtt / 1350.0) as u64).max(least)
}

/// Creates a temporary certificate, and returns the path of a PEM file that holds it and its key.
pub(crate) fn certificate(scratch: &Path) -> Result<PathBuf> {
    let pem = scratch.join("bench.pem");
    let made = std::process::Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "2",
            "-subj",
            "/CN=bench",
            "-addext",
            "subjectAltName=DNS:bench",
        ])
        .arg("-keyout")
        .arg(&pem)
        .arg("-out")
        .arg(scratch.join("certificate"))
        .output()
        .context("running openssl")?;
    ensure!(made.status.success(), "openssl: {}", String::from_utf8_lossy(&made.stderr));
    let both = [fs::read(&pem)?, fs::read(scratch.join("certificate"))?].concat();
    fs::write(&pem, both)?;
    Ok(pem)
}

pub(crate) fn sing_box() -> Result<PathBuf> {
    let path = std::env::var_os("SING_BOX")
        .context("SING_BOX is not set; run the benchmark with scripts/bench, which sets it")?;
    Ok(PathBuf::from(path))
}
