//! Tests that the agent repairs and reports changes that other programs make to its kernel state (dataplane.md §7).

use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::interfaces::{PRODUCT, link};
use netns_tests::lab::Host;
use netns_tests::topology::Profile;
use netns_tests::world::{DEADLINE, World, is_carried, wait};

fn repairs(agent: &Agent) -> usize {
    agent.log().unwrap().lines().filter(|l| l.contains("\"event\":\"drift.repaired\"")).count()
}

/// Sorts the sets and chains of a listing, because nft lists one that was restored after the others.
const IN_ORDER_OF_NAMES: &str =
    r"awk '/^table/ { table = $3 } /^\t[a-z]/ { name = $2 } /^\t/ { print table, name, $0 }' | sort --stable -k1,2";

/// Returns the host's nftables rules, policy routing and sysctls, without timers, interface indices and link-local
/// addresses, which change by themselves.
fn state(host: &Host, interface: &str) -> String {
    let settings = "ipv4/ip_forward ipv6/conf/all/forwarding ipv4/conf/to-client/arp_ignore";
    let settings: String = settings.split(' ').map(|key| format!("cat /proc/sys/net/{key} 2>/dev/null;")).collect();
    let links = format!("ip -o -d link show dev {interface} 2>/dev/null | sed 's/^[0-9]*: //; s/qdisc.*group/group/'");
    host.sh(&format!(
        "nft -s list ruleset | sed 's/ expires [0-9a-z]*//; /set vouched/,/^\t}}/{{/ [.] 0x/d}}; /set judged/,/^\t}}/{{/ [.] [0-9]/d}}' |
           sed '/map clients/,/^\t}}/{{/ : [0-9a-f]*[.:]/d}}; /set released/,/^\t}}/{{/[0-9]\\(,\\| }}\\)/d}}' | {IN_ORDER_OF_NAMES}
         for family in -4 -6; do ip $family rule | sort; for table in 610 611; do ip $family route show table $table | sort; done; done
         {settings} {links}; ip -o address show dev {interface} 2>/dev/null | sed 's/^[0-9]*: //' | grep -v fe80
         ip -o address show dev arctic-tun0 2>/dev/null | sed 's/^[0-9]*: //' | grep -v fe80 | sort; true"
    ))
    .unwrap()
}

/// Returns the state that two listings in a row show. On a busy host, nft now and then lists the same rules twice.
fn confirmed_state(host: &Host, interface: &str) -> String {
    let mut latest = state(host, interface);
    wait("two listings agree", DEADLINE, || {
        let earlier = std::mem::replace(&mut latest, state(host, interface));
        ensure!(earlier == latest, "{}", difference(&earlier, &latest));
        Ok(())
    });
    latest
}

/// Commands that damage the agent's kernel state.
const EDITS: [&str; 18] = [
    // Delete single rules, found by their text.
    "nft delete rule inet arctic routes_output handle $(nft -a list chain inet arctic routes_output | sed -n '/daddr 10.71.2.0/s/.*handle //p')",
    "nft delete rule inet arctic to_listener handle $(nft -a list chain inet arctic to_listener | sed -n '/tproxy ip6 to/s/.*handle //p' | head -1)",
    "nft delete rule inet arctic tcp_prerouting handle $(nft -a list chain inet arctic tcp_prerouting | sed -n '/not TCP/s/.*handle //p')",
    "nft delete rule inet arctic_iptun postrouting handle $(nft -a list chain inet arctic_iptun postrouting | sed -n '/masquerade/s/.*handle //p' | head -1)",
    // Add foreign rules, chains, sets and elements.
    "nft insert rule inet arctic tcp_prerouting accept",
    "nft add chain inet arctic more",
    "nft add set inet arctic_iptun more '{ type ipv4_addr; }'",
    "nft add element inet arctic marks '{ 7 }'",
    // Flush, change or delete whole sets, chains and tables.
    "nft flush set inet arctic not_forwarded",
    "nft flush set inet arctic_iptun $(nft list table inet arctic_iptun | grep -om1 'routed_to6_[0-9a-f]*')",
    "nft chain inet arctic tcp_output '{ policy drop; }'",
    "nft flush chain inet arctic postrouting && nft delete chain inet arctic postrouting",
    "nft delete table inet arctic_iptun",
    "nft flush ruleset",
    // Change the IPv4 and IPv6 policy rules and routes.
    "ip -6 rule del pref 10000 && ip rule del pref 10000",
    "ip rule add pref 10050 fwmark 7 lookup 610 protocol 97",
    "ip -6 route flush table 611 && ip -6 route flush table 610",
    "ip route add unreachable 192.0.2.0/24 table 611 proto 97",
];
const OWN: &str = "10.71.1.50/24";
const FORWARDING: &str = "echo 0 > /proc/sys/net/ipv4/ip_forward; echo 0 > /proc/sys/net/ipv6/conf/all/forwarding";

// accepts: 002-44
#[test]
fn external_changes_to_the_kernel_state_are_repaired_and_reported() {
    require!(PRODUCT);
    let world = World::new("drift", Profile::CLEAN);
    let (client, london, tokyo) = (&world.sites.client, &world.sites.london, &world.sites.tokyo);
    let create =
        ["services", "create", "--target-peer", "tokyo", "--requires-interface", "--desired-ipv4", OWN, "--wait"];
    let made: serde_json::Value = world.cluster.operator.json(&create).unwrap();
    let name = made["interface_name"].as_str().unwrap().to_owned();
    assert!(link(london, &name).is_some_and(|l| l.contains(OWN)), "the interface has its address");
    world.wait_until_carried(DEADLINE);

    // Once an agent has had to turn forwarding on, its rules keep strangers from using that.
    for host in [london, tokyo] {
        host.sh(FORWARDING).unwrap();
        wait("the uplink is closed", DEADLINE, || {
            host.sh("nft list chain inet arctic_iptun strangers | grep -q ipv4")?;
            host.sh("grep -q 1 /proc/sys/net/ipv6/conf/all/forwarding && grep -q 1 /proc/sys/net/ipv4/ip_forward")?;
            is_carried(client)
        });
    }

    let of_interface = [
        format!("ip link set {name} down"),
        format!("ip address del {OWN} dev {name} && ip address add 10.71.1.77/24 dev {name}"),
        format!("ip link set {name} address 02:00:00:00:00:77 && ip link set {name} mtu 1300"),
        format!("ip link del {name}"),
        "ip link del arctic-tun0".to_owned(),
        "ip link set arctic-tun0 down".to_owned(),
        "ip route flush table 611".to_owned(),
        "ip address del 251.97.0.0/32 dev arctic-tun0".to_owned(),
        format!("{FORWARDING}; echo 0 > /proc/sys/net/ipv4/conf/to-client/arp_ignore"),
    ];
    let edits = EDITS.into_iter().map(str::to_owned).chain(of_interface);
    let at_london = edits.map(|edit| (london, &world.cluster.london, edit));
    let at_tokyo = [(tokyo, &world.cluster.tokyo, FORWARDING.to_owned())];
    for (host, agent, edit) in at_london.chain(at_tokyo) {
        let (before, repairs_before) = (confirmed_state(host, &name), repairs(agent));
        host.sh(&edit).unwrap();
        let took = wait(&edit, DEADLINE, || {
            let now = state(host, &name);
            ensure!(now == before, "{}", difference(&before, &now));
            ensure!(repairs(agent) > repairs_before, "the repair was not logged");
            is_carried(client)
        });
        println!("{host}: {edit}: repaired in {took:?}");
    }
    // With the liveness set flushed, the rules capture nothing until the agent's next heartbeat refills it.
    london.sh("nft flush set inet arctic liveness").unwrap();
    wait("traffic is carried again", DEADLINE, || is_carried(client));
}

/// Returns the lines between the first and the last difference, which also shows lines that have moved or occur twice.
fn difference(before: &str, now: &str) -> String {
    let (before, now) = (Vec::from_iter(before.lines()), Vec::from_iter(now.lines()));
    let start = before.iter().zip(&now).take_while(|(old, new)| old == new).count();
    let (before, now) = (&before[start..], &now[start..]);
    let end = before.iter().rev().zip(now.iter().rev()).take_while(|(old, new)| old == new).count();

    let missing = before[..before.len() - end].iter().map(|line| format!("\n- {line}"));
    let more = now[..now.len() - end].iter().map(|line| format!("\n+ {line}"));
    String::from_iter(missing.chain(more))
}
