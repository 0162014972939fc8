//! Tests `arctic agent guard`. `scripts/boot-check` tests real boots.

use crate::untidy_sites::run;
use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, arctic_binary, http_get};
use netns_tests::company::{Company, Site, address};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::at;
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, eventually, wait};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

/// A server on the internet, which plain routing reaches from the branch.
const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 70, 1, 1));
const OFFICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 70, 1, 2));
const BRANCH: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 70, 2, 2));
const MASK: &str = "0x0ff00000";

/// A branch whose default route leads through the office, and fails closed.
struct World {
    branch: Site,
    office: Site,
    server: (DatagramService, TcpService),
    _company: Company,
}

impl World {
    fn new(name: &str) -> Self {
        let mut company = Company::new(name).unwrap();
        let [office, branch] = [1, 2].map(|n| company.site(n, false).unwrap());
        let internet = &company.internet;
        internet.route("10.71.2.0/24", "10.70.2.2").unwrap();
        let server = (
            DatagramService::udp_mirror(internet, at(SERVER, DNS)).unwrap(),
            TcpService::mirror(internet, at(SERVER, MIRROR_PORT)).unwrap(),
        );
        company.found(&office).unwrap();
        branch.join(&office, &[]).unwrap();
        run(&office, "policy allow");
        run(&branch, "services create --name all --target-peer site1 --fail-closed");
        run(&branch, "routes add --service all --dest-cidr 0.0.0.0/0 --wait");
        let world = Self { branch, office, server, _company: company };
        eventually("the exclusions are stored", DEADLINE, || {
            fs::read_to_string(world.file("guards.json.exclusions")).is_ok_and(|text| text.contains("10.70.1.2"))
        });
        world
    }

    fn file(&self, name: &str) -> PathBuf {
        self.branch.agent.settings().data_dir().join(name)
    }

    /// Runs `arctic agent COMMAND` on the branch, with an `/etc` that holds only the agent's settings.
    fn agent(&self, command: &str) -> Result<String> {
        let script = r#"mount -t tmpfs none /etc && mkdir /etc/arctic && echo "$1" >/etc/arctic/agent.env
            exec "$0" agent $2 2>&1"#;
        let settings = format!("DATA_DIR={}\nFWMARK_MASK={MASK}", self.file("").display());
        let mut unshare = self.branch.gateway.command("unshare");
        let ran =
            unshare.args(["--mount", "sh", "-ec", script]).arg(arctic_binary()?).args([&settings, command]).output()?;
        let said = String::from_utf8(ran.stdout)?;
        ensure!(ran.status.success(), "{}: {said}", ran.status);
        Ok(said)
    }

    /// Leaves the branch as a power failure does, with neither an agent nor rules.
    fn lose_power(&mut self) {
        self.branch.agent.process().kill().unwrap();
        self.agent("clear").unwrap();
        assert_eq!(seen_from(&self.branch.host, at(SERVER, MIRROR_PORT)).unwrap(), address(2, 2));
    }

    fn start(&mut self) {
        self.branch.agent = Agent::start(&self.branch.gateway, self.branch.agent.settings().clone()).unwrap();
        self.wait_until_carried();
    }

    fn wait_until_carried(&self) {
        wait("the branch's traffic is carried", DEADLINE, || {
            ensure!(seen_from_within(&self.branch.host, at(SERVER, MIRROR_PORT), SHORT)? == OFFICE);
            Ok(())
        });
    }

    #[track_caller]
    fn assert_closed(&self) {
        let asked = self.server.0.asked();
        for from in [&self.branch.host, &self.branch.gateway] {
            assert!(seen_from_within(from, at(SERVER, MIRROR_PORT), SHORT).is_err(), "TCP from {from}");
            assert!(ask_udp(from, at(SERVER, DNS), b"secret", SHORT).is_err(), "UDP from {from}");
        }
        assert_eq!(self.server.0.asked(), asked);
    }
}

fn has_routing_lock(host: &Host) -> bool {
    host.sh("ip link; ip rule; ip -6 rule").unwrap().lines().any(|line| {
        ["arctic-guard", "goto", "lookup 613", "lookup 614", "lookup 619"].iter().any(|part| line.contains(part))
    })
}

#[test]
fn the_stored_guards_close_a_route_without_an_agent_and_lock_nobody_out() {
    require!(PRODUCT);
    let mut world = World::new("boot");
    assert!(world.agent("guard").unwrap().contains("nothing was changed"));
    world.wait_until_carried();
    world.lose_power();
    // At boot, no interface is up yet.
    let gateway = world.branch.gateway.clone();
    let set_links = |state| format!("for link in lo to-host2 to-internet; do ip link set $link {state}; done");
    gateway.sh(&set_links("down")).unwrap();
    assert!(world.agent("guard").unwrap().contains("is dropped until the agent runs"));
    gateway.sh(&set_links("up")).unwrap();
    gateway.route("default", "10.70.2.1").unwrap();
    world.assert_closed();
    assert!(gateway.sh("nft list chain inet arctic fail_closed").unwrap().contains(MASK));

    let _ssh = TcpService::mirror(&gateway, at(BRANCH, 22)).unwrap();
    for lock in ["both locks", "the routing lock"] {
        assert_eq!(seen_from(&world.office.gateway, at(BRANCH, 22)).unwrap(), OFFICE, "{lock}");
        assert_eq!(seen_from(&gateway, at(address(2, 2), MIRROR_PORT)).unwrap(), address(2, 1), "{lock}");
        assert_eq!(http_get(&gateway, at(OFFICE, 8080), "/livez").unwrap().0, 200, "{lock}");
        gateway.sh("nft flush ruleset").unwrap();
    }
    world.assert_closed();
    world.start();
}

#[test]
fn the_database_replaces_a_damaged_guard_file_and_the_damage_is_reported() {
    require!(PRODUCT);
    let mut world = World::new("damaged");
    world.lose_power();
    fs::write(world.file("guards.json"), "{\"peer_id\":").unwrap();
    fs::write(world.file("guards.json.exclusions"), [0; 100]).unwrap();
    fs::rename(world.file("arctic.db"), world.file("aside")).unwrap();
    let failure = world.agent("guard").unwrap_err().to_string();
    assert!(failure.contains("exit status: 1") && failure.contains("cannot read guards.json"), "{failure}");

    fs::rename(world.file("aside"), world.file("arctic.db")).unwrap();
    let said = world.agent("guard").unwrap();
    assert!(said.contains("taken from the database") && said.contains("cannot read guards.json.exclusions"), "{said}");
    world.assert_closed();
    world.start();
    eventually("doctor reports the damage", DEADLINE, || {
        run(&world.branch, "doctor").contains("cannot read guards.json")
    });
    eventually("both files are written again", DEADLINE, || {
        let is_json = |name| serde_json::from_slice::<serde_json::Value>(&fs::read(world.file(name)).unwrap()).is_ok();
        is_json("guards.json") && is_json("guards.json.exclusions")
    });
}

#[test]
fn an_agent_that_is_stopped_before_its_first_pass_leaves_the_guards() {
    require!(PRODUCT);
    let mut world = World::new("early");
    world.lose_power();
    world.agent("guard").unwrap();
    // The agent handles signals by the time that it claims the kernel state, and opens its database afterwards.
    let script = r#""$0" agent run & until grep -q @arctic/kernel-state /proc/net/unix; do kill -0 $!; done
        kill $! && wait $!"#;
    let mut shell = world.branch.gateway.command("sh");
    shell.args(["-ec", script]).arg(arctic_binary().unwrap());
    let ran = shell.env("DATA_DIR", world.file("")).env("RECOVERY_TOKEN_PATH", world.file("token")).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    world.assert_closed();
}

#[test]
fn a_host_whose_routes_fail_open_gets_no_rules_at_boot() {
    require!(PRODUCT);
    let mut world = World::new("open");
    run(&world.branch, "services update all --no-fail-closed --fail-open --wait");
    run(&world.branch, "sites update --fail-open --wait");
    eventually("no hold is stored", DEADLINE, || {
        fs::read_to_string(world.file("guards.json.exclusions")).map_or(true, |text| !text.contains("svc_"))
    });
    world.lose_power();
    let before = world.branch.gateway.kernel_state().unwrap();
    assert!(world.agent("guard").unwrap().contains("No route"));
    fs::remove_dir_all(world.file("")).unwrap();
    assert!(world.agent("guard").unwrap().contains("No route"));
    assert_eq!(world.branch.gateway.kernel_state().unwrap(), before);
    assert!(!world.file("").exists());
}

#[test]
fn a_reload_keeps_the_routing_lock() {
    require!(PRODUCT);
    let mut world = World::new("reloaded");
    let _old = world.branch.agent.reload().unwrap();
    assert!(has_routing_lock(&world.branch.gateway));
}
