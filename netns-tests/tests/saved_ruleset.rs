//! Saves Arctic's tables with `nft list ruleset` and loads them again, as many administrators do with their whole firewall.
//!
//! nft prints a rule from its bytecode, and may print one that it cannot read back, or that means something else. The tests use
//! this machine's nft. If `OTHER_NFT` names another version, each also loads what the other has saved.
//!
//! The folder `saved_ruleset` has what `nft list ruleset` printed beside each release, on a gateway with every kind of route.

use crate::support::{Namespace, in_namespace, sh};
use arctic_core::{model::ServiceId, routing::PublicSource};
use arctic_host::inline::WirePlan;
use arctic_host::kernel::{
    Capture, Cause, ClosedUplink, DeliverySupport, Family, Kernel, MarkMask, PublicUplink, Ruleset, Selector, Table,
    TcpEntry, Trace, inline,
    testing::{
        contract::{on_sample_host, sample_rulesets},
        gateways::{failing_closed, server, source},
    },
};
use arctic_linux::LinuxKernel;
use std::{collections::BTreeSet, fs, path::Path};

const DEFINITIONS: &str = include_str!("../../src/crates/host/src/kernel/program.rs");

fn samples() -> Vec<Ruleset> {
    let rulesets = sample_rulesets();
    let mut with_ports = rulesets[5].clone();
    let ports = ["tcp/443,udp/5060-5061", "icmp", "tcp/1-65535,udp"];
    with_ports.captures.iter_mut().skip(1).zip(ports).for_each(|(route, ports)| route.ports = ports.parse().unwrap());
    with_ports.captures.push(Capture { mark: 0, ..with_ports.captures[2].clone() });
    with_ports.guards = with_ports.captures.clone();
    with_ports.bridged = Family::BOTH.into();
    with_ports.own_networks = ["10.1.2.0/23", "192.168.100.0/25", "fd02::/61"].map(|net| net.parse().unwrap()).into();
    let service = with_ports.captures[0].service;

    let delivery = Some(DeliverySupport { can_log: true, can_rewrite: true });
    let proxied = |ruleset| {
        let mut proxied = Ruleset {
            has_tftp_helper: true,
            answers_early: true,
            has_labels: true,
            can_count: true,
            can_log: true,
            is_target: true,
            delivery,
            ..on_sample_host(ruleset)
        };
        proxied.public_sources.push(PublicSource {
            own: "172.16.0.2/32".parse().unwrap(),
            public: [198, 51, 100, 10].into(),
            server: [203, 0, 113, 20].into(),
        });
        proxied.carries_tcp_packets = true;
        proxied.holds = Vec::from_iter(
            proxied
                .captures
                .iter()
                .filter(|route| route.dest.is_some_and(|dest| dest.prefix_len() > 0))
                .take(2)
                .cloned(),
        );
        proxied.unrouted = vec!["10.71.6.0/23".parse().unwrap()];
        let (name, family) = ("wan0".to_owned(), Family::V4);
        proxied.public_uplinks.push(PublicUplink { name: name.clone(), family, clients: vec![] });
        proxied.closed_uplinks.push(ClosedUplink { name, family, towards: vec!["lan0".to_owned()] });
        proxied.exceptions.defaults.insert((service, 3));
        let by_port =
            Selector { ports: "udp/53".parse().unwrap(), interface: Some("br-lan.3".into()), ..Selector::default() };
        let causes = [Cause::DirectRoute(service, u32::MAX), Cause::Firewall, Cause::TargetDown, Cause::NameServer];
        proxied.exceptions.list.extend(causes.map(|cause| (by_port.clone(), cause)));
        proxied
    };
    let as_packets = |ruleset| Ruleset {
        entry: TcpEntry::Input,
        tcp_as_packets: [service].into(),
        has_flowtable: true,
        ..proxied(ruleset)
    };
    let only_tcp = Ruleset { entry: TcpEntry::ForwardOnlyTcp, ..proxied(with_ports.clone()) };
    let without_labels = Ruleset { has_labels: false, ..proxied(with_ports.clone()) };
    let several_networks = failing_closed(source(&["10.2.0.0/24", "10.4.0.0/16", "fd02::/64", "fd04::/48"]));
    let mut samples = vec![only_tcp, without_labels, several_networks, failing_closed(server())];
    for ruleset in [1, 3, 10, 11].map(|n| rulesets[n].clone()).into_iter().chain([with_ports]) {
        samples.extend([proxied(ruleset.clone()), as_packets(ruleset)]);
    }
    samples
}

/// Returns the tables with which `arctic test` follows a probe.
fn traces() -> Vec<Table> {
    let device = Some("arctic-tun0");
    let of_ends = |ends: [&str; 2]| {
        let ends = ends.map(|end| end.parse().unwrap());
        let forwarding = Trace::at_source(vec![], device, 6, ends).forwarding_request(ends[0], MarkMask::default(), 1);
        let at_target = |protocol| Trace::at_target(vec![], device, protocol, 40000, ends[1]);
        [forwarding, Trace::at_source(vec![], device, 17, ends), at_target(6), at_target(17)].map(|trace| trace.table())
    };
    [["10.1.0.2:40000", "10.2.0.2:443"], ["[fd01::2]:40000", "[fd02::2]:443"]].into_iter().flat_map(of_ends).collect()
}

/// Returns the lines of the ruleset, without what changes over time and without the spellings that a load changes.
fn listing(nft: &str) -> BTreeSet<String> {
    let same = concat!(
        r"s/ expires \w+//g; s/ ([0-9]+)-\1 / \1 /g; /^\s*flags (dynamic,)?timeout$/d; /^\s*size /d; ",
        r"s/meta nfproto ipv4 (ct original ip )/\1/; s/meta nfproto ipv6 (ct original ip6 )/\1/"
    );
    sh(&format!("set -e; listed=$({nft} -s list ruleset); printf %s \"$listed\" | sed -E '{same}'"))
        .lines()
        .map(str::to_owned)
        .collect()
}

fn programs() -> Vec<String> {
    ["nft".to_owned()].into_iter().chain(std::env::var("OTHER_NFT")).collect()
}

/// Loads a saved ruleset before the agent starts and beside it, and checks that the agent's rules then replace it.
async fn load_beside(kernel: &LinuxKernel, ruleset: &Ruleset, file: &Path) {
    for nft in programs() {
        // This also removes an inline server's table. nft 1.0 crashes on the sets that nft 1.1 has made for it.
        sh("nft flush ruleset");
        for _ in ["before the start", "beside the agent"] {
            sh(&format!("{nft} -f {}", file.display()));
            kernel.replace_tables(ruleset).await.unwrap();
            assert_eq!(kernel.read_owned().await.unwrap().tables, Some(kernel.fingerprint(ruleset)), "{file:?}");
        }
    }
}

/// Saves the ruleset of this thread's namespace with each nft, and loads it into an empty namespace with each. `check` gets that
/// namespace and both programs.
fn save_and_load(check: impl Fn(&Namespace, &str, &str)) {
    let programs = programs();
    let file = tempfile::NamedTempFile::new().unwrap();
    for saver in &programs {
        sh(&format!("{saver} list ruleset >{}", file.path().display()));
        for loader in &programs {
            let booted = Namespace::new();
            booted.sh(&format!("{loader} -f {}", file.path().display()));
            check(&booted, saver, loader);
        }
    }
}

#[test]
fn the_samples_have_every_kind_of_condition_and_action() {
    let tables = samples().into_iter().flat_map(|ruleset| ruleset.program()).chain(traces());
    // `early_acks` saves and loads this one beside a running agent.
    let tables = tables.chain([inline::table(&WirePlan::default(), MarkMask::default(), 0, &["lo".to_owned()].into())]);
    let rules = tables.flat_map(|table| table.chains).flat_map(|chain| chain.rules);
    let parts = rules.flat_map(|rule| {
        rule.matches
            .iter()
            .map(|m| ("Match", format!("{m:?}")))
            .chain(rule.actions().iter().chain([&rule.action]).map(|action| ("Action", format!("{action:?}"))))
            .collect::<Vec<_>>()
    });
    let name = |text: &str| text.split(|c: char| !c.is_alphanumeric()).next().unwrap().to_owned();
    let used = BTreeSet::from_iter(parts.map(|(kind, text)| (kind, name(&text))));
    for kind in ["Match", "Action"] {
        let (_, rest) = DEFINITIONS.split_once(&format!("pub enum {kind} {{\n")).unwrap();
        let lines = rest.lines().take_while(|line| *line != "}").map(str::trim_start);
        let variants = lines.filter(|line| line.starts_with(char::is_uppercase)).map(name);
        let unused = Vec::from_iter(variants.filter(|variant| !used.contains(&(kind, variant.clone()))));
        assert!(unused.is_empty(), "no sample has {kind}::{unused:?}");
    }
}

#[test]
fn the_agents_tables_load_unchanged_after_they_were_saved() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let has_tftp_helper = kernel.has_tftp_helper().await;
        for ruleset in samples() {
            kernel.replace_tables(&Ruleset { has_tftp_helper, ..ruleset }).await.unwrap();
            save_and_load(|booted, saver, loader| {
                let program = loader.to_owned();
                let (mut before, mut after) = (listing(loader), booted.run(move || listing(&program)));
                // The liveness elements expire while the test runs.
                let is_liveness = |line: &str| line.contains("= { ipv") || ["ipv4 }", "ipv6 }"].contains(&line.trim());
                [&mut before, &mut after].into_iter().for_each(|lines| lines.retain(|line| !is_liveness(line)));
                let (lost, new) = (&before - &after, &after - &before);
                assert!(before == after, "saved by {saver} and loaded by {loader}, {lost:#?} became {new:#?}");
            });
        }
    });
}

#[test]
fn a_ruleset_that_was_saved_beside_any_release_loads_and_is_replaced() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let has_tftp_helper = kernel.has_tftp_helper().await;
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/saved_ruleset");
        let files = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
        let present = format!("{}.nft", env!("CARGO_PKG_VERSION"));
        assert!(files.iter().any(|file| file.ends_with(&present)), "{present} is missing from {files:?}");

        // Between them, these have every chain: for TCP as packets, the proxy, a server and a kernel without labels.
        let samples = samples();
        let server = samples.iter().find(|ruleset| !ruleset.server_addresses.is_empty());
        for ruleset in samples.iter().rev().take(2).chain(server).chain(&samples[1..2]) {
            for file in &files {
                load_beside(&kernel, &Ruleset { has_tftp_helper, ..ruleset.clone() }, file).await;
            }
        }
    });
}

#[test]
fn a_ruleset_that_was_saved_with_other_routes_loads_and_is_replaced() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let many = Vec::from_iter((0..150).map(|n| format!("10.5.{n}.0/24")));
        let mut of_another_service = source(&many);
        of_another_service.captures.iter_mut().for_each(|route| route.service = ServiceId::from_bytes([7; 16]));

        let overlapping = [source(&["10.2.0.0/24", "10.4.0.0/24"]), source(&["10.2.0.0/16", "10.4.0.0/25"])];
        for [earlier, later] in [overlapping, [source(&many), of_another_service]] {
            kernel.replace_tables(&earlier).await.unwrap();
            sh(&format!("nft list ruleset >{}", file.path().display()));
            load_beside(&kernel, &later, file.path()).await;
        }
    });
}

#[test]
fn a_ruleset_that_was_saved_during_a_connection_test_loads() {
    in_namespace(|| async {
        let kernel = LinuxKernel::open().unwrap();
        let mut tracers = vec![];
        for table in traces() {
            let observer = kernel.observer().unwrap();
            tracers.push(observer.start_trace(table, MarkMask::default()).await.unwrap());
        }
        // There is nothing to compare, because a table with the flag `owner` disappears when the nft that has loaded it exits.
        save_and_load(|_, _, _| {});
    });
}
