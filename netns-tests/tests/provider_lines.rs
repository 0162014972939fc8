//! Lines as providers deliver them: translators, tunnels, devices without an address, and OpenWrt's names for them.

use std::io::{Read, Write};
use std::os::unix::{fs::PermissionsExt, net::UnixListener};
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use arctic_host::kernel::{
    Capture, Cause, Family, Kernel, PolicyRouting, RoutingLock, Ruleset, Selector, Tunnel, sample_rulesets,
};
use arctic_linux::{LinuxKernel, tun::Tun};
use netns_tests::agent::{Agent, AgentSettings, Cli, arctic_binary};
use netns_tests::company::Company;
use netns_tests::house::*;
use netns_tests::lab::{Host, Process};
use netns_tests::uplinks::wait_for_states;
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

use crate::bonded_internet::{GUIDE, cut};
use crate::support::{Namespace, in_namespace, sh};

/// Changes the second line of a bonded house, so that it has only IPv6 and is no uplink yet.
fn with_ipv6_line(house: House) -> House {
    house.router.ok(&["uplinks", "delete", "wanb", "--yes"]).unwrap();
    let carrier = "set -e; ip address add 2001:db8:c::1/64 dev to-router nodad; ip address add 2001:db8:d::1 dev lo";
    house.carriers[1].sh(carrier).unwrap();
    let router = "set -e; ip -4 address flush dev wanb; ip address add 2001:db8:c::2/64 dev wanb nodad
        ip route add default via 2001:db8:c::1 metric 1; nft insert rule inet firewall forward iifname line accept";
    house.router.host().sh(router).unwrap();
    house
}

fn start(host: &Host, command_line: &str) -> Process {
    let mut command = host.command("sh");
    command
        .args(["-c", &format!("exec {command_line}")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    host.spawn(command).unwrap()
}

/// Bonds a device of the router, and lets it take over, first under the guide's route and then under a fail-closed one.
fn assert_takes_over(house: &House, device: &str) {
    house.router.ok(&["uplinks", "add", device]).unwrap();
    wait_for_states(&house.router, &["active", "active"]).unwrap();
    cut(&house.carriers[0]);
    wait_for_states(&house.router, &["silent", "active"]).unwrap();
    wait_for_source(&house.laptop, WEB, SERVER);

    let services: Vec<Value> = house.router.json(&["services", "list"]).unwrap();
    let service = services[0]["id"].as_str().unwrap();
    house.router.ok(&["services", "update", service, "--no-fail-open", "--fail-closed", "--wait"]).unwrap();
    house.router.host().sh("conntrack -F").unwrap();
    wait_for_source(&house.laptop, WEB, SERVER);
    wait_for_source(&house.laptop, WEB_V6, SERVER_V6);
}

#[test]
fn a_464xlat_line_without_an_address_is_bonded_and_takes_over() {
    require!(PRODUCT);
    let house = with_ipv6_line(House::bonded("464xlat", "192.168.1", GUIDE).unwrap());
    let (router, carrier) = (house.router.host(), &house.carriers[1]);
    let translator = |host: &Host, network: &str, n| {
        let file = house.company.lab.scratch().join(format!("{host}.conf"));
        let settings = format!(
            "tun-device line\nipv4-addr {network}.2\nipv6-addr 2001:db8:e::{n}\nprefix 2001:db8:64::/96\nmap {network}.1 2001:db8:e::1\n"
        );
        std::fs::write(&file, settings).unwrap();
        host.sh(&format!("tayga -c {} --mktun && ip link set line up", file.display()))
            .expect("tayga: run scripts/setup");
        start(host, &format!("tayga -c {} --nodetach", file.display()))
    };
    let _translators = [translator(router, "192.0.0", 2), translator(carrier, "10.64.0", 3)];
    let nat64 = "set -e; ip route add 10.64.0.1 dev line; ip route add 2001:db8:64::/96 dev line
        ip route add 2001:db8:e::/64 via 2001:db8:c::2";
    carrier.sh(nat64).unwrap();
    let clat = "set -e; ip route add 2001:db8:e::1 dev line; ip route add default dev line metric 2048 mtu 1260
        nft insert rule inet firewall out oifname line snat ip to 192.0.0.1";
    router.sh(clat).unwrap();
    assert_takes_over(&house, "line");
}

#[test]
fn a_line_that_is_a_program_with_a_tun_device_is_bonded_and_takes_over() {
    require!(PRODUCT);
    // Only root can see which program has the device open.
    let house = with_ipv6_line(House::bonded_as_root("user-line", "192.168.1", GUIDE).unwrap());
    let (scratch, router, carrier) = (house.company.lab.scratch().display(), house.router.host(), &house.carriers[1]);
    // The control sockets of wireguard-go are named after the device, and are visible in all network namespaces.
    let names = ["wgl", "wgc"].map(|prefix| format!("{prefix}{}", std::process::id()));
    let ends = [(router, "2", "endpoint [2001:db8:d::1]:500"), (carrier, "1", "")];
    router.sh(&format!("umask 077; wg genkey >{scratch}/0.key; wg genkey >{scratch}/1.key")).unwrap();
    let mut programs = vec![];
    for (n, ((host, last, endpoint), name)) in ends.into_iter().zip(&names).enumerate() {
        programs.push(start(host, &format!("wireguard-go -f {name}")));
        wait("wireguard-go starts", DEADLINE, || host.sh(&format!("wg show {name}")).map(drop));
        let peer = format!("peer $(wg pubkey <{scratch}/{}.key) allowed-ips 0.0.0.0/0 {endpoint}", 1 - n);
        let configure = format!(
            "set -e; wg set {name} private-key {scratch}/{n}.key listen-port 500 {peer}
             ip address add 10.64.0.{last}/24 dev {name}; ip link set {name} up"
        );
        host.sh(&configure).unwrap();
    }
    router.ip(&format!("route add default dev {} metric 9", names[0])).unwrap();
    assert_takes_over(&house, &names[0]);
    names.iter().for_each(|name| _ = std::fs::remove_file(format!("/var/run/wireguard/{name}.sock")));
}

/// Tests a line that is one of the kernel's tunnels, without an agent. `create` makes the device `line` from the variables
/// `$local` and `$remote`, which are addresses of the family `outer`.
fn assert_outer_packets_pass(outer: Family, inner: Family, create: &'static str) {
    in_namespace(move || async move {
        let provider = Namespace::new();
        let pick = |family, v4: [&'static str; 2], v6| if family == Family::V4 { v4 } else { v6 };
        let [near, far] = pick(outer, ["198.18.0.2", "198.18.9.1"], ["2001:db8:1::2", "2001:db8:9::1"]);
        let [inside, server] = pick(inner, ["10.64.0.2", "192.0.2.1"], ["2001:db8:2::2", "2001:db8:f::1"]);
        let [gateway, length] = pick(outer, ["198.18.0.1", "24"], ["2001:db8:1::1", "64"]);
        let scratch = tempfile::tempdir().unwrap();
        let set_up = |local, remote, inside| {
            format!(
                "set -e; cd {}; local={local} remote={remote}; {create}; ip link set line up; ip address add {inside} dev line",
                scratch.path().display()
            )
        };
        sh(&format!(
            "set -e; ip link add wan up type veth peer name wan netns {}; ip address add {near}/{length} dev wan",
            provider.id
        ));
        provider.sh(&format!(
            "set -e; ip link set wan up; ip address add {gateway}/{length} dev wan; ip address add {far} dev lo"
        ));
        provider.sh(&format!("{}; ip route add {inside} dev line", set_up(far, near, server)));
        let everything = inner.everything();
        sh(&format!(
            "{}; ip route add default via {gateway}; ip route add {everything} dev line metric 2000",
            set_up(near, far, inside)
        ));

        let (kernel, tun) = (LinuxKernel::open().unwrap(), Tun::create(1420).unwrap());
        let sample = sample_rulesets().swap_remove(5);
        let route = |dest| Capture { source: None, dest: Some(dest), ..sample.captures[1].clone() };
        let routed = Ruleset {
            captures: Family::BOTH.map(|family| route(family.everything())).into(),
            tunnel: Some(Tunnel { device: tun.name().to_owned(), index: tun.index() }),
            ..sample.clone()
        };
        let closed = Ruleset { guards: routed.captures.clone(), ..routed.clone() };
        let narrow = [route(far.parse::<std::net::IpAddr>().unwrap().into())];
        let through_arctic = Ruleset { captures: [&narrow, &routed.captures[..]].concat(), ..routed.clone() };
        let outer_packets = kernel.read_outer_packets().await.unwrap();
        let (own, service) = (routed.mask.own(), routed.captures[0].service);
        let to_server = Selector::to(server.parse::<std::net::IpAddr>().unwrap().into());
        // The sender is a direct route's client, a program that is bound to the line, or the agent.
        for (ruleset, is_direct, mark, known, passes) in [
            (&routed, true, 0, &outer_packets, true),
            (&routed, false, 0, &outer_packets, true),
            (&closed, false, own, &outer_packets, true),
            (&closed, false, 0, &outer_packets, false),
            (&through_arctic, true, 0, &outer_packets, false),
            (&routed, true, 0, &vec![], false),
        ] {
            let mut adapted = Ruleset { outer_packets: known.clone(), ..ruleset.clone() };
            adapted.exceptions.list.extend(is_direct.then(|| (to_server.clone(), Cause::DirectRoute(service, 9))));
            kernel.set_policy(&PolicyRouting::needed_by(ruleset)).await.unwrap();
            kernel.replace_tables(&adapted).await.unwrap();
            let lock = RoutingLock::needed_by(ruleset, &[].into()).passing(ruleset, known);
            kernel.set_routing_lock(&lock).await.unwrap();
            let wait = if passes { format!("-w {}", DEADLINE.as_secs()) } else { "-W 0.3".to_owned() };
            let said = sh(&format!("conntrack -F; ping -c 1 {wait} -m {mark} -I line {server} || echo lost"));
            let guards = ruleset.guards.len();
            assert_eq!(!said.contains("lost"), passes, "{create}, {guards} guards, fwmark {mark}, {known:?}: {said}");
        }
    });
}

#[test]
fn outer_packets_pass_a_default_route_with_vxlan() {
    let vxlan = "ip link add line type vxlan id 1 local $local remote $remote dstport 4789";
    assert_outer_packets_pass(Family::V6, Family::V4, vxlan);
    assert_outer_packets_pass(Family::V4, Family::V4, vxlan);
}

#[test]
#[ignore = "it needs the modules of a stock kernel, so scripts/debian13-check runs it"]
fn outer_packets_pass_a_default_route_with_ds_lite_6in4_gre_and_wireguard() {
    use Family::{V4, V6};
    let wireguard = "umask 077; for end in $local $remote; do [ -e $end ] || wg genkey >$end; done; ip link add line type wireguard
        wg set line private-key $local listen-port 500 peer $(wg pubkey <$remote) allowed-ips 0.0.0.0/0 endpoint $remote:500";
    for (outer, inner, create) in [
        (V6, V4, "ip link add line type ip6tnl mode ipip6 local $local remote $remote dev wan"),
        (V4, V4, wireguard),
        (V4, V6, "ip link add line type sit local $local remote $remote dev wan"),
        (V4, V4, "ip link add line type ipip local $local remote $remote"),
        (V4, V4, "ip link add line type gre local $local remote $remote"),
        (V6, V4, "ip link add line type ip6gre local $local remote $remote"),
    ] {
        println!("{create}");
        assert_outer_packets_pass(outer, inner, create);
    }
}

/// Encodes an attribute of a ubus message.
fn attribute(kind: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(u32::from(kind) << 24 | (4 + value.len() as u32)).to_be_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn named(kind: u8, name: &str, value: &[u8]) -> Vec<u8> {
    let mut head = [&(name.len() as u16).to_be_bytes(), name.as_bytes()].concat();
    head.resize((head.len() + 1).next_multiple_of(4), 0);
    attribute(0x80 | kind, &[&head, value].concat())
}

/// Answers like ubusd and netifd on a router whose only interface is `wan`, with the given device while it is up.
fn serve_netifd(listener: UnixListener, device: Arc<Mutex<Option<&'static str>>>) {
    for mut client in listener.incoming().flatten() {
        let message = |kind, body: &[u8]| [&[0, kind, 0, 0, 0, 0, 0, 0], &attribute(0, body)[..]].concat();
        let text = |(name, value)| named(3, name, format!("{value}\0").as_bytes());
        let l3_device = device.lock().unwrap().map(|device| ("l3_device", device));
        let wan = [("interface", "wan"), ("proto", "pppoe")].into_iter().chain(l3_device).flat_map(text);
        let dump = named(1, "interface", &named(2, "", &Vec::from_iter(wan)));
        _ = client.write_all(&message(0, &[]));
        for reply in [attribute(3, &[0, 0, 0, 7]), attribute(7, &dump)] {
            _ = client.read(&mut [0; 256]);
            _ = client.write_all(&[message(2, &reply), message(1, &attribute(1, &[0; 4]))].concat());
        }
    }
}

#[test]
fn a_logical_name_of_openwrt_follows_its_device_and_gets_advice_for_uci() {
    require!(PRODUCT);
    let mut company = Company::new("netifd").unwrap();
    let router = company.lab.host("router").unwrap();
    company.connect(&router, 1).unwrap();
    let (scratch, device) = (company.lab.scratch(), Arc::new(Mutex::new(Some("to-internet"))));
    let (listener, shared) = (UnixListener::bind(scratch.join("ubus.sock")).unwrap(), device.clone());
    std::thread::spawn(move || serve_netifd(listener, shared));
    let (program, license) = (scratch.join("on-openwrt"), scratch.join("license.json"));
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -ec 'exec 9<{}; mount -t tmpfs none /var/run; ln -s /proc/self/fd/9 /var/run/ubus; exec {} agent run'\n",
        scratch.display(),
        arctic_binary().unwrap().display()
    );
    router.sh(&format!("cat >{} <<'END'\n{script}END", program.display())).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    let on_openwrt = AgentSettings { program: Some(program), as_root: true, ..AgentSettings::new(scratch, "router") };
    let _agent = Agent::start(&router, on_openwrt).unwrap();
    let cli = Cli::new(&router, &scratch.join("router-home")).unwrap();
    Vendor::find().unwrap().issue(&Grant::default(), &license).unwrap();

    let up = cli.run(&["up", "--license-file", license.to_str().unwrap(), "--uplinks", "wan,wanb"]).unwrap();
    assert!(up.stderr.contains("have a default route: wan (to-internet)"), "{}", up.stderr);
    assert_eq!(wait_for_states(&cli, &["untested"]).unwrap()[0]["device"], "to-internet");
    let twin = cli.run(&["uplinks", "add", "to-internet"]).unwrap();
    assert!(twin.stderr.contains("already the uplink wan"), "{}", twin.stderr);

    *device.lock().unwrap() = None;
    wait_for_states(&cli, &["down"]).unwrap();
    router.sh("ip link add pppoe-wan up type veth peer name far && ip link set far up && ip address add 100.64.0.2/24 dev pppoe-wan").unwrap();
    *device.lock().unwrap() = Some("pppoe-wan");
    wait_for_states(&cli, &["no_route"]).unwrap();
    let advice = cli.run(&["doctor"]).unwrap().stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(advice.contains("uci set network.wan.metric=1000"), "{advice}");
    router.ip("route add default via 100.64.0.1 metric 1000").unwrap();
    assert_eq!(wait_for_states(&cli, &["untested"]).unwrap()[0]["device"], "pppoe-wan");
}
