//! Tests the agent without systemd, and in an unprivileged container. `scripts/vm-check` tests whole routers.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;

use anyhow::Result;
use netns_tests::agent::arctic_binary;
use netns_tests::lab::{Host, Lab, Process};
use netns_tests::probe::require;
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
    if !require(&PRODUCT) {
        return;
    }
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
    if !require(&PRODUCT) {
        return;
    }
    let mut service = Supervised::start();
    service.host.sh(&format!("kill -KILL $(ps -o pid= --ppid {})", service.process.pid())).unwrap();
    assert_eq!(service.process.wait(DEADLINE).unwrap().unwrap().code(), Some(1));

    let mut service = Supervised::start();
    service.process.signal(Signal::KILL).unwrap();
    eventually("the agent stops", DEADLINE, || service.serves_on(8080).is_err());
}

// accepts: 059-5
#[test]
fn an_unprivileged_container_leaves_tcp_buffers_to_autotuning_if_that_allows_more() {
    if !require(&PRODUCT) {
        return;
    }
    let mut lab = Lab::new("container").unwrap();
    let (host, license) = (lab.host("host").unwrap(), lab.scratch().join("license.json"));
    netns_tests::vendor::Vendor::find().unwrap().issue(&Default::default(), &license).unwrap();
    let script = r#"ip link set lo up && sysctl -qw net.ipv4.tcp_wmem='4096 12345 1000000000' && exec "$0" agent run"#;
    let mut command = host.command("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", script]).arg(arctic_binary().unwrap()).stdout(Stdio::null());
    command.env("DATA_DIR", lab.scratch().join("data")).env("RECOVERY_TOKEN_PATH", lab.scratch().join("token"));
    let agent = host.spawn(command).unwrap();
    let inside = |line: &str| host.sh(&format!("nsenter --net --target {} {line}", agent.pid()));
    wait("the agent serves", DEADLINE, || inside("curl --noproxy '*' -fs http://127.0.0.1:8080/livez").map(drop));
    let (home, arctic) = (lab.scratch(), arctic_binary().unwrap());
    inside(&format!(
        "env -i HOME={home:?} {arctic:?} bootstrap --url http://127.0.0.1:8080 --license-file {license:?}"
    ))
    .unwrap();

    let cap: usize = fs::read_to_string("/proc/sys/net/core/wmem_max").unwrap().trim().parse().unwrap();
    let expected = if cap < 32 << 20 { 12345 } else { 64 << 20 };
    let listener = || inside("ss -Htlm sport = :61000").unwrap();
    eventually("the engine listens", DEADLINE, || !listener().trim().is_empty());
    assert!(listener().contains(&format!(",tb{expected},")), "{}", listener());
}
