//! Tests that a backup is enough to recover a host, and that a restored host does not overwrite newer state.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use arctic_host::env::{Clock, SystemClock};
use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput};
use netns_tests::clock;
use netns_tests::cluster::up_and_join;
use netns_tests::lab::{Host, Lab};
use netns_tests::probe::require;
use netns_tests::topology::ThreeSites;
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, PRODUCT, eventually};
use serde_json::Value;

const CUSTOMER: &str = "cust_01KR0000000000000000000000";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A host with its agent and a CLI that runs there as root.
struct Site {
    agent: Option<Agent>,
    cli: Cli,
    host: Host,
    scratch: PathBuf,
}

impl Site {
    fn on(sites: &ThreeSites, host: &Host) -> Site {
        let scratch = sites.lab.scratch().to_owned();
        let cli = Cli::new(host, &scratch.join(format!("{}-home", host.name()))).unwrap();
        let mut site = Site { agent: None, cli, host: host.clone(), scratch };
        site.start();
        site
    }

    fn settings(&self) -> AgentSettings {
        AgentSettings::new(&self.scratch, self.host.name())
    }

    fn start(&mut self) {
        self.agent = Some(Agent::start(&self.host, self.settings()).unwrap());
    }

    fn stop(&mut self) {
        self.agent.take().unwrap().stop().unwrap();
    }

    fn run(&self, line: &str) -> CliOutput {
        self.cli.run(&line.split(' ').collect::<Vec<_>>()).unwrap()
    }

    fn ok(&self, line: &str) -> String {
        self.run(line).ok().unwrap()
    }

    /// Returns the JSON that an `arctic` command prints with `-j`, ignoring its exit status.
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} -j")).stdout).unwrap_or_default()
    }

    /// Runs a command with the given stdin, and checks that it creates no file named `-` in its working directory.
    fn piped(&self, line: &str, stdin: impl Into<Stdio>) -> Output {
        let mut command = self.cli.command(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let output = command.current_dir(&self.scratch).stdin(stdin).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        assert!(!self.scratch.join("-").exists(), "{line} made a file named -");
        output
    }

    fn backup_file(&self) -> PathBuf {
        self.scratch.join(format!("{}.backup", self.host.name()))
    }

    /// Returns the command line `backup VERB FILE` for this host's backup file and data directory.
    fn backup(&self, verb: &str) -> String {
        format!("backup {verb} {} --data-dir {}", self.backup_file().display(), self.settings().data_dir().display())
    }

    fn is_behind(&self) -> bool {
        self.json("status")["findings"].as_array().unwrap().iter().any(|finding| finding["id"] == "database.behind")
    }

    /// Waits until the host's cluster state is no longer behind that of its peers. Triggers gossip rounds, so that the
    /// test need not wait for the next heartbeat.
    fn catch_up(&self) {
        eventually("the host has caught up", DEADLINE, || self.run("cluster sync").exit == 0 && !self.is_behind());
    }

    fn routes(&self) -> usize {
        self.json("routes list").as_array().map_or(0, Vec::len)
    }

    fn service(&self) -> Value {
        self.json("services get s")
    }
}

fn license(sites: &ThreeSites, name: &str, grant: Grant) -> PathBuf {
    let path = sites.lab.scratch().join(name);
    Vendor::find().unwrap().issue(&Grant { customer_id: Some(CUSTOMER.to_owned()), ..grant }, &path).unwrap();
    path
}

fn sites(name: &str) -> Option<ThreeSites> {
    require(&PRODUCT).then(|| ThreeSites::build(Lab::new(name).unwrap()).unwrap())
}

fn single_peer(sites: &ThreeSites) -> Site {
    let london = Site::on(sites, &sites.london);
    up_and_join((&london.cli, "london"), &[], &license(sites, "license.json", Grant::default())).unwrap();
    london
}

/// Starts london and tokyo, with a service `s` from london to tokyo that has one route.
fn pair(sites: &ThreeSites) -> (Site, Site) {
    let (london, tokyo) = (Site::on(sites, &sites.london), Site::on(sites, &sites.tokyo));
    let license = license(sites, "license.json", Grant::default());
    up_and_join((&london.cli, "london"), &[(&tokyo.cli, "tokyo")], &license).unwrap();
    london.ok("services create --name s --target-peer tokyo");
    london.ok("routes add --service s --dest-cidr 10.1.0.0/24");
    (london, tokyo)
}

#[test]
fn a_restored_host_rejects_changes_until_it_has_caught_up_with_a_peer() {
    let Some(sites) = sites("behind") else { return };
    let (mut london, mut tokyo) = pair(&sites);
    london.ok(&london.backup("save"));
    for n in 2..=4 {
        london.ok(&format!("routes add --service s --dest-cidr 10.{n}.0.0/24"));
    }
    eventually("tokyo has all routes", DEADLINE, || tokyo.routes() == 4);
    tokyo.stop();
    london.stop();
    london.ok(&london.backup("restore --yes"));
    // The block on changes must survive a restart.
    london.start();
    london.stop();
    london.start();

    let update = "services update s --bandwidth-limit 50";
    let add = "routes add --service s --dest-cidr 10.9.0.0/24";
    for line in [update, add, "services delete s --yes", "credentials rotate --yes"] {
        let refused = london.run(line);
        assert!(refused.exit != 0 && refused.stderr.contains("restored from a backup"), "{refused:?}");
    }
    assert!(london.is_behind());
    let doctor = london.json("doctor");
    let is_failed = |check: &Value| check["id"] == "database.behind" && check["status"] == "fail";
    assert!(doctor.as_array().unwrap().iter().any(is_failed), "{doctor}");
    // Creating a credential is allowed, because it cannot overwrite anything.
    london.ok("credentials create --scopes peers.read");

    tokyo.start();
    london.catch_up();
    london.ok(update);
    eventually("tokyo has the limit", DEADLINE, || tokyo.service()["bandwidth_limit_mbps"] == 50);
    assert_eq!(tokyo.routes(), 4);
}

#[test]
fn deleting_an_old_target_on_a_restored_host_keeps_a_service_that_has_moved() {
    let Some(sites) = sites("moved") else { return };
    let (mut london, mut tokyo) = pair(&sites);
    let mut oslo = Site::on(&sites, &sites.oslo);
    oslo.ok(&format!("up --name oslo --join {}", london.json("peers invite")["invitation"].as_str().unwrap()));
    london.ok(&london.backup("save"));
    london.ok("services update s --or oslo");
    eventually("oslo has the change", DEADLINE, || oslo.service()["version"] == london.service()["version"]);
    [&mut tokyo, &mut oslo, &mut london].into_iter().for_each(Site::stop);
    london.ok(&london.backup("restore --yes"));
    london.start();
    london.ok("peers delete tokyo --yes");

    oslo.start();
    london.catch_up();
    assert_eq!(london.service()["target_peer_name"], "oslo");
}

#[test]
fn a_host_that_lost_its_database_guards_its_settings_until_the_last_peer_returns() {
    let Some(sites) = sites("wiped") else { return };
    let (mut london, tokyo) = pair(&sites);
    let mut oslo = Site::on(&sites, &sites.oslo);
    let join = |name| format!("up --name {name} --join {}", tokyo.json("peers invite")["invitation"].as_str().unwrap());
    oslo.ok(&join("oslo"));
    london.ok("policy deny --to 10.9.0.1");
    london.ok("routes add --service s --dest-cidr 10.3.0.0/24");
    eventually("tokyo has the route, and so the earlier policy", DEADLINE, || tokyo.routes() == 2);
    [&mut oslo, &mut london].into_iter().for_each(Site::stop);
    for file in ["arctic.db", "guards.json"] {
        fs::remove_file(london.settings().data_dir().join(file)).unwrap();
    }
    london.start();
    london.ok(&join("london"));
    eventually("the settings return", DEADLINE, || {
        london.routes() == 2 && london.ok("policy list").contains("10.9.0.1")
    });

    let add = "routes add --service s --dest-cidr 10.2.0.0/24";
    let refused = london.run(add);
    assert!(refused.exit != 0 && refused.stderr.contains("london has recovered"), "{}", refused.stderr);
    let denied = london.run("policy deny --to 10.9.0.2");
    assert!(denied.exit == 0 && denied.stderr.contains("any newer rules"), "{}", denied.stderr);
    oslo.start();
    eventually("the route can be added", DEADLINE, || london.run(add).exit == 0);
}

#[test]
fn a_restored_host_without_peers_is_unblocked_by_allow_changes_or_deleting_them() {
    let Some(sites) = sites("gone") else { return };
    let (mut london, mut tokyo) = pair(&sites);
    london.ok(&london.backup("save"));
    tokyo.stop();
    london.stop();
    london.ok(&london.backup("restore --yes --allow-changes"));
    london.start();
    london.ok("services update s --bandwidth-limit 50");

    london.stop();
    london.ok(&london.backup("restore --yes"));
    london.start();
    assert!(london.is_behind());
    london.ok("peers delete tokyo --yes");
    eventually("london is not behind", DEADLINE, || !london.is_behind());
    assert_eq!(london.json("services list"), serde_json::json!([]));
}

#[test]
fn a_restore_after_a_purge_gives_root_access_and_does_not_block_a_single_host() {
    let Some(sites) = sites("purge") else { return };
    let mut london = single_peer(&sites);
    london.ok(&london.backup("save"));
    london.stop();
    fs::remove_dir_all(london.settings().data_dir()).unwrap();
    fs::remove_dir_all(london.scratch.join("london-home")).unwrap();
    london.ok(&london.backup("restore --yes"));
    london.start();
    assert_eq!(london.ok("peers list").matches("london").count(), 1);
    assert!(!london.is_behind());
    london.ok("credentials rotate --yes");
}

#[test]
fn a_restore_keeps_a_newer_license_and_warns_of_an_expired_one() {
    let Some(sites) = sites("license") else { return };
    let mut london = Site::on(&sites, &sites.london);
    let now = SystemClock::new().unix();
    let dates = Grant { issued_at: Some(now.minus(DAY * 300)), expires_at: Some(now.minus(DAY)), ..Grant::default() };
    up_and_join((&london.cli, "london"), &[], &license(&sites, "old.json", dates)).unwrap();
    london.ok(&london.backup("save"));
    let renewed = license(&sites, "new.json", Grant::default());
    london.ok(&format!("license update --license-file {}", renewed.display()));
    london.stop();
    let said = london.ok(&london.backup("restore --yes"));
    london.start();
    assert_eq!(london.json("license status")["state"], "valid");
    assert!(said.contains("the one in the backup is older"), "{said}");
    let inspect = format!("backup inspect {}", london.backup_file().display());
    assert_eq!(london.json(&inspect)["license"]["state"], "grace_period");

    let mut later = london.cli.command(&inspect.split(' ').collect::<Vec<_>>()).unwrap();
    later.env("LD_PRELOAD", clock::off_by(&london.scratch, (DAY * 50).as_secs().cast_signed()).unwrap());
    let warned = String::from_utf8(later.output().unwrap().stderr).unwrap();
    assert!(warned.contains("the agent carries no traffic"), "{warned}");
}

#[test]
fn a_failed_restore_changes_nothing_and_a_mismatched_key_prevents_startup() {
    let Some(sites) = sites("mixture") else { return };
    let (mut london, mut tokyo) = pair(&sites);
    london.ok(&london.backup("save"));
    london.stop();
    tokyo.stop();
    let (data, file) = (tokyo.settings().data_dir(), london.backup_file());
    let before = ["arctic.db", "peer.key"].map(|name| fs::read(data.join(name)).unwrap());
    // Make writing the key fail. This interrupts the restore at the point where a crash would do the most harm.
    fs::create_dir(data.join("peer.key.new")).unwrap();
    assert_eq!(tokyo.run(&format!("backup restore {} --data-dir {} --yes", file.display(), data.display())).exit, 1);
    assert!(before == ["arctic.db", "peer.key"].map(|name| fs::read(data.join(name)).unwrap()));

    fs::copy(london.settings().data_dir().join("peer.key"), data.join("peer.key")).unwrap();
    let refused = Agent::start(&tokyo.host, tokyo.settings()).err().expect("the agent must not start").to_string();
    assert!(refused.contains("the database belongs to another peer"), "{refused}");
}

#[test]
fn a_dash_is_stdout_or_stdin_for_backups_bundles_and_plans() {
    let Some(sites) = sites("dash") else { return };
    let (london, _tokyo) = pair(&sites);
    let saved =
        london.piped(&format!("backup save - --data-dir {}", london.settings().data_dir().display()), Stdio::null());
    fs::write(london.backup_file(), saved.stdout).unwrap();
    let backup = || File::open(london.backup_file()).unwrap();
    let found: Value = serde_json::from_slice(&london.piped("backup inspect - -j", backup()).stdout).unwrap();
    assert_eq!((&found["name"], &found["services"]), (&"london".into(), &1.into()));
    london.piped("backup restore - --data-dir restored --yes", backup());
    let key = |data_dir: PathBuf| fs::read(data_dir.join("peer.key")).unwrap();
    assert_eq!(key(london.scratch.join("restored")), key(london.settings().data_dir()));

    assert!(london.piped("support bundle -", Stdio::null()).stdout.starts_with(&[0x1f, 0x8b]), "gzip");

    let changed = london.ok("compose export").replace("10.1.0.0/24", "10.2.0.0/24");
    fs::write(london.scratch.join("cluster.yaml"), changed).unwrap();
    let plan = london.scratch.join("plan");
    fs::write(&plan, london.piped("compose diff cluster.yaml --out -", Stdio::null()).stdout).unwrap();
    london.piped("compose apply - --yes", File::open(plan).unwrap());
    assert!(london.ok("routes list").contains("10.2.0.0/24"));
}

#[test]
fn a_missing_backup_file_is_reported_as_missing() {
    let Some(sites) = sites("missing") else { return };
    let cli = Cli::new(&sites.london, sites.lab.scratch()).unwrap();
    let refused = cli.run(&["backup", "inspect", "/nonexistent/london.backup"]).unwrap();
    assert!(refused.stderr.contains("cannot read /nonexistent/london.backup: No such file"), "{refused:?}");
}
