//! Tests three real agents while the license of one of them nears its expiry, expires and is renewed. The tests use the
//! real CLI and backdated licenses, and traffic flows throughout.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};
use arctic_store::{Store, StoreError};
use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput, http_get};
use netns_tests::clock::Stoppable;
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::lab::Lab;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{
    API_PORT, CLIENT, LONDON_WAN, Profile, SERVER, SERVER_NET, TOKYO_LAN, TOKYO_WAN, TwoSites, at,
};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, MIRROR_PORT, PRODUCT, eventually, wait_until_seen_from};
use serde_json::Value;

const ECHO_PORT: u16 = 7001;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How close a test license is to its next state, such as read-only or suspended, when the test stops the agent's fake
/// clock. The test checks the current state, and then resumes the clock so that the state changes.
const TIME_TO_NEXT_STATE: Duration = Duration::from_secs(2);
const RENEWAL: &str = "arctic license update --license-file license.json";

/// The three agents of the license tests. London carries a client's traffic via tokyo. Oslo runs on the server host and
/// starts as a separate cluster.
struct World {
    london: Agent,
    /// The fake wall clock of the agent on the test host london, which the test can stop.
    clock: Stoppable,
    _tokyo: Agent,
    _oslo: Agent,
    operator: Cli,
    in_oslo: Cli,
    customer: String,
    _servers: [TcpService; 2],
    sites: TwoSites,
}

fn now() -> UnixTime {
    SystemClock::new().unix()
}

fn url(address: std::net::IpAddr) -> String {
    format!("http://{address}:{API_PORT}")
}

fn start_london(sites: &TwoSites, clock: &Stoppable) -> Agent {
    let mut settings = AgentSettings::new(sites.lab.scratch(), "london");
    settings.environment.insert("LD_PRELOAD".to_owned(), clock.library.display().to_string());
    Agent::start(&sites.london, settings).unwrap()
}

impl World {
    /// Starts all three agents with a license that expires after `left`.
    fn licensed_for(name: &str, left: Duration) -> World {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        let grant = Grant { expires_at: Some(now().plus(left)), ..Grant::default() };
        let Cluster { london, tokyo, operator } = Cluster::form(&sites, &grant).unwrap();
        let scratch = sites.lab.scratch();
        let clock = Stoppable::build(scratch).unwrap();
        assert!(london.stop().unwrap().success());
        let london = start_london(&sites, &clock);
        let license = scratch.join("license.json");
        let document: Value = serde_json::from_str(&std::fs::read_to_string(&license).unwrap()).unwrap();
        let oslo = Agent::start(&sites.server, AgentSettings::new(scratch, "oslo")).unwrap();
        let in_oslo = Cli::new(&sites.server, &scratch.join("operator")).unwrap();
        let bootstrap = ["bootstrap", "--url", &url(SERVER), "--license-file", license.to_str().unwrap()];
        in_oslo.ok(&bootstrap).unwrap();
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        World {
            _servers: [
                TcpService::mirror(&sites.server, any(MIRROR_PORT)).unwrap(),
                TcpService::echo(&sites.server, any(ECHO_PORT)).unwrap(),
            ],
            customer: document["customer_id"].as_str().unwrap().to_owned(),
            london,
            clock,
            _tokyo: tokyo,
            _oslo: oslo,
            operator,
            in_oslo,
            sites,
        }
    }

    /// Issues a backdated license for the same customer.
    fn issue(&self, name: &str, expires_at: UnixTime) -> PathBuf {
        self.issue_for(name, expires_at, Grant::default().max_nodes)
    }

    fn issue_for(&self, name: &str, expires_at: UnixTime, max_nodes: u32) -> PathBuf {
        let path = self.sites.lab.scratch().join(name);
        let grant = Grant {
            customer_id: Some(self.customer.clone()),
            issued_at: Some(now().minus(400 * DAY)),
            expires_at: Some(expires_at),
            max_nodes,
            ..Grant::default()
        };
        Vendor::find().unwrap().issue(&grant, &path).unwrap();
        path
    }

    fn state(&self) -> String {
        let status: Value = self.operator.json(&["license", "status"]).unwrap();
        status["state"].as_str().unwrap().to_owned()
    }

    /// Returns the names of the services that london lists.
    fn service_names(&self) -> Vec<String> {
        let services: Vec<Value> = self.operator.json(&["services", "list"]).unwrap();
        services.iter().map(|s| s["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns london's status as tokyo sees it.
    fn status_in_tokyo(&self) -> String {
        let peer: Value = self.operator.json(&["peers", "get", "london", "--url", &url(TOKYO_WAN)]).unwrap();
        peer["status"].as_str().unwrap().to_owned()
    }

    fn flow(&self) -> TcpStream {
        let server = at(SERVER, ECHO_PORT);
        let mut flow = self.sites.client.run(|| TcpStream::connect_timeout(&server, DEADLINE)).unwrap();
        flow.set_read_timeout(Some(DEADLINE)).unwrap();
        echo(&mut flow).unwrap();
        flow
    }

    fn seen_from(&self) -> std::net::IpAddr {
        seen_from(&self.sites.client, at(SERVER, MIRROR_PORT)).unwrap()
    }

    fn ready(&self) -> (u16, Value) {
        let (status, body) = http_get(&self.sites.london, at(LONDON_WAN, API_PORT), "/readyz").unwrap();
        (status, serde_json::from_str(&body).unwrap())
    }

    /// Restarts the agent london with a license that is 2 s from suspension, and with its fake clock stopped so that
    /// the license stays read-only. The license is written directly into the database, because `license update` would
    /// reject one that expired so long ago.
    fn age_license(mut self) -> World {
        assert!(self.london.process().stop(DEADLINE).unwrap().success());
        self.clock.stop().unwrap();
        let license = self.issue("aged.json", now().minus(44 * DAY).plus(TIME_TO_NEXT_STATE));
        let settings = AgentSettings::new(self.sites.lab.scratch(), "london");
        let document: Value = serde_json::from_str(&std::fs::read_to_string(&license).unwrap()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let store = Store::open(&settings.data_dir().join("arctic.db")).unwrap();
            let written = store.write(move |tx| -> Result<(), StoreError> { tx.set_license(&document) });
            written.await.unwrap();
        });
        World { london: start_london(&self.sites, &self.clock), ..self }
    }
}

fn echo(flow: &mut TcpStream) -> std::io::Result<()> {
    flow.write_all(b"x")?;
    flow.read_exact(&mut [0])
}

#[track_caller]
fn assert_refused(output: &CliOutput, texts: &[&str]) {
    assert!((1..=8).contains(&output.exit), "{output:?}");
    let missing: Vec<_> = ["Error: "].iter().chain(texts).filter(|text| !output.stderr.contains(**text)).collect();
    assert!(missing.is_empty(), "{missing:?} is not in {output:?}");
}

/// Asserts the exit code and error message of a CLI command that is forbidden because of the license's current state.
#[track_caller]
fn assert_forbidden(output: &CliOutput, state: &str) {
    assert_eq!(output.exit, 8, "{output:?}");
    assert_refused(output, &[&format!("license {state} since 20"), RENEWAL]);
}

#[track_caller]
fn assert_forbids_more_nodes(output: &CliOutput) {
    assert_eq!(output.exit, 8, "{output:?}");
    assert_refused(output, &["Error: handshake failed: node limit exceeded"]);
}

// accepts: 000-34, 000-36, 001-43, 001-49, 003-06, 003-11, 003-13, 003-14, 003-15, 003-16, 003-21, 003-22, 003-23
#[test]
fn a_license_goes_from_warning_to_suspension_and_a_renewal_restores_service() {
    require!(PRODUCT);
    let mut world = World::licensed_for("license", 10 * DAY);
    shows_a_warning_and_works(&world);
    goes_read_only(&world);
    world = world.age_license();
    is_suspended(&world);
    is_renewed(&mut world);
}

fn shows_a_warning_and_works(world: &World) {
    let operator = &world.operator;
    let traced = operator.run(&["peers", "list", "--trace"]).unwrap();
    assert_eq!(traced.exit, 0, "{traced:?}");
    assert!(traced.stderr.contains("x-arctic-license-state: warning"), "{traced:?}");
    assert!(traced.stderr.contains("Warning: the license state is warning"), "{traced:?}");
    let status = operator.run(&["license", "status"]).unwrap();
    assert!(status.stdout.lines().any(|l| l.starts_with("State ") && l.ends_with("warning")), "{status:?}");
    assert!(status.stderr.contains("Warning: license expires at") && status.stderr.contains(RENEWAL), "{status:?}");
    serve_through_tokyo(operator, &[SERVER_NET]).unwrap();
    wait_for_route(&world.sites.london, SERVER_NET).unwrap();
    assert_eq!(world.seen_from(), TOKYO_LAN);
    assert!(world.london.log().unwrap().contains("license expires at"), "the log warns too");
}

/// Installs a license in the last seconds of its grace period, and checks the read-only state that follows.
fn goes_read_only(world: &World) {
    let operator = &world.operator;
    let mut flow = world.flow();
    world.clock.stop().unwrap();
    let license = world.issue("read-only.json", now().minus(14 * DAY).plus(TIME_TO_NEXT_STATE));
    let updated = operator.run(&["license", "update", "--license-file", license.to_str().unwrap()]).unwrap();
    assert_eq!(updated.exit, 0, "{updated:?}");
    assert!(updated.stdout.contains("grace_period") && updated.stderr.contains("changes are blocked"), "{updated:?}");
    // The two agents now have different licenses.
    let id = |more: &[&str]| {
        let status: Value = operator.json(&[&["license", "status"], more].concat()).unwrap();
        status["license"]["license_id"].clone()
    };
    assert_ne!(id(&[]), id(&["--url", &url(TOKYO_WAN)]));
    echo(&mut flow).unwrap();
    world.clock.resume().unwrap();
    eventually("the license is read-only", DEADLINE, || world.state() == "read_only");

    for write in [
        &["services", "create", "--target-peer", "tokyo", "--name", "late"][..],
        &["services", "delete", "london-to-tokyo", "--yes"],
        &["routes", "add", "--service", "london-to-tokyo", "--dest-cidr", "10.99.0.0/16"],
        &["peers", "add", &format!("{SERVER}:{API_PORT}")],
        &["peers", "delete", "tokyo", "--yes"],
    ] {
        assert_forbidden(&operator.run(write).unwrap(), "read-only");
    }
    let late = world.in_oslo.run(&["peers", "add", &format!("{LONDON_WAN}:{API_PORT}"), "--url", &url(SERVER)]);
    assert_refused(&late.unwrap(), &["handshake failed: license read-only"]);
    let listed = operator.run(&["peers", "list"]).unwrap();
    assert!(listed.exit == 0 && listed.stderr.contains("Warning: the license state is read_only"), "{listed:?}");
    assert_eq!(world.service_names(), ["london-to-tokyo"]);
    assert_eq!(world.ready().0, 200);
    echo(&mut flow).unwrap();
    assert_eq!(world.seen_from(), TOKYO_LAN, "new flows are carried too");

    let create = ["services", "create", "--target-peer", "london", "--name", "from-tokyo", "--url", &url(TOKYO_WAN)];
    operator.ok(&create).unwrap();
    eventually("changes from other peers are still applied", DEADLINE, || world.service_names().len() == 2);
}

/// Resumes the agent's stopped clock so that its expired license changes from read-only to suspended. Checks that the
/// agent then carries no traffic and rejects most commands.
fn is_suspended(world: &World) {
    let operator = &world.operator;
    wait_for_route(&world.sites.london, SERVER_NET).unwrap();
    assert_eq!(world.state(), "read_only");
    let mut flow = world.flow();
    world.clock.resume().unwrap();
    eventually("the license is suspended", DEADLINE, || world.state() == "suspended");
    let rules = || world.sites.london.sh("nft list ruleset").unwrap();
    eventually("no rule captures traffic", DEADLINE, || !rules().contains("svc_"));
    assert!(!rules().contains(SERVER_NET), "{}", rules());
    assert_eq!(world.seen_from(), CLIENT, "plain routing");
    let cut = flow.read(&mut [0]);
    assert!(!matches!(cut, Ok(1..)), "{cut:?}");
    let (status, ready) = world.ready();
    let checks = ready["checks"].as_array().unwrap();
    let failed: Vec<&Value> = checks.iter().filter(|c| c["status"] == "fail").map(|c| &c["name"]).collect();
    assert_eq!((status, failed), (503, vec![&Value::from("license")]), "{ready}");

    for refused in [&["peers", "list"][..], &["services", "list"], &["cluster", "sync"], &["cluster", "status"]] {
        assert_forbidden(&operator.run(refused).unwrap(), "suspended");
    }
    let shown = operator.run(&["license", "status"]).unwrap();
    assert!(shown.exit == 0 && shown.stderr.contains("license has been suspended since"), "{shown:?}");
    operator.ok(&["cluster", "identity"]).unwrap();
    let late = world.in_oslo.run(&["peers", "add", &format!("{LONDON_WAN}:{API_PORT}"), "--url", &url(SERVER)]);
    assert_refused(&late.unwrap(), &["handshake failed: license suspended"]);

    eventually("tokyo sees london as unhealthy", DEADLINE, || world.status_in_tokyo() == "unhealthy");
    operator.ok(&["services", "delete", "from-tokyo", "--yes", "--url", &url(TOKYO_WAN)]).unwrap();
}

/// Checks that one command renews the license on every peer without a restart.
fn is_renewed(world: &mut World) {
    let pid = world.london.process().pid();
    let license = world.issue_for("renewed.json", now().plus(365 * DAY), 2);
    let file = license.to_str().unwrap();
    let updated: Vec<Value> = world.operator.json(&["license", "update", "--license-file", file, "--all"]).unwrap();
    let rows: Vec<_> = updated.iter().map(|row| (&row["name"], &row["updated"], &row["state"])).collect();
    let [yes, valid] = [Value::from(true), Value::from("valid")];
    assert_eq!(rows, [(&"london".into(), &yes, &valid), (&"tokyo".into(), &yes, &valid)]);

    wait_for_route(&world.sites.london, SERVER_NET).unwrap();
    wait_until_seen_from(&world.sites.client, SERVER, TOKYO_LAN);
    echo(&mut world.flow()).unwrap();
    eventually("london is ready and its license is valid", DEADLINE, || {
        (world.ready().0, world.state()) == (200, "valid".to_owned())
    });
    eventually("london catches up with the changes that it missed", DEADLINE, || {
        world.service_names() == ["london-to-tokyo"]
    });
    eventually("tokyo sees london as healthy", DEADLINE, || world.status_in_tokyo() == "healthy");
    let quiet = world.operator.run(&["peers", "list"]).unwrap();
    assert!(quiet.exit == 0 && !quiet.stderr.contains("license"), "{quiet:?}");

    let oslo = format!("{SERVER}:{API_PORT}");
    let add = ["peers", "add", &oslo, "--name", "oslo"];
    assert_forbids_more_nodes(&world.operator.run(&add).unwrap());
    let status = world.operator.ok(&["license", "status"]).unwrap();
    assert!(status.lines().any(|l| l.starts_with("Peers ") && l.ends_with("2 of 2")), "{status}");
    let bigger = world.issue("bigger.json", now().plus(365 * DAY));
    world.operator.ok(&["license", "update", "--license-file", bigger.to_str().unwrap()]).unwrap();
    world.operator.ok(&add).unwrap();
    assert_eq!(world.london.process().pid(), pid, "the agent did not restart");
}
