//! Runs the contract tests of `kernel::Kernel` against the real kernel. Each test has its own network namespace.

use crate::support::{Namespace, in_namespace, sh};
use arctic_host::kernel::{HostSetting, Kernel, Mac, testing::contract};
use arctic_linux::{LinuxKernel, tun::Tun};
use netns_tests::agent::arctic_binary;
use rustix::thread::{UnshareFlags, unshare_unsafe};

#[test]
fn the_linux_kernel_satisfies_the_contract() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        contract::run(&kernel).await;
        sh("ip link add lan0 type veth peer name lan1 && ip link set lan0 up && ip link set lan1 up");
        contract::run_interfaces(&kernel, "lan0").await;
        sh("ip link add link lan0 name eth0 type macvlan mode bridge && ip link set eth0 up");
        contract::run_interfaces(&kernel, "eth0").await;
    });
}

#[test]
fn the_contract_holds_in_a_container_whose_interface_is_a_macvlan() {
    let (host, container) = (Namespace::new(), Namespace::new());
    host.sh("ip link add lan0 type veth peer name lan1 && ip link set lan0 up && ip link set lan1 up");
    host.sh(&format!("ip link add link lan0 name eth0 netns {} type macvlan mode bridge", container.id));
    container.sh("ip link set eth0 up");
    container.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let kernel = LinuxKernel::open().expect("netlink sockets open");
            contract::run_interfaces(&kernel, "eth0").await;
        });
    });
}

#[test]
fn a_neighbour_is_found_by_its_address_in_both_families() {
    let (near, far) = (Namespace::new(), Namespace::new());
    near.sh(&format!("ip link add lan0 type veth peer name lan1 netns {} && ip link set lan0 up", far.id));
    far.sh("ip link set lan1 address 02:00:00:00:00:07 && ip link set lan1 up && ip address add 192.0.2.7/24 dev lan1
            ip address add fd00:2::7/64 dev lan1 nodad");
    near.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let kernel = LinuxKernel::open().expect("netlink sockets open");
            for address in ["192.0.2.7", "fd00:2::7"] {
                let address = address.parse().expect("an address");
                contract::run_who_has(&kernel, "lan0", address, Mac([2, 0, 0, 0, 0, 7])).await;
            }
        });
    });
}

/// Makes `/proc/sys` read-only for this thread and its children, as it is in a container.
fn make_sysctls_read_only() {
    // SAFETY: only mounts are unshared, on which no memory or descriptor of other threads depends.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS) }.expect("mounts can be unshared (root)");
    sh("mount --make-rprivate / && mount --bind /proc/sys /proc/sys && mount -o remount,ro,bind /proc/sys");
}

#[test]
fn tunnel_and_interfaces_work_with_read_only_sysctls_that_are_already_set() {
    in_namespace(|| async {
        sh("ip link add lan0 type veth peer name lan1 && ip link set lan0 up && ip link set lan1 up
            sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2");
        make_sysctls_read_only();
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        contract::run_interfaces(&kernel, "lan0").await;
        Tun::create(1420).expect("the tunnel has its device");
        assert_eq!(kernel.set_forwarding(true, Default::default()).await, Ok(false));
        let held = kernel.hold_host_settings().await.expect("settings can be read");
        assert!(held.refused.contains(&HostSetting::ForwardingV6) && held.set.is_empty(), "{held:?}");
    });
    in_namespace(|| async {
        sh("ip link add lan0 type veth peer name lan1 && ip link set lan0 up && sysctl -qw net.ipv4.ip_forward=0");
        make_sysctls_read_only();
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        let refused =
            kernel.set_forwarding(true, Default::default()).await.expect_err("the host does not forward").to_string();
        assert!(refused.contains("--sysctl net.ipv4.ip_forward=1"), "{refused}");
    });
}

/// The agent does not reread its nftables tables if no other program has changed them. It must still notice another
/// program's change between two of its own updates.
#[test]
fn foreign_changes_to_the_tables_are_detected_at_any_time() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        let ruleset = contract::sample_rulesets().swap_remove(5);
        let written = Some(kernel.fingerprint(&ruleset));
        let tables = async || kernel.read_owned().await.expect("own state can be read").tables;
        for _ in 0..2 {
            kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
            for elsewhere in 0..3 {
                assert_eq!(tables().await, written);
                kernel.feed_liveness().await.expect("the liveness set is refreshed");
                sh(&format!("nft add table ip others{elsewhere}"));
            }
            sh("nft add chain inet arctic foreign");
            kernel.feed_liveness().await.expect("the liveness set is refreshed");
            assert_ne!(tables().await, written);
            assert_ne!(tables().await, written, "a second read also sees the change");
        }
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        sh("nft flush table inet arctic_iptun");
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        assert_eq!(tables().await, written);
    });
}

#[test]
fn an_agent_runs_in_an_unprivileged_container() {
    let (scratch, agent) = (tempfile::tempdir().expect("a directory"), arctic_binary().expect("the agent is built"));
    let (scratch, agent) = (scratch.path().display(), agent.display());
    let live = sh(&format!(
        "unshare --user --map-root-user --net sh -c '
            ip link set lo up
            DATA_DIR={scratch}/data RECOVERY_TOKEN_PATH={scratch}/token {agent} agent run >{scratch}/log 2>&1 & agent=$!
            for try in $(seq 600); do
                curl -sf -m 2 http://127.0.0.1:8080/livez && nft list tables | grep arctic_iptun && break
                kill -0 $agent || break
                sleep 0.1
            done
            kill $agent; wait $agent; cat {scratch}/log'"
    ));
    assert!(live.contains("table inet arctic_iptun"), "{live}");
}

// accepts: 001-17, 001-18, 002-44
#[test]
fn nft_lists_cidrs_literally_and_comments_with_the_route() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        let ruleset = contract::sample_rulesets().swap_remove(5);
        kernel.replace_tables(&ruleset).await.expect("the ruleset is accepted");
        let list = sh("nft list table inet arctic");
        println!("{list}");
        for capture in &ruleset.captures {
            let comment = format!("comment \"{capture}\"");
            assert!(list.contains(&comment), "{comment}");
            for net in capture.source.iter().chain(&capture.dest) {
                // nft omits the length of a host prefix, however the rule stores it.
                let shown =
                    if net.prefix_len() == net.max_prefix_len() { net.addr().to_string() } else { net.to_string() };
                assert!(list.contains(&format!("addr {shown} ")), "{shown}");
            }
        }
        let tunnel = sh("nft list table inet arctic_iptun");
        println!("{tunnel}");
        assert!(tunnel.contains("ip saddr 10.1.0.0/16 ip daddr 192.168.100.0/24"));
        println!("{}", sh("ip rule; ip -6 rule; ip route show table all | grep 610; true"));
    });
}

#[test]
fn a_setting_that_another_call_restores_is_reported_as_a_repair() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        let repaired = async || kernel.hold_host_settings().await.expect("settings can be read").set;
        for expected in [&[][..], &["net/ipv4/ip_forward = 1"]] {
            sh("sysctl -qw net.ipv4.ip_forward=0");
            kernel.set_forwarding(true, Default::default()).await.expect("forwarding can be turned on");
            assert_eq!(repaired().await, expected);
        }
        assert!(repaired().await.is_empty());
    });
}

#[test]
fn no_packet_without_a_socket_reaches_the_socket_expression_of_an_output_chain() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().expect("netlink sockets open");
        assert!(kernel.read_neighbours().await.expect("the kernel can be probed").lacks.is_empty());
        sh("test -z \"$(nft list tables)\"");
        kernel.replace_tables(&contract::sample_rulesets()[5]).await.expect("the ruleset is accepted");
        for table in ["arctic", "arctic_iptun"] {
            let rules = format!(
                "nft list table inet {table} | sed -n '/chain .*\\(output\\|answers\\)/,/^$/p' | grep -E 'socket (mark|transparent)'"
            );
            sh(&format!("{rules} && ! {rules} | grep -v 'skuid != [0-9]* socket'"));
        }
    });
}
