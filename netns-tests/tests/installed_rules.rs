//! Tests how the nftables tables are written to the kernel and kept alive there.

use crate::support::{Namespace, in_namespace, sh};
use arctic_host::kernel::{
    Kernel, RENEWING_PRIORITY,
    testing::{
        gateways::{also_target, source, typical},
        text::nft_text,
    },
};
use arctic_linux::LinuxKernel;
use std::{collections::BTreeSet, net::UdpSocket};

/// Returns the chains as nft lists them, without the tests of a family or a protocol, which nft leaves out if others imply them.
fn chains() -> Vec<String> {
    let implied = r"s/meta nfproto ipv[46] (tproxy|ip|icmpv6|ct original ip)/\1/; s/meta l4proto tcp (.*tcp [sdf])/\1/; s/(th|tcp|udp) ([sd]port)/\2/g";
    let listed = sh(&format!(r"nft -s list ruleset | sed -n '/^\tchain/,/^\t}}/p' | sed -E '{implied}'"));
    listed.lines().map(str::to_owned).collect()
}

/// Returns the number of the transaction that this function commits.
fn next_generation() -> u32 {
    let echoed = sh("nft --echo --handle 'add table ip counting; delete table ip counting'");
    echoed.split("new generation ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok()).expect("a generation")
}

#[test]
fn the_snapshots_show_the_rules_that_are_installed() {
    for (name, ruleset) in typical() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, nft_text(&ruleset.program())).unwrap();
        let by_text = Namespace::new();
        by_text.sh(&format!("nft -f {}", file.path().display()));
        let shown = by_text.run(chains);

        in_namespace(move || async move {
            LinuxKernel::open().unwrap().replace_tables(&ruleset).await.unwrap();
            let installed = chains();
            let different =
                Vec::from_iter(installed.iter().zip(&shown).filter(|(installed, shown)| installed != shown));
            assert!(installed == shown && !shown.is_empty(), "{name}: {different:#?}");
        });
    }
}

#[test]
fn an_operator_finds_the_route_early_in_a_short_listing() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let [(_, source), (_, target), ..] = typical();
        for ruleset in [target, source] {
            kernel.replace_tables(&ruleset).await.unwrap();
            let lines = sh("nft list ruleset").lines().count();
            assert!(lines <= 490, "{lines} lines");
        }

        for table in ["arctic", "arctic_iptun"] {
            let listed = sh(&format!("nft list table inet {table}"));
            assert!(
                listed.lines().take(120).any(|line| line.contains("10.71.2.0/24") && line.contains("svc_")),
                "{listed}"
            );
        }
    });
}

#[test]
fn every_typical_source_names_its_route_within_a_hundred_lines() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        for (name, ruleset) in typical().into_iter().filter(|(name, _)| *name != "target") {
            kernel.replace_tables(&ruleset).await.unwrap();
            let route = ruleset.captures[0].dest.unwrap().to_string();
            for table in ["arctic", "arctic_iptun"] {
                let listed = sh(&format!("nft list table inet {table}"));
                assert!(listed.lines().take(100).any(|line| line.contains(&route)), "{name}: {listed}");
            }
        }
    });
}

#[test]
fn a_rewrite_replaces_every_rule_but_keeps_the_hooks_and_what_the_maps_have_learned() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let handles = |pattern: &str| {
            let listed =
                sh(&format!("nft -a list table inet arctic_iptun | grep -P '{pattern}.*handle' | grep -o '[0-9]*$'"));
            BTreeSet::from_iter(listed.lines().map(str::to_owned))
        };
        let first = also_target(source(&["10.71.2.0/24"]));
        kernel.replace_tables(&first).await.unwrap();
        sh("nft add element inet arctic_iptun clients4 '{ 251.97.0.7 timeout 1h : 10.71.9.9 }'");

        let changed = also_target(source(&["10.71.2.0/24", "10.71.4.0/24", "10.71.6.0/23", "240.0.0.0/4"]));
        for (ruleset, damage) in [(&first, "true"), (&changed, "true"), (&changed, "nft flush table inet arctic_iptun")]
        {
            let chains = handles(r"^\tchain");
            let rules = handles(r"^\t\t");
            sh(damage);
            kernel.replace_tables(ruleset).await.unwrap();

            assert_eq!(kernel.read_owned().await.unwrap().tables, Some(kernel.fingerprint(ruleset)));
            assert!(chains.is_subset(&handles(r"^\tchain")) && rules.is_disjoint(&handles(r"^\t\t")));
            assert!(sh("nft list map inet arctic_iptun clients4").contains("10.71.9.9"));
        }
    });
}

#[test]
fn only_the_agent_renews_its_liveness_without_a_transaction_behind_a_firewall_that_drops_everything() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        kernel.replace_tables(&source(&["10.71.2.0/24"])).await.unwrap();
        let elements = || sh("nft list sets").matches(" expires ").count();
        sh("nft 'flush set inet arctic liveness; flush set inet arctic_iptun liveness'");

        // This thread gives up its privileges, and then imitates the agent's datagram as far as it may.
        let forger = std::thread::spawn(|| {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            assert!(socket2::SockRef::from(&socket).set_priority(RENEWING_PRIORITY).is_err());
            socket.send_to(&[], socket.local_addr().unwrap()).unwrap();
        });
        forger.join().unwrap();
        assert_eq!(elements(), 0);

        for hook in ["prerouting", "input", "output", "postrouting"] {
            sh(&format!(
                "nft 'table inet wall {{ chain {hook} {{ type filter hook {hook} priority -1000; drop; }}; }}'"
            ));
        }
        let before = next_generation();
        kernel.feed_liveness().await.unwrap();
        assert_eq!(elements(), 4);
        assert_eq!(next_generation(), before + 1);

        sh("ip address flush dev lo && nft 'flush set inet arctic liveness; flush set inet arctic_iptun liveness'");
        kernel.feed_liveness().await.unwrap();
        assert_eq!(elements(), 4, "a host without a loopback address needs transactions");
    });
}
