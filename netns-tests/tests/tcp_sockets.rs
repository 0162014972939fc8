//! Tests how the kernel's sockets of the `tcp` transport are configured (dataplane.md §2).

use std::io::{ErrorKind, Read, Write};

use netns_tests::bulk;
use netns_tests::interfaces::sysctl;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, World, wait};

use crate::kcp::{assert_echoes, open_echo_at};

const DOWNLOAD_BYTES: u64 = 10_000_000;

#[test]
fn both_peers_use_bbr_whatever_the_hosts_default_is_also_on_reused_connections() {
    require!(PRODUCT);
    let world = World::prepared("bbr", Profile::CLEAN, |sites| {
        for gateway in [&sites.london, &sites.tokyo] {
            gateway.sysctl("net/ipv4/tcp_congestion_control", "reno").unwrap();
        }
    });
    let sites = &world.sites;
    wait("one connection has carried two downloads", DEADLINE, || {
        bulk::download_whole(&sites.client, at(SERVER, BULK_PORT), "reno", DOWNLOAD_BYTES)?;
        for (gateway, counter) in [(&sites.london, "bytes_received:"), (&sites.tokyo, "bytes_acked:")] {
            let sockets = gateway.sh("ss -HtinO state established")?;
            let bytes = |socket: &str| socket.split(counter).nth(1)?.split(' ').next()?.parse::<u64>().ok();
            let reused = sockets.lines().find(|socket| bytes(socket) > Some(2 * DOWNLOAD_BYTES));
            let Some(reused) = reused else { anyhow::bail!("{sockets}") };
            assert!(reused.contains(" bbr "), "{reused}");
        }
        Ok(())
    });
}

/// Gives one peer a new address, and asserts that open flows over `tcp` are reset while one over `kcp` goes on.
fn assert_only_tcp_flows_end_with_the_address_of(is_source: bool) {
    let world = World::new(if is_source { "source-moves" } else { "target-moves" }, Profile::CLEAN);
    let (london, tokyo) = (&world.sites.london, &world.sites.tokyo);
    let (moving, other, old, far) =
        if is_source { (london, tokyo, "10.71.0.1", "10.71.0.2") } else { (tokyo, london, "10.71.0.2", "10.71.0.1") };
    let [idle, mut busy, mut by_kcp] = [SERVER, SERVER, SERVER_DIRECT].map(|server| open_echo_at(&world, server));
    other.ip(&format!("route add 10.71.9.9/32 dev to-{moving}")).unwrap();
    moving.ip(&format!("addr add 10.71.9.9/32 dev to-{other}")).unwrap();
    moving.ip(&format!("addr del {old}/30 dev to-{other}")).unwrap();
    moving.ip(&format!("route add {far}/32 dev to-{other} src 10.71.9.9")).unwrap();
    busy.write_all(b"never arrives").unwrap();
    assert_echoes(&mut by_kcp);
    for mut flow in [idle, busy] {
        assert_eq!(flow.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn flows_are_reset_if_the_source_peer_gets_a_new_address() {
    require!(PRODUCT);
    assert_only_tcp_flows_end_with_the_address_of(true);
}

#[test]
fn flows_are_reset_if_the_target_peer_gets_a_new_address() {
    require!(PRODUCT);
    assert_only_tcp_flows_end_with_the_address_of(false);
}

#[test]
fn sacks_are_delayed_while_a_service_exists_unless_the_operator_chose_a_delay() {
    const DELAY: &str = "net/ipv4/tcp_comp_sack_delay_ns";
    const PERCENT: &str = "net/ipv4/tcp_comp_sack_rtt_percent";
    require!(PRODUCT);
    let world = World::prepared("sacks", Profile::CLEAN, |sites| sites.london.sysctl(DELAY, "500000").unwrap());
    let (sites, operator) = (&world.sites, &world.cluster.operator);
    let wait_for = |wanted: [&str; 2]| {
        wait("the delays of SACKs", DEADLINE, || {
            let delays = [sysctl(&sites.london, DELAY)?, sysctl(&sites.tokyo, DELAY)?];
            anyhow::ensure!(delays == wanted, "{delays:?}");
            Ok(())
        });
    };
    world.wait_until_carried(DEADLINE);
    wait_for(["500000", "4000000"]);
    // A kernel without this setting always uses 5 %.
    if std::path::Path::new("/proc/sys").join(PERCENT).exists() {
        wait("the delay is bounded by the RTT", DEADLINE, || {
            let percent = sysctl(&sites.tokyo, PERCENT)?;
            anyhow::ensure!(percent == "5", "{percent}");
            Ok(())
        });
    }

    sites.london.sysctl(DELAY, "1000000").unwrap();
    wait_for(["4000000", "4000000"]);

    for service in operator.json::<Vec<serde_json::Value>>(&["services", "list"]).unwrap() {
        operator.ok(&["services", "delete", service["id"].as_str().unwrap(), "--yes"]).unwrap();
    }
    wait_for(["1000000", "1000000"]);
}
