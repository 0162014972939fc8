//! Tests the agent without systemd, and in an unprivileged container. `scripts/vm-check` tests whole routers.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use anyhow::Result;
use netns_tests::agent::arctic_binary;
use netns_tests::lab::{Host, Lab, Process};
use netns_tests::world::{DEADLINE, PRODUCT, eventually, wait};
use rustix::process::Signal;

/// A supervisor with its own `/etc`, `/dev` and `/run`.
struct Supervised {
    process: Process,
    host: Host,
    _lab: Lab,
}

impl Supervised {
    fn start() -> Self {
        let mut lab = Lab::new("supervised").unwrap();
        let host = lab.host("router").unwrap();
        let script = r#"for own in /etc /dev /run; do mount -t tmpfs none $own; done
            mknod /dev/null c 1 3 && mkdir /etc/arctic && printf 'DATA_DIR="/run/the data"\r\n' >/etc/arctic/agent.env
            API_PORT=1 exec "$0" agent supervise --syslog"#;
        let mut command = host.command("unshare");
        command.args(["--mount", "sh", "-ec", script]).arg(arctic_binary().unwrap());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let supervised = Self { process: host.spawn(command).unwrap(), host, _lab: lab };
        wait("the agent serves", DEADLINE, || supervised.serves_on(8080));
        supervised
    }

    fn serves_on(&self, port: u16) -> Result<()> {
        netns_tests::agent::http_get(&self.host, ([127, 0, 0, 1], port).into(), "/livez").map(drop)
    }

    fn path(&self, inside: &str) -> String {
        format!("/proc/{}/root{inside}", self.process.pid())
    }

    fn arctic(&self, arguments: &str) -> Result<String> {
        self.host.sh(&format!("nsenter --mount --target {} {:?} {arguments}", self.process.pid(), arctic_binary()?))
    }

    fn reload_with(&self, setting: &str) -> Result<String> {
        fs::write(self.path("/etc/arctic/agent.env"), format!("DATA_DIR='/run/the data'\n{setting}"))?;
        self.arctic("agent reload")
    }
}

// accepts: 059-2
#[test]
fn a_supervised_agent_takes_new_settings_survives_bad_ones_and_logs_to_a_late_syslog() {
    require!(PRODUCT);
    let mut service = Supervised::start();
    assert!(fs::exists(service.path("/run/the data/arctic.db")).unwrap());
    let syslog = UnixDatagram::bind(service.path("/dev/log")).unwrap();
    syslog.set_read_timeout(Some(DEADLINE)).unwrap();
    let logged = std::thread::spawn(move || {
        let mut line = [0; 4096];
        let mut next = || syslog.recv(&mut line).map(|n| String::from_utf8_lossy(&line[..n]).into_owned()).unwrap();
        ["not a port", "draining"].map(|text| std::iter::repeat_with(&mut next).find(|l| l.contains(text)).unwrap())
    });

    let second = service.arctic("agent supervise").unwrap_err();
    assert!(format!("{second:#}").contains("already running"), "{second:#}");
    let refused = service.reload_with("API_PORT=none").unwrap_err();
    assert!(format!("{refused:#}").contains("API_PORT=none: not a port"), "{refused:#}");
    service.serves_on(8080).unwrap();
    service.reload_with("API_PORT=9090").unwrap();
    service.serves_on(9090).unwrap();
    let [error, info] = logged.join().unwrap();
    assert!(error.starts_with("<27>arctic[") && info.starts_with("<30>arctic["), "{error}\n{info}");

    assert!(service.process.stop(DEADLINE).unwrap().success());
    service.serves_on(9090).unwrap_err();
}

#[test]
fn neither_the_agent_nor_its_supervisor_outlives_the_other() {
    require!(PRODUCT);
    let mut service = Supervised::start();
    service.host.sh(&format!("kill -KILL $(ps -o pid= --ppid {})", service.process.pid())).unwrap();
    assert_eq!(service.process.wait(DEADLINE).unwrap().unwrap().code(), Some(1));

    let mut service = Supervised::start();
    service.process.signal(Signal::KILL).unwrap();
    eventually("the agent stops", DEADLINE, || service.serves_on(8080).is_err());
}

/// A bootstrapped agent in a user namespace, as in LXC, at 10.0.0.2. Its host has 10.0.0.1.
struct Container {
    agent: Process,
    host: Host,
    lab: Lab,
}

impl Container {
    fn start(name: &str, tcp_wmem: &str) -> Self {
        let mut lab = Lab::new(name).unwrap();
        let (host, license) = (lab.host("host").unwrap(), lab.scratch().join("license.json"));
        netns_tests::vendor::Vendor::find().unwrap().issue(&Default::default(), &license).unwrap();
        let script = r#"ip link set lo up && sysctl -qw "net.ipv4.tcp_wmem=$1" && exec "$0" agent run"#;
        let mut command = host.command("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c", script]).arg(arctic_binary().unwrap()).arg(tcp_wmem);
        let this = Self { agent: host.spawn(agent_at("10.0.0.2", &lab, command)).unwrap(), host, lab };
        wait("the agent serves", DEADLINE, || this.sh(LIVEZ).map(drop));
        let wire = format!("ip link add eth0 type veth peer name eth0 netns {}", this.agent.pid());
        this.host.sh(&format!("{wire} && ip address add 10.0.0.1/24 dev eth0 && ip link set eth0 up")).unwrap();
        this.sh("sh -c 'ip address add 10.0.0.2/24 dev eth0 && ip link set eth0 up'").unwrap();
        this.sh(&this.bootstrap("10.0.0.2")).unwrap();
        this
    }

    fn sh(&self, line: &str) -> Result<String> {
        self.host.sh(&format!("nsenter --net --target {} {line}", self.agent.pid()))
    }

    /// Returns the command line of the CLI that belongs to the agent at `address`.
    fn cli(&self, address: &str, arguments: &str) -> String {
        format!("env -i HOME={:?} {:?} {arguments}", self.lab.scratch().join(address), arctic_binary().unwrap())
    }

    fn bootstrap(&self, address: &str) -> String {
        let license = self.lab.scratch().join("license.json");
        self.cli(address, &format!("bootstrap --url http://127.0.0.1:8080 --license-file {license:?}"))
    }

    /// Starts a peer on the host, and creates the service `s` to it.
    fn add_service(&self) -> Process {
        let mut command = self.host.command(arctic_binary().unwrap());
        command.args(["agent", "run"]);
        let peer = self.host.spawn(agent_at("10.0.0.1", &self.lab, command)).unwrap();
        wait("the peer serves", DEADLINE, || self.host.sh(LIVEZ).map(drop));
        self.host.sh(&self.bootstrap("10.0.0.1")).unwrap();
        for step in [
            "peers add 10.0.0.1:8080 --name far",
            "services create --name s --target-peer far",
            "routes add --service s --dest-cidr 10.9.0.0/24 --wait",
        ] {
            self.sh(&self.cli("10.0.0.2", step)).unwrap();
        }
        peer
    }

    fn tcp_wmem(&self) -> String {
        self.sh("sysctl -n net.ipv4.tcp_wmem").unwrap().trim().replace('\t', " ")
    }

    /// Asserts that the `tcp` transport has the kernel's initial send buffer, unless it can set a full one.
    fn assert_autotuned(&self) {
        let expected = if are_buffers_capped() { 12345 } else { 64 << 20 };
        let listener = self.sh("ss -Htlm sport = :61000").unwrap();
        assert!(listener.contains(&format!(",tb{expected},")), "{listener}");
    }
}

const LIVEZ: &str = "curl --noproxy '*' -fs http://127.0.0.1:8080/livez";

fn agent_at(address: &str, lab: &Lab, mut command: Command) -> Command {
    let home = lab.scratch().join(address);
    fs::create_dir(&home).unwrap();
    command.env("DATA_DIR", home.join("data")).env("RECOVERY_TOKEN_PATH", home.join("token"));
    command.env("ADVERTISE_ENDPOINTS", format!("{address}:8080")).stdout(Stdio::null());
    command
}

/// This limit belongs to the whole machine, so a test cannot choose it.
fn are_buffers_capped() -> bool {
    fs::read_to_string("/proc/sys/net/core/wmem_max").unwrap().trim().parse::<usize>().unwrap() < 32 << 20
}

// accepts: 059-5
#[test]
fn an_unprivileged_container_leaves_tcp_buffers_to_autotuning_and_keeps_the_operators_limit() {
    require!(PRODUCT);
    let container = Container::start("container", "4096 12345 1000000000");
    let _peer = container.add_service();
    container.assert_autotuned();
    assert_eq!(container.tcp_wmem(), "4096 12345 1000000000");
}

// accepts: 059-5
#[test]
fn an_unprivileged_container_raises_the_default_limit_of_send_buffers_while_a_service_exists() {
    const DEFAULT: &str = "4096 12345 4194304";
    require!(PRODUCT);
    let container = Container::start("wmem", DEFAULT);
    container.host.sysctl("net/ipv4/tcp_wmem", DEFAULT).unwrap();
    assert_eq!(container.tcp_wmem(), DEFAULT);
    let _peer = container.add_service();
    assert_eq!(container.tcp_wmem(), if are_buffers_capped() { "4096 12345 67108864" } else { DEFAULT });
    container.assert_autotuned();
    assert!(container.host.sh("sysctl -n net.ipv4.tcp_wmem").unwrap().contains("4194304"), "a host needs no change");
    container.sh(&container.cli("10.0.0.2", "services delete s --yes")).unwrap();
    eventually("the limit is restored", DEADLINE, || container.tcp_wmem() == DEFAULT);
}

mod slow {
    use super::*;

    // accepts: 059-2
    #[test]
    fn the_supervisor_kills_an_agent_that_hangs_and_keeps_one_that_works() {
        require!(PRODUCT);
        // The working agent starts first, so its first timeout has passed when the other's has.
        let working = Supervised::start();
        let mut hanging = Supervised::start();
        // The supervisor responds to a reload only after the agent has started, so what follows tests the watchdog.
        hanging.reload_with("API_PORT=none").unwrap_err();
        let agent = hanging.host.sh(&format!("ps -o pid= --ppid {}", hanging.process.pid())).unwrap();
        hanging.host.sh(&format!("kill -STOP {agent}")).unwrap();
        assert_eq!(hanging.process.wait(3 * DEADLINE).unwrap().unwrap().code(), Some(1));
        assert!(!fs::exists(format!("/proc/{}", agent.trim())).unwrap());
        working.serves_on(8080).unwrap();
    }
}
