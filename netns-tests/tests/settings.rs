//! Tests that settings and reloads work as documented, and that only authorized clients can bootstrap a fresh agent.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{SocketAddr as UnixAddr, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, arctic_binary, http_get};
use netns_tests::lab::{Host, Lab, Process};
use netns_tests::vendor::default_license;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

/// The test gateway's address that the agent treats as public, because it is outside the private ranges. It exists only
/// in the test's network namespaces.
const PUBLIC: &str = "198.18.0.1";
/// The test gateway's private address. By default, an agent accepts a bootstrap from clients in this private network.
const PRIVATE: &str = "10.70.0.1";
const INTERNAL: (&str, &str) = ("API_ACCESS", "internal");

/// Two test hosts: a gateway, and a workstation that reaches the gateway at both its public and its private address.
struct Site {
    gateway: Host,
    workstation: Host,
    license: String,
    lab: Lab,
}

impl Site {
    fn new(name: &str) -> Site {
        let mut lab = Lab::new(name).unwrap();
        let (gateway, workstation) = (lab.host("gateway").unwrap(), lab.host("desk").unwrap());
        lab.veth(&gateway, &workstation, &["198.18.0.1/24", "10.70.0.1/24"], &["198.18.0.2/24", "10.70.0.2/24"])
            .unwrap();
        let license = default_license(lab.scratch());
        Site { gateway, workstation, license: license.display().to_string(), lab }
    }

    fn agent(&self, host: &Host, name: &str, environment: &[(&str, &str)]) -> Agent {
        let mut settings = AgentSettings::new(self.lab.scratch(), name);
        settings.environment.extend(environment.iter().map(|(name, value)| (name.to_string(), value.to_string())));
        Agent::start(host, settings).unwrap()
    }

    fn operator(&self, host: &Host, name: &str) -> Cli {
        Cli::new(host, &self.lab.scratch().join(format!("{name}-home"))).unwrap()
    }

    /// An agent on the gateway that is the first member of a cluster, and its operator.
    fn member(&self, environment: &[(&str, &str)]) -> (Agent, Cli) {
        let (agent, operator) =
            (self.agent(&self.gateway, "member", environment), self.operator(&self.gateway, "root"));
        operator.ok(&["up", "--license-file", &self.license]).unwrap();
        (agent, operator)
    }

    /// Returns the location in the test's scratch directory of the file that commands on the test gateway see as
    /// `path`. Those commands run with scratch directories mounted over `/etc` and `/opt`, so they do not change the
    /// real system.
    fn file(&self, path: &str) -> PathBuf {
        let file = self.lab.scratch().join(path.trim_start_matches('/'));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        file
    }

    /// Builds a command that runs the shell line `line` on the test gateway, with scratch directories mounted over
    /// `/etc` and `/opt` (see [`Site::file`]). In the line, `$0` is the path of the `arctic` binary.
    fn shell(&self, line: &str) -> Command {
        let work = tempfile::tempdir_in(self.lab.scratch()).unwrap().keep();
        for directory in ["/etc", "/opt"] {
            fs::create_dir_all(self.file(directory)).unwrap();
        }
        // `agent prepare` changes the mode of /dev/net/tun and writes to /var/log through useradd.
        let mounts = "mount -t overlay overlay -o lowerdir=/etc,upperdir=$1/etc,workdir=$2 /etc && \
            mount --bind $1/opt /opt && mount -t tmpfs none /var/log && mount -t tmpfs none /dev/net && \
            mknod /dev/net/tun c 10 200";
        let mut command = self.gateway.command("unshare");
        command.args(["--mount", "sh", "-c", &format!("{mounts} && {line}")]);
        command.arg(arctic_binary().unwrap()).arg(self.lab.scratch()).arg(work);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", self.lab.scratch());
        command
    }

    /// Runs a shell command line as root on the gateway host with [`Site::shell`], and returns whether it succeeded and
    /// all of its output.
    fn run(&self, line: &str) -> (bool, String) {
        let output = self.shell(line).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Starts an agent with the given environment variables, and waits until it responds at `address`.
    fn start(&self, variables: &str, address: &str) -> Process {
        let mut command = self.shell(&format!("{variables} exec $0 agent run"));
        command.stdout(File::create(self.file("/agent.log")).unwrap());
        let process = self.gateway.spawn(command).unwrap();
        wait("the agent responds", DEADLINE, || http_get(&self.gateway, address.parse()?, "/livez").map(drop));
        process
    }

    /// Runs the Debian package's `preinst` and `postinst` scripts as in a first installation, and returns whether they
    /// succeeded and their output. Fake systemd commands log their arguments to `/opt/calls`, and succeed for
    /// everything except `reload`.
    fn install_package(&self) -> (bool, String) {
        for name in ["systemctl", "deb-systemd-helper", "deb-systemd-invoke"] {
            self.local_program(name, "echo \"$@\" >>/opt/calls; [ $1 != reload ]");
        }
        symlink(arctic_binary().unwrap(), self.file("/bin/arctic")).unwrap();
        let mounts = "mount -t overlay overlay -o lowerdir=$1/bin:/usr/bin /usr/bin && \
            mount --bind $1/local /usr/local/bin && mount -t tmpfs none /run && mkdir -p /run/systemd/system";
        fs::write(self.file("/opt/preinst"), include_str!("../../packaging/deb/preinst")).unwrap();
        fs::write(self.file("/opt/postinst"), include_str!("../../packaging/deb/postinst")).unwrap();
        self.run(&format!(
            "{mounts} && PATH=/usr/local/bin:$PATH && sh /opt/preinst install && sh /opt/postinst configure"
        ))
    }

    /// Creates a fake program `name` from a shell script. The package scripts that [`Site::install_package`] runs see
    /// it in `/usr/local/bin`, ahead of any real program of that name.
    fn local_program(&self, name: &str, script: &str) {
        let file = self.file(&format!("/local/{name}"));
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Makes the test's gateway host look like a host on which Arctic's systemd service is installed.
    fn install(&self, settings: &[u8]) {
        fs::write(self.file("/etc/systemd/system/arctic.service"), "").unwrap();
        fs::write(self.file("/etc/arctic/agent.env"), settings).unwrap();
    }
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Builds a command with the agent's settings and one extra setting, as the systemd unit would run it.
fn with_setting(agent: &Agent, operator: &Cli, arguments: &[&str], (name, value): (&str, &str)) -> Command {
    let mut command = operator.command(arguments).unwrap();
    command.env("DATA_DIR", agent.settings().data_dir()).env("RECOVERY_TOKEN_PATH", agent.settings().recovery_token());
    command.env(name, value);
    command
}

/// Asserts that `agent run --replace` and `agent reload` both fail with `reason`, and that the agent does not start to
/// drain.
#[track_caller]
fn assert_not_replaced(agent: &mut Agent, operator: &Cli, setting: (&str, &str), reason: &str) {
    let pid = agent.process().pid().to_string();
    for arguments in [&["agent", "run", "--replace", &pid][..], &["agent", "reload"]] {
        let errors = agent.settings().directory.join("errors");
        let mut command = with_setting(agent, operator, arguments, setting);
        command.env("MAINPID", &pid).stderr(File::create(&errors).unwrap());
        let status = agent.host().spawn(command).unwrap().wait(DEADLINE).unwrap().expect("the new process exits");
        assert!(!agent.log().unwrap().contains("draining"), "the agent started to drain for {setting:?}");
        let said = fs::read_to_string(errors).unwrap();
        assert!(status.code() == Some(1) && said.contains(reason), "{setting:?}: {status}: {said}");
    }
    assert_eq!(http_get(agent.host(), local(8080), "/livez").unwrap().0, 200);
}

#[test]
fn a_reload_with_settings_that_cannot_work_leaves_the_agent_running() {
    require!(PRODUCT);
    let site = Site::new("reload");
    let (mut agent, operator) = site.member(&[]);
    let _taken =
        site.gateway.run(|| (TcpListener::bind("0.0.0.0:9090").unwrap(), UdpSocket::bind("[::]:9090").unwrap()));
    let empty = site.file("/empty").display().to_string();
    for (setting, reason) in [
        (("API_PORT", "9090"), "cannot bind tcp port 9090"),
        (("IPTUN_PORT", "9090"), "cannot bind udp port 9090"),
        (("API_BIND", "10.70.0.9"), "API_BIND=10.70.0.9 is not an address of this host"),
        (("DATA_DIR", "/dev/null/data"), "cannot use data directory"),
        (("DATA_DIR", empty.as_str()), "contains no cluster data"),
        (("LOG_LEVEL", "warning"), "LOG_LEVEL=warning"),
    ] {
        assert_not_replaced(&mut agent, &operator, setting, reason);
    }

    // The API port is in use, but by the agent that is being replaced, so this reload succeeds.
    let pid = agent.process().pid().to_string();
    let mut next = with_setting(&agent, &operator, &["agent", "run", "--replace", &pid], ("API_BIND", "127.0.0.1"));
    next.stdout(Stdio::null());
    let _next = site.gateway.spawn(next).unwrap();
    assert!(agent.process().wait(DEADLINE).unwrap().expect("the old agent ends").success());
    operator.ok(&["peers", "list"]).unwrap();
}

#[test]
fn a_build_that_rejects_the_stored_license_does_not_replace_the_agent() {
    require!(PRODUCT);
    let site = Site::new("refused");
    let (mut agent, operator) = site.member(&[]);
    // Change the key id, so that the license looks as it would to a build without its vendor's key.
    let key_id = serde_json::from_slice::<Value>(&fs::read(&site.license).unwrap()).unwrap()["key_id"].clone();
    let database = rusqlite::Connection::open(agent.settings().data_dir().join("arctic.db")).unwrap();
    let change = "UPDATE meta SET value = replace(value, ?1, '0123456789abcdef') WHERE key = 'license'";
    assert_eq!(database.execute(change, [key_id.as_str().unwrap()]).unwrap(), 1);
    drop(database);
    let unchanged = ("LOG_LEVEL", "info");
    assert_not_replaced(&mut agent, &operator, unchanged, "the stored license");
    let check = with_setting(&agent, &operator, &["agent", "check"], unchanged).output().unwrap();
    assert!(!check.status.success() && String::from_utf8_lossy(&check.stdout).contains("the stored license"));
}

#[test]
fn an_agent_restarts_if_its_successor_dies_during_a_reload() {
    require!(PRODUCT);
    let site = Site::new("again");
    let (mut agent, operator) = site.member(&[]);
    let pid = agent.process().pid();
    let name = UnixAddr::from_abstract_name(format!("arctic/agent/{pid}")).unwrap();
    let mut successor = site.gateway.run(|| UnixStream::connect_addr(&name)).unwrap();
    successor.write_all(b"\"retire\"\n").unwrap();
    BufReader::new(successor).read_line(&mut String::new()).unwrap();

    wait("the agent serves again", DEADLINE, || operator.ok(&["peers", "list"]).map(drop));
    assert!(agent.process().ended().unwrap().is_none());
    assert_eq!(fs::read_to_string(format!("/proc/{pid}/comm")).unwrap(), "arctic\n");
    assert!(agent.stop().unwrap().success());
}

#[test]
fn agent_check_distinguishes_the_agents_ports_from_those_of_other_programs() {
    require!(PRODUCT);
    let site = Site::new("check");
    let (agent, operator) = site.member(&[]);
    let _taken = site.gateway.run(|| TcpListener::bind("0.0.0.0:9090")).unwrap();
    let api_line = |setting| {
        let output = with_setting(&agent, &operator, &["agent", "check", "-j"], setting).output().unwrap();
        let lines: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        lines.into_iter().find(|line| line["check"] == "API_PORT").unwrap()
    };
    assert_eq!(api_line(("API_PORT", "8080"))["text"], "port 8080/tcp is in use by the running agent");
    let taken = api_line(("API_PORT", "9090"));
    assert!(taken["ok"] == false && taken["fix"].as_str().unwrap().contains("API_PORT=9091"), "{taken}");
    let foreign = api_line(("API_BIND", "10.70.0.9"));
    assert!(foreign["ok"] == false && foreign["fix"].as_str().unwrap().contains("API_BIND"), "{foreign}");
}

#[test]
fn an_ineffective_settings_line_is_reported_and_does_not_stop_the_agent() {
    require!(PRODUCT);
    let site = Site::new("lines");
    site.install(b"# Z\xfcrich\nAPI_PROT=9\nexport API_ACCESS=internal\nLOG_LEVEL=in\\\nfo\n");
    let named = |said: &str| {
        let lines = ["line 2: the agent has no setting API_PROT; did you mean API_PORT?", "line 3: systemd ignores"];
        assert!(lines.iter().all(|line| said.contains(line)), "{said}");
        assert!(!said.contains("line 1") && !said.contains("line 4"), "{said}");
    };
    for (command, succeeds) in [("agent check", false), ("doctor", false), ("agent prepare", true)] {
        let (succeeded, said) = site.run(&format!("$0 {command}"));
        assert_eq!(succeeded, succeeds, "{command}: {said}");
        named(&said);
    }
    // The unit runs the agent as this user, with the environment that systemd reads from the file.
    let user = "setpriv --reuid arctic --regid arctic --clear-groups";
    assert!(site.run(&format!("{user} test -r /etc/arctic/agent.env -a ! -w /etc/arctic/agent.env")).0);
    let _agent = site.start("API_PROT=9 LOG_LEVEL=info", "127.0.0.1:8080");
    named(&site.run("$0 doctor").1);
    assert!(site.run(&format!("$0 up --license-file {}", site.license)).0);
    let (succeeded, said) = site.run("$0 doctor");
    assert!(!succeeded);
    named(&said);
    named(&fs::read_to_string(site.file("/agent.log")).unwrap());

    site.install(b"API_PORT=9090\n");
    wait("doctor sees the edit", DEADLINE, || {
        let (_, said) = site.run("$0 doctor");
        ensure!(said.contains("line 1: API_PORT is not in effect") && !said.contains("API_PROT"), "{said}");
        Ok(())
    });
}

#[test]
fn shell_variables_do_not_override_the_settings_of_an_installed_service() {
    require!(PRODUCT);
    let site = Site::new("shell");
    site.install(b"DATA_DIR=/opt/arctic\n");
    let prepare = "mkdir /opt/other && DATA_DIR=/opt/other LOG_LEVEL=warning $0 agent prepare";
    let owners = site.run(&format!("{prepare} && stat -c %U /opt/other /opt/arctic"));
    assert_eq!(owners, (true, "root\narctic\n".to_owned()));
}

#[test]
fn a_bad_setting_does_not_hide_the_key_from_a_purge() {
    require!(PRODUCT);
    let site = Site::new("purge");
    site.install(b"LOG_LEVEL=warning\nDATA_DIR=/opt/arctic\nAPI_PORT=none\n");
    fs::write(site.file("/opt/arctic/peer.key"), "").unwrap();
    let listed = site.run("$0 agent clear 2>/dev/null");
    assert_eq!(listed, (true, "/opt/arctic/peer.key\n/opt/arctic\n".to_owned()));
}

#[test]
fn the_package_installs_over_the_first_release() {
    require!(PRODUCT);
    let site = Site::new("over");
    site.install(b"API_PORT=9090\n");
    site.local_program("arctic", "echo 'Error: unrecognized subcommand' >&2; exit 2");
    let (succeeded, said) = site.install_package();
    assert!(succeeded && said.contains("/usr/local/bin/arctic hides"), "{said}");
    let unit = site.file("/etc/systemd/system/arctic.service");
    assert!(!unit.is_file() && unit.with_extension("service.before").is_file());
    assert_eq!(fs::read(site.file("/etc/arctic/agent.env")).unwrap(), b"API_PORT=9090\n");
    assert!(fs::read_to_string(site.file("/opt/calls")).unwrap().starts_with("disable --now arctic.service\n"));
}

#[test]
fn the_package_does_not_restart_an_agent_whose_reload_failed() {
    require!(PRODUCT);
    let site = Site::new("package");
    let (succeeded, said) = site.install_package();
    let calls = fs::read_to_string(site.file("/opt/calls")).unwrap();
    assert!(calls.ends_with("\nreload arctic.service\n"), "{calls}");
    assert!(succeeded && said.contains("the old one keeps running"), "{said}");
}

#[test]
fn up_and_login_find_the_agent_of_their_host_whatever_its_settings_are() {
    require!(PRODUCT);
    let site = Site::new("host");
    let variables = format!("API_BIND={PUBLIC} API_PORT=9090 RECOVERY_TOKEN_PATH=/opt/token");
    let _agent = site.start(&variables, &format!("{PUBLIC}:9090"));
    assert!(site.run("$0 health").0);
    let (succeeded, said) = site.run(&format!("$0 up --name london --license-file {}", site.license));
    assert!(succeeded && said.contains("london is the first member"), "{said}");
    let (succeeded, said) = site.run(&format!("HOME=/opt/home $0 login --url http://{PUBLIC}:9090"));
    assert!(succeeded, "{said}");
}

#[test]
fn up_creates_a_cluster_of_agents_with_internal_api_access() {
    require!(PRODUCT);
    let site = Site::new("internal");
    let (_first, operator) = site.member(&[INTERNAL]);
    let invitation = operator.json::<Value>(&["up"]).unwrap()["invitation"].as_str().unwrap().to_owned();
    let _second = site.agent(&site.workstation, "second", &[INTERNAL]);
    let joined = site.operator(&site.workstation, "second").ok(&["up", "--name", "tokyo", "--join", &invitation]);
    assert!(joined.unwrap().starts_with("tokyo is a member of cluster"));
}

#[test]
fn a_bootstrap_from_a_public_address_needs_the_recovery_token_or_a_setting() {
    require!(PRODUCT);
    let site = Site::new("claim");
    let operator = site.operator(&site.workstation, "desk");
    let bootstrap = |address: &str, more: &[&str]| {
        let url = format!("http://{address}:8080");
        operator.run(&[&["bootstrap", "--url", &url, "--license-file", &site.license], more].concat()).unwrap()
    };
    let agent = site.agent(&site.gateway, "default", &[]);
    let refused = bootstrap(PUBLIC, &[]);
    let words = ["not a loopback or private address", "--recovery-token-file", "BOOTSTRAP_FROM=198.18.0.2"];
    assert!(refused.exit == 5 && words.iter().all(|word| refused.stderr.contains(word)), "{refused:?}");
    bootstrap(PRIVATE, &["--dry-run"]).ok().unwrap();
    bootstrap(PUBLIC, &["--recovery-token-file", agent.settings().recovery_token().to_str().unwrap()]).ok().unwrap();
    agent.stop().unwrap();

    let _agent = site.agent(&site.gateway, "listed", &[("BOOTSTRAP_FROM", "198.18.0.0/24")]);
    assert_eq!(bootstrap(PRIVATE, &[]).exit, 5);
    bootstrap(PUBLIC, &[]).ok().unwrap();
}

#[test]
fn only_root_claims_an_agent_from_its_host_and_up_refuses_a_cluster_from_elsewhere() {
    require!(PRODUCT);
    let site = Site::new("founder");
    let _agent = site.agent(&site.gateway, "default", &[]);
    let post_as = |user: &str| {
        let mut curl = site.gateway.command("setpriv");
        curl.args(["--reuid", user, "curl", "-s", "-H", "Content-Type: application/json", "-d"]);
        curl.arg(std::fs::read_to_string(&site.license).unwrap())
            .arg("http://localhost:8080/v1/bootstrap?dry_run=true");
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let (to_user, to_root) = (post_as("65533"), post_as("0"));
    assert!(to_user.contains("the caller is not root") && to_root.contains("license_id"), "{to_user} {to_root}");

    let url = format!("http://{PRIVATE}:8080");
    let neighbour = site.operator(&site.workstation, "desk");
    neighbour.run(&["bootstrap", "--url", &url, "--license-file", &site.license]).unwrap().ok().unwrap();

    let root = site.operator(&site.gateway, "root");
    let refused = root.run(&["up", "--no-invite"]).unwrap();
    assert!(refused.exit != 0 && refused.stderr.contains("bootstrapped from 10.70.0.2"), "{refused:?}");
    root.run(&["login"]).unwrap().ok().unwrap();
    root.run(&["up", "--no-invite"]).unwrap().ok().unwrap();
}

#[test]
fn a_cluster_that_up_founds_does_not_admit_a_host_by_its_license_alone() {
    require!(PRODUCT);
    let site = Site::new("mode");
    let (_agent, operator) = site.member(&[]);
    assert!(operator.ok(&["cluster", "admission", "-j"]).unwrap().contains(r#""approval""#));
}

#[test]
fn an_internal_agent_shows_its_metrics_to_the_listed_addresses_only() {
    require!(PRODUCT);
    let site = Site::new("metrics");
    let _agent =
        site.agent(&site.gateway, "internal", &[INTERNAL, ("METRICS_FROM", "10.70.0.2"), ("PLAIN_HTTP_FROM", "any")]);
    let scrape = |at: &str| http_get(&site.workstation, format!("{at}:8080").parse().unwrap(), "/metrics").unwrap();
    let (status, page) = scrape(PRIVATE);
    assert!(status == 200 && page.contains("arctic_build_info"), "{page}");
    let (status, refusal) = scrape(PUBLIC);
    assert!(status == 401 && refusal.contains("METRICS_FROM"), "{refusal}");
}
