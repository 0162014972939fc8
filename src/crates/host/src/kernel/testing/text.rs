//! Writes tables in the language of nft, for snapshots. A namespace test checks that nft makes the agent's rules of this text.

use crate::kernel::{
    ANNOUNCED_FOR, Action, Chain, Covers, Elements, Family, FlowKey, Hook, JUDGED_FOR, Key, LIVENESS_TIMEOUT, Match,
    Origin, PROBED_CLIENT_OFFSET, RELEASED_FOR, Rule, Set, Table, VOUCHED_FOR, onward_network, sets,
};
use arctic_core::wire::ip::{TCP, UDP};
use ipnet::IpNet;
use std::{collections::BTreeSet, time::Duration};

pub fn nft_text(tables: &[Table]) -> String {
    let mut lines = vec![];
    for table in tables {
        lines.push(format!("table inet {} {{", table.name));

        let actions = table.chains.iter().flat_map(|chain| &chain.rules).flat_map(Rule::actions);
        lines.extend(BTreeSet::from_iter(actions.filter_map(object)));
        lines.extend(table.sets.iter().map(set));

        let in_output = table.chains_reached_from(&[Hook::Output]);
        lines.extend(table.chains.iter().map(|found| chain(found, in_output.contains(&found.name))));
        lines.push("}\n".to_owned());
    }
    lines.join("\n")
}

fn object(action: &Action) -> Option<String> {
    match action {
        Action::Count(name) => Some(format!("  counter {name} {{ }}")),
        Action::FollowTftp => Some(r#"  ct helper tftp { type "tftp" protocol udp; }"#.to_owned()),
        _ => None,
    }
}

fn set(Set { name, elements }: &Set) -> String {
    let address = |family: &Family| format!("{}_addr", nfproto(*family));
    let expiring = |key: String, after: Duration| (format!("{key}; timeout {}ms", after.as_millis()), vec![]);

    let keyword = if *elements == Elements::Released { "typeof" } else { "type" };
    let (declaration, elements) = match elements {
        Elements::Liveness => (expiring("nf_proto".into(), LIVENESS_TIMEOUT).0, vec!["ipv4, ipv6".to_owned()]),
        Elements::Lease => (expiring("nf_proto".into(), crate::inline::LEASE).0, vec!["ipv4, ipv6".to_owned()]),
        Elements::IcmpErrors => {
            ("inet_proto . ct_state".into(), vec!["icmp . related, ipv6-icmp . related".to_owned()])
        }
        Elements::NotForwarded => ("fib_addrtype".into(), vec!["local, broadcast, multicast".to_owned()]),
        Elements::Marks(marks) => ("mark".into(), marks.iter().map(|mark| format!("{mark:#010x}")).collect()),
        Elements::Interfaces(names) => ("ifname".into(), names.iter().map(|name| format!("{name:?}")).collect()),
        Elements::Networks(family, networks) => {
            (format!("{}; flags interval", address(family)), networks.iter().map(IpNet::to_string).collect())
        }
        Elements::PeersV4(peers) | Elements::PeersV6(peers) => {
            let family = if name == sets::PEERS_V4 { Family::V4 } else { Family::V6 };
            let sockets = peers.iter().map(|peer| format!("{} . {} . {}", peer.ip, protocol(peer.protocol), peer.port));
            (format!("{} . inet_proto . inet_service", address(&family)), sockets.collect())
        }
        Elements::Vouched(family) => expiring(format!("{} . inet_service . mark", address(family)), VOUCHED_FOR),
        Elements::Released => expiring("tcp sequence".into(), RELEASED_FOR),
        Elements::Judged(family) => {
            expiring(format!("{0} . inet_service . {0} . inet_service", address(family)), JUDGED_FOR)
        }
        Elements::Flows { key, timeout } => {
            let port = if key.has_port { " . inet_proto . inet_service" } else { "" };
            expiring(format!("{0} . {0}{port}", address(&key.family)), *timeout)
        }
        Elements::Addresses { family, addresses, timeout } => {
            let declaration = if timeout.is_zero() { address(family) } else { expiring(address(family), *timeout).0 };
            (declaration, addresses.iter().map(ToString::to_string).collect())
        }
        Elements::Pairs(family, pairs) => (
            format!("{0} . {0}", address(family)),
            pairs.iter().map(|(source, dest)| format!("{source} . {dest}")).collect(),
        ),
        Elements::Connections { family, timeout } => {
            expiring(format!("{0} . inet_service . {0} . inet_service", address(family)), *timeout)
        }
        Elements::Clients(family) => expiring(format!("{0} : {0}", address(family)), ANNOUNCED_FOR),
        Elements::Jumps { key, jumps } => {
            let declaration = match key {
                Key::Interface => "ifname : verdict".to_owned(),
                Key::Source(family, _) | Key::Dest(family, _) => format!("{} : verdict", address(family)),
                Key::SourceAndDest(family) => format!("{0} . {0} : verdict; flags interval", address(family)),
            };
            let entries = jumps.iter().map(|jump| match &jump.covers {
                Covers::Interface(name) => format!("{name:?} : jump {}", jump.chain),
                Covers::Net(net) => format!("{} : jump {}", net.network(), jump.chain),
                Covers::Nets(source, dest) => format!("{source} . {dest} : jump {}", jump.chain),
            });
            (declaration, entries.collect())
        }
    };

    let kind = if declaration.contains(" : ") { "map" } else { "set" };
    let elements =
        if elements.is_empty() { String::new() } else { format!(" elements = {{ {} }};", elements.join(", ")) };
    format!("  {kind} {name} {{ {keyword} {declaration};{elements} }}")
}

fn chain(chain: &Chain, is_in_output: bool) -> String {
    let mut lines = vec![format!("\n  chain {} {{", chain.name)];
    if let Some(base) = chain.base {
        let device = chain.ingress_interface().map(|name| format!(" device {name:?}")).unwrap_or_default();
        let hook = format!("type {:?} hook {}", base.kind, base.hook).to_lowercase();
        lines.push(format!("    {hook}{device} priority {}", base.priority));
    }

    for rule in &chain.rules {
        let conditions = rule.matches.iter().map(|found| condition(found, rule));
        let actions = rule.actions().iter().map(|found| action(found, rule));
        let mut line = Vec::from_iter(conditions.chain(actions)).join(" ");
        if is_in_output {
            line = line.replacen("socket ", "meta skuid != 4294967295 socket ", 1);
        }
        if !rule.comment.is_empty() {
            line = format!("{line} comment \"{}\"", rule.comment);
        }
        lines.push(format!("    {line}"));
    }
    lines.join("\n") + "\n  }"
}

fn condition(condition: &Match, rule: &Rule) -> String {
    let masked =
        |what: &str, mask: &u32, relation: &str, value: &u32| format!("{what} & {mask:#010x} {relation} {value:#010x}");
    let flags = "tcp flags & (fin | syn | rst | ack)";
    let of = |net: &IpNet| ip(Family::of(net.addr()));

    match condition {
        Match::Family(family) => format!("meta nfproto {}", nfproto(*family)),
        Match::Protocol(number) => format!("meta l4proto {}", protocol(*number)),
        Match::ProtocolIsNot(number) => format!("meta l4proto != {}", protocol(*number)),
        Match::Mark { value, mask } => masked("meta mark", mask, "==", value),
        Match::MarkIsNot { value, mask } => masked("meta mark", mask, "!=", value),
        Match::SocketMark { value, mask } => masked("socket mark", mask, "==", value),
        Match::ConnectionMark { value, mask } => masked("ct mark", mask, "==", value),
        Match::ConnectionMarkIsNot { value, mask } => masked("ct mark", mask, "!=", value),
        Match::Captured { mask } => format!("ct mark & {mask:#010x} @marks"),
        Match::NotCaptured { mask } => format!("ct mark & {mask:#010x} != @marks"),
        Match::Source(net) if matches!(rule.action, Action::SetSource(_, Origin::Probe)) => match net {
            IpNet::V4(net) => format!("meta nfproto != ipv6 @nh,96,16 {:#x}", net.addr().to_bits() >> 16),
            IpNet::V6(net) => {
                let bits = net.prefix_len();
                format!("meta nfproto != ipv4 @nh,64,{bits} {:#x}", net.addr().to_bits() >> (128 - bits))
            }
        },
        Match::Source(net) => format!("{} saddr {net}", of(net)),
        Match::SourceOutside(net) => format!("{} saddr != {net}", of(net)),
        Match::SourceIn(family, set) => format!("{} saddr @{set}", ip(*family)),
        Match::SourceLocal => "fib saddr type local".into(),
        Match::SourceNotLocal => "fib saddr type != local".into(),
        Match::Dest(net) => format!("{} daddr {net}", of(net)),
        Match::DestIn(family, set) => format!("{} daddr @{set}", ip(*family)),
        Match::FlowIn(key, set) => format!("{} @{set}", flow(*key)),
        Match::FlowNotIn(key, set) => format!("{} != @{set}", flow(*key)),
        Match::DestNotForwarded => "fib daddr type @not_forwarded".into(),
        Match::DestForwarded => "fib daddr type != @not_forwarded".into(),
        Match::SourcePort(port) => format!("th sport {port}"),
        Match::SourcePortBelow(port) => format!("th sport < {port}"),
        Match::DestPort(port) => format!("th dport {port}"),
        Match::DestPortIsNot(port) => format!("th dport != {port}"),
        Match::DestPortFrom(port) => format!("th dport >= {port}"),
        Match::DestPortTo(port) => format!("th dport <= {port}"),
        Match::PeerSocket(family) => {
            format!("{} daddr . meta l4proto . th dport @{}", ip(*family), sets::peers(*family))
        }
        Match::SocketUser(user) => format!("meta skuid {user}"),
        Match::HasSocket => "meta skuid != 4294967295".into(),
        Match::TransparentSocket => "socket transparent 1".into(),
        Match::EnteredBy(name) => format!("iifname {name:?}"),
        Match::EnteredByAnyOf(set) => format!("iifname @{set}"),
        Match::EnteredByBridge => r#"meta iifkind "bridge""#.into(),
        Match::EnteredFromOutside => r#"iifname != "lo""#.into(),
        Match::Forwarded => "iif != 0".into(),
        Match::LeavesBy(name) => format!("oifname {name:?}"),
        Match::NotEnteredBy(name) => format!("iifname != {name:?}"),
        Match::NotLeavingBy(name) => format!("oifname != {name:?}"),
        Match::LeavesByBridge => r#"meta oifkind "bridge""#.into(),
        Match::NeighbourDiscovery => "icmpv6 type 133-137".into(),
        Match::Reply => "ct direction reply".into(),
        Match::Original => "ct direction original".into(),
        Match::OpenedFrom(net) => format!("ct original {} saddr {net}", of(net)),
        Match::OpenedFromPort(port) => format!("ct original proto-src {port}"),
        Match::DestTranslated => "ct status dnat".into(),
        Match::SourceTranslated => "ct status snat".into(),
        Match::OriginalPackets(range) if range.start() == range.end() => format!("ct original packets {}", range.end()),
        Match::OriginalPackets(range) => format!("ct original packets {}-{}", range.start(), range.end()),
        Match::OriginalBytesTo(bytes) => format!("ct original bytes <= {bytes}"),
        Match::LongerThan(bytes) => format!("meta length > {bytes}"),
        Match::TcpOption(19) => "tcp option md5sig exists".into(),
        Match::TcpOption(number) => format!("tcp option {number} exists"),
        Match::HasDscp(Family::V4) => "ip dscp != cs0".into(),
        Match::HasDscp(Family::V6) => "ip6 dscp != cs0".into(),
        Match::EndsIn(family, set) => format!("{0} saddr . {0} daddr @{set}", ip(*family)),
        Match::ConnectionIn { family, set, is_reversed: false } => format!("{} @{set}", both_ends(*family)),
        Match::ConnectionIn { family, set, is_reversed: true } => {
            format!("{0} daddr . th dport . {0} saddr . th sport @{set}", ip(*family))
        }
        Match::TransportBytes { protocol: number, offset, bytes } => {
            let value = bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte));
            format!("meta l4proto {} @th,{},{} {value:#x}", protocol(*number), 8 * offset, 8 * bytes.len())
        }
        Match::UdpByteFrom { offset, value } => format!("meta l4proto udp @th,{},8 >= {value:#x}", 8 * offset),
        Match::NoLongerThan(bytes) => format!("meta length <= {bytes}"),
        Match::Carries(Family::V4, bytes) => format!("ip length {}", 20 + bytes),
        Match::Carries(Family::V6, bytes) => format!("ip6 length {bytes}"),
        Match::NotIdentified(Family::V4, id) => format!("ip id != {id}"),
        Match::NotIdentified(Family::V6, id) => format!("ip6 flowlabel != {id}"),
        Match::Identified(Family::V4, id) => format!("ip id {id}"),
        Match::Identified(Family::V6, id) => format!("ip6 flowlabel {id}"),
        Match::EnteredByNameWith(start) => format!("iifname \"{start}*\""),
        Match::Pushed => "tcp flags & psh == psh".into(),
        Match::Opening => format!("{flags} == syn"),
        Match::NotOpening => format!("{flags} != syn"),
        Match::Answering => format!("{flags} == syn | ack"),
        Match::Judged(family) => format!("{} @{}", both_ends(*family), sets::judged(*family)),
        Match::NotReleased => format!("tcp sequence != @{}", sets::RELEASED),
        Match::NotVouched(family) => format!("{} != @{}", server(*family), sets::vouched(*family)),
        Match::Label(label) => format!("ct label {}", label.number()),
        Match::NoLabel(label) => format!("ct label & {0} != {0}", label.number()),
        Match::Priority(priority) => format!("meta priority {:x}:0", priority >> 16),
        Match::PriorityIsNot(priority) => format!("meta priority != {:x}:0", priority >> 16),
        Match::Unconfirmed => "ct status ! confirmed".into(),
        Match::Confirmed => "ct status confirmed".into(),
        Match::Untracked => "ct state untracked".into(),
        Match::Invalid => "ct state invalid".into(),
        Match::Established => "ct state established,related".into(),
        Match::NotEstablished => "ct state invalid,related,new,untracked".into(),
        Match::Related => "ct state related".into(),
        Match::IcmpError => "meta l4proto . ct state @icmp_errors".into(),
        Match::NoIcmpError => "meta l4proto . ct state != @icmp_errors".into(),
        Match::FirstSeen => "ct state invalid,new".into(),
        Match::Alive => "meta nfproto @liveness".into(),
        Match::NotAlive => "meta nfproto != @liveness".into(),
    }
}

fn action(action: &Action, rule: &Rule) -> String {
    let set_bits = |what: &str, value: &u32, mask: &u32| format!("{what} set {what} & {:#010x} | {value:#010x}", !mask);
    let probed = u32::from(PROBED_CLIENT_OFFSET) * 8;

    match action {
        Action::Accept => "accept".into(),
        Action::Drop => "drop".into(),
        Action::Return => "return".into(),
        Action::Jump(chain) => format!("jump {chain}"),
        Action::Goto(chain) => format!("goto {chain}"),
        Action::JumpBy { map, key } => format!("{} vmap @{map}", map_key(*key)),
        Action::Untrack => "notrack".into(),
        Action::SetPriority(priority) => format!("meta priority set {:x}:0", priority >> 16),
        Action::Count(counter) => format!("counter name {counter:?}"),
        Action::NoteJudged(family) => format!("update @{} {{ {} }}", sets::judged(*family), both_ends(*family)),
        Action::RenewDest(family, set) => format!("update @{set} {{ {} daddr }}", ip(*family)),
        Action::RenewSource(family, set) => format!("update @{set} {{ {} saddr }}", ip(*family)),
        Action::Identify(Family::V4, id) => format!("ip id set {id}"),
        Action::Identify(Family::V6, id) => format!("@nh,16,16 set {id:#x}"),
        Action::ForgetSource(family, set) => format!("delete @{set} {{ {} saddr }}", ip(*family)),
        Action::NoteConnection(family, set) => format!("update @{set} {{ {} }}", both_ends(*family)),
        Action::ForgetConnection(family, set) => format!("delete @{set} {{ {} }}", both_ends(*family)),
        Action::NoteFlow(key, set) => format!("update @{set} {{ {} }}", flow(*key)),
        Action::RestoreAddresses(family) => {
            format!("{0} saddr set ct original {0} saddr {0} daddr set ct original {0} daddr", ip(*family))
        }
        Action::RestorePorts => "th sport set ct original proto-src th dport set ct original proto-dst".into(),
        Action::NoteReleased => format!("add @{} {{ tcp sequence }}", sets::RELEASED),
        Action::Vouch(family) => format!("update @{} {{ {} }}", sets::vouched(*family), server(*family)),
        Action::RenewLiveness => "update @liveness { meta nfproto } update @liveness { meta nfproto | ipv6 }".into(),
        Action::FollowTftp => r#"ct helper set "tftp""#.into(),
        Action::Label(label) => format!("ct label set {}", label.number()),
        Action::Mark { value, mask } => set_bits("meta mark", value, mask),
        Action::SetMark { value, mask } => set_bits("meta mark", value, mask) + " accept",
        Action::MarkConnection { value, mask } => set_bits("ct mark", value, mask),
        Action::Tproxy(to) => {
            format!("meta nfproto {} tproxy {} to {to}", nfproto(Family::of(to.ip())), ip(Family::of(to.ip())))
        }
        Action::TranslateTo(address) => format!("dnat {} to {address}", ip(Family::of(*address))),
        Action::TranslateFrom(address) => format!("snat {} to {address}", ip(Family::of(*address))),
        Action::KeepSource(family) => format!("snat {0} to {0} saddr", ip(*family)),
        Action::Masquerade if is_onward(rule) => "masquerade fully-random".into(),
        Action::Masquerade => "masquerade".into(),
        Action::HandOver { group } => format!("meta mark set ct mark log group {group} drop"),
        Action::Report { group } => format!("log group {group}"),
        Action::LearnClient(family) => {
            format!("update @{} {{ {1} daddr : {1} saddr }} drop", sets::clients(*family), ip(*family))
        }
        Action::SetSource(Family::V4, Origin::Probe) => format!("@nh,96,32 set @th,{probed},32 accept"),
        Action::SetSource(Family::V6, Origin::Probe) => format!("@nh,64,128 set @th,{probed},128 accept"),
        Action::SetSource(family, Origin::Announcement) => {
            format!("{0} saddr set {0} saddr map @{1} accept", ip(*family), sets::clients(*family))
        }
        Action::SetSource(family, Origin::Connection) => {
            format!("{0} saddr set ct original {0} saddr accept", ip(*family))
        }
        Action::ReturnToOpener(family) => format!("{0} daddr set ct original {0} saddr accept", ip(*family)),
        Action::Sequence(_) => unreachable!("sequences are not nested"),
    }
}

fn is_onward(rule: &Rule) -> bool {
    Family::BOTH.into_iter().any(|family| rule.matches.contains(&Match::Source(onward_network(family))))
}

fn map_key(key: Key) -> String {
    let netmask = |family: Family, bits| IpNet::new_assert(family.everything().addr(), bits).netmask();
    match key {
        Key::Interface => "iifname".into(),
        Key::Source(family, bits) => format!("{} saddr & {}", ip(family), netmask(family, bits)),
        Key::Dest(family, bits) => format!("{} daddr & {}", ip(family), netmask(family, bits)),
        Key::SourceAndDest(family) => format!("{0} saddr . {0} daddr", ip(family)),
    }
}

fn both_ends(family: Family) -> String {
    format!("{0} saddr . tcp sport . {0} daddr . tcp dport", ip(family))
}

fn flow(key: FlowKey) -> String {
    let port = if key.has_port { " . meta l4proto . th dport" } else { "" };
    format!("ct original {0} saddr . {0} daddr{port}", ip(key.family))
}

fn server(family: Family) -> String {
    format!("{} saddr . tcp sport . ct mark", ip(family))
}

fn protocol(number: u8) -> String {
    match number {
        TCP => "tcp".into(),
        UDP => "udp".into(),
        other => other.to_string(),
    }
}

fn ip(family: Family) -> &'static str {
    if family == Family::V4 { "ip" } else { "ip6" }
}

fn nfproto(family: Family) -> &'static str {
    if family == Family::V4 { "ipv4" } else { "ipv6" }
}
