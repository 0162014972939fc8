//! Tests that a datagram reaches only the client that it is meant for when an agent is replaced.

use anyhow::{Result, ensure};
use netns_tests::agent::Agent;
use netns_tests::company::{Company, Site, address};
use netns_tests::datagram::{DatagramService, ask_raw};
use netns_tests::deadline::{SetOnDrop, poll};
use netns_tests::lab::Host;
use netns_tests::topology::at;
use netns_tests::world::{DEADLINE, PRODUCT, SHORT, wait};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const SIP: u16 = 5060;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Change {
    Reload,
    Restart,
    Kill,
}

fn replace(site: &mut Site, change: Change) {
    match change {
        Change::Reload => {
            // Dropping the old process would kill it in the middle of the handover.
            let ended = site.agent.reload().unwrap().process().wait(DEADLINE).unwrap();
            return assert!(ended.is_some_and(|status| status.success()), "{ended:?}");
        }
        Change::Restart => assert!(site.agent.process().stop(DEADLINE).unwrap().success()),
        Change::Kill => _ = site.agent.process().kill().unwrap(),
    }
    site.agent = Agent::start(&site.gateway, site.agent.settings().clone()).unwrap();
}

#[track_caller]
fn run(site: &Site, command: &str) -> String {
    site.cli.ok(&command.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Builds a head office and a branch. Their hosts have the addresses .2 and .3 in both families.
fn two_sites(company: &mut Company) -> [Site; 2] {
    let sites = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&sites[0]).unwrap();
    sites[1].join(&sites[0], &[]).unwrap();
    for site @ Site { n, gateway, host, .. } in &sites {
        let lan = format!("dev $(ip -o address show to 10.71.{n}.0/24 | awk 'NR == 1 {{ print $2 }}')");
        gateway.sh(&format!("ip address add fd71:{n}::1/64 nodad {lan}")).unwrap();
        for added in [format!("10.71.{n}.3/24"), format!("fd71:{n}::2/64 nodad"), format!("fd71:{n}::3/64 nodad")] {
            host.sh(&format!("ip address add {added} {lan}")).unwrap();
        }
        host.ip(&format!("-6 route add default via fd71:{n}::1")).unwrap();
        run(site, &format!("sites advertise fd71:{n}::/64"));
    }
    wait("the sites reach each other", DEADLINE, || sites[0].reaches(2).and(sites[1].reaches(1)).map(drop));
    sites
}

fn bind(host: &Host, ip: &str, port: u16) -> UdpSocket {
    let socket = host.run(|| UdpSocket::bind((ip, port))).unwrap();
    socket.set_read_timeout(Some(SHORT)).unwrap();
    socket
}

/// Reads datagrams until one has the `wanted` text, and returns its source. All texts must begin with `prefix`.
fn receive(socket: &UdpSocket, prefix: &str, wanted: &str) -> Result<SocketAddr> {
    loop {
        let mut buffer = [0; 100];
        let (len, source) = socket.recv_from(&mut buffer)?;
        let text = String::from_utf8_lossy(&buffer[..len]);
        assert!(text.starts_with(prefix), "{prefix} has received {text:?}");
        if text == wanted {
            return Ok(source);
        }
    }
}

/// A server, and two phones that send from the same port. Each datagram names its phone and the step of the test.
struct Calls {
    server: UdpSocket,
    phones: [UdpSocket; 2],
}

impl Calls {
    fn new(host: &Host, server: &str, branch: &Site, port: u16) -> Self {
        let phones = if server.contains(':') { ["fd71:2::2", "fd71:2::3"] } else { ["10.71.2.2", "10.71.2.3"] };
        Self { server: bind(host, server, port), phones: phones.map(|ip| bind(&branch.host, ip, port)) }
    }

    /// Returns the address at which the server sees phone `n`.
    fn register(&self, n: usize, step: &str) -> SocketAddr {
        let text = format!("phone {n}, {step}");
        let seen = poll(DEADLINE, || {
            self.phones[n].send_to(text.as_bytes(), self.server.local_addr()?)?;
            receive(&self.server, "", &text)
        });
        seen.expect(&text)
    }

    fn send(&self, n: usize, seen: SocketAddr, step: &str) -> String {
        let text = format!("phone {n}, {step}");
        self.server.send_to(text.as_bytes(), seen).unwrap();
        text
    }

    /// Waits until phone `n` receives what the server sends to `seen`.
    fn hears(&self, n: usize, seen: SocketAddr, step: &str) {
        let heard = poll(DEADLINE, || receive(&self.phones[n], &format!("phone {n}"), &self.send(n, seen, step)));
        assert_eq!(
            heard.unwrap_or_else(|e| panic!("{step}, to {seen} from {:?}: {e:#}", self.server)),
            self.server.local_addr().unwrap(),
            "{step}"
        );
    }

    /// Checks that phones which register again in the opposite order get nothing that is sent to the other's old address.
    fn stay_apart(&self, before: [SocketAddr; 2], step: &str) -> [SocketAddr; 2] {
        let [second, first] = [1, 0].map(|n| self.register(n, step));
        for (n, seen) in [first, second].into_iter().enumerate() {
            self.send(1 - n, before[1 - n], step);
            self.hears(n, seen, step);
        }
        [first, second]
    }
}

/// Starts calls in both families, with a server behind the gateway and with one on the gateway itself.
fn start_calls(office: &Site, branch: &Site) -> Vec<(Calls, [SocketAddr; 2])> {
    let servers = [(&office.host, "10.71.1.2"), (&office.host, "fd71:1::2"), (&office.gateway, "10.71.1.1")];
    // The entries must not expire while a slow machine replaces an agent.
    for site in [office, branch] {
        site.gateway.sysctl("net/netfilter/nf_conntrack_udp_timeout", "600").unwrap();
    }
    let start = |(port, (host, server))| {
        let calls = Calls::new(host, server, branch, port);
        let seen = [0, 1].map(|n| calls.register(n, "start"));
        (calls, seen)
    };
    (SIP..).zip(servers).map(start).collect()
}

/// Replaces the agents of the head office (0) and the branch (1), and checks that the phones need not send first.
fn streams_continue(name: &str, changes: &[(usize, Change)]) {
    require!(PRODUCT);
    let mut company = Company::new(name).unwrap();
    let mut sites = two_sites(&mut company);
    let all = start_calls(&sites[0], &sites[1]);
    for &(site, change) in changes {
        replace(&mut sites[site], change);
        let step = format!("{change:?} of site {site}");
        for (calls, seen) in &all {
            (0..2).for_each(|n| calls.hears(n, seen[n], &step));
            assert_eq!(calls.stay_apart(*seen, &format!("after the {step}")), *seen);
        }
    }
}

#[test]
fn each_phone_keeps_its_stream_and_its_port_when_the_servers_gateway_is_reloaded_or_restarted() {
    streams_continue("alias-exit", &[(0, Change::Reload), (0, Change::Restart)]);
}

/// Sends bursts of datagrams to ever different ports of a server.
#[allow(clippy::disallowed_methods, reason = "the sleep sets the rate of the bursts")]
fn open_flows(socket: &UdpSocket, server: &str, is_done: &AtomicBool) {
    for burst in (100..500).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
        (burst * 64..).take(64).for_each(|port| _ = socket.send_to(b"scan", (server, port)).unwrap());
        thread::sleep(Duration::from_millis(2));
    }
}

/// If a flow reached conntrack after the old process had saved its entries, the new one would not trust the phone's alias.
#[test]
fn a_phone_keeps_its_port_although_it_opens_further_flows_while_the_servers_gateway_is_reloaded() {
    require!(PRODUCT);
    let mut company = Company::new("alias-busy").unwrap();
    let [mut office, branch] = two_sites(&mut company);
    let keep_flows_for = |office: &Site, s| office.gateway.sysctl("net/netfilter/nf_conntrack_udp_timeout", s).unwrap();
    keep_flows_for(&office, "600");
    let calls = Calls::new(&office.host, "10.71.1.2", &branch, SIP);
    let (seen, scanner) = (calls.register(0, "start"), bind(&branch.host, "10.71.2.2", 0));
    for number in 1..=8 {
        // The further flows expire quickly, so that a slow machine need not list ever more of them at each reload.
        keep_flows_for(&office, "1");
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_done);
            scope.spawn(|| open_flows(&scanner, "10.71.1.2", &is_done));
            replace(&mut office, Change::Reload);
        });
        keep_flows_for(&office, "600");
        let step = format!("reload {number}");
        assert_eq!(calls.register(0, &step), seen, "{step}");
    }
}

#[test]
fn each_phone_keeps_its_stream_when_its_own_gateway_is_killed_restarted_or_reloaded() {
    streams_continue("alias-source", &[(1, Change::Kill), (1, Change::Restart), (1, Change::Reload)]);
}

#[test]
fn after_a_crash_no_phone_gets_the_stream_of_another_and_protocols_without_ports_recover() {
    require!(PRODUCT);
    let mut company = Company::new("alias-crash").unwrap();
    let [mut office, branch] = two_sites(&mut company);
    let all = start_calls(&office, &branch);
    let _mirror = DatagramService::raw_mirror(&office.host, 253).unwrap();
    let ask = || ask_raw(&branch.host, address(1, 2), 253, b"no ports", SHORT).map(drop);
    wait("the protocol without ports passes", DEADLINE, ask);
    replace(&mut office, Change::Kill);
    all.iter().for_each(|(calls, seen)| _ = calls.stay_apart(*seen, "after the crash"));
    wait("the protocol without ports passes again", DEADLINE, ask);
}

#[test]
fn no_phone_gets_the_stream_of_another_when_a_hub_between_the_sites_is_replaced() {
    require!(PRODUCT);
    let mut company = Company::new("alias-hub").unwrap();
    let [mut hub, branch] = two_sites(&mut company);
    let far = company.site(3, false).unwrap();
    far.join(&hub, &[]).unwrap();
    wait("the hub reaches the third site", DEADLINE, || hub.reaches(3).map(drop));
    for site in [&hub, &far] {
        site.gateway.sysctl("net/netfilter/nf_conntrack_udp_timeout", "600").unwrap();
    }
    run(&branch, "routes add 10.71.3.0/24 --via site1 --wait");
    for (port, change) in (SIP..).zip([Change::Reload, Change::Restart, Change::Kill]) {
        let calls = Calls::new(&far.host, "10.71.3.2", &branch, port);
        let seen = [0, 1].map(|n| calls.register(n, "start"));
        replace(&mut hub, change);
        if change == Change::Reload {
            (0..2).for_each(|n| calls.hears(n, seen[n], "before it sends"));
        }
        calls.stay_apart(seen, &format!("{change:?}"));
    }
}

#[test]
fn a_deny_rule_ends_a_kept_stream_that_began_before_the_agent_did() {
    require!(PRODUCT);
    let mut company = Company::new("alias-kept").unwrap();
    let [mut office, branch] = two_sites(&mut company);
    run(&office, "sites update --keep-addresses");
    run(&office, "policy allow --to 10.71.0.0/16 --wait");
    office.gateway.sysctl("net/netfilter/nf_conntrack_udp_timeout", "600").unwrap();
    let calls = Calls::new(&office.host, "10.71.1.2", &branch, SIP);
    let seen = calls.register(0, "start");
    assert_eq!(seen, at(address(2, 2), SIP));
    for change in [Change::Kill, Change::Restart, Change::Reload] {
        replace(&mut office, change);
        calls.hears(0, seen, &format!("{change:?}"));
    }
    run(&office, "policy deny --from site2 --wait");
    wait("the policy refuses the server's datagrams", DEADLINE, || {
        calls.send(0, seen, "denied");
        let (_, metrics) = netns_tests::agent::http_get(&office.gateway, ([127, 0, 0, 1], 8080).into(), "/metrics")?;
        ensure!(metrics.lines().any(|line| line.contains("tunnel_policy") && !line.ends_with(" 0")), "it has not");
        Ok(())
    });
}
