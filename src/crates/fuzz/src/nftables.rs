//! Fuzzes the code that reads netlink replies from nftables: errors, notifications, the fingerprint of Arctic's tables,
//! and the check of the host's firewall.
//!
//! The input is one netlink datagram.

use crate::Target;
use arctic_core::wire::ip::{TCP, UDP};
use arctic_host::kernel::{
    BarrierHook, Base, Chain, ChainKind, Hook, SamplePacket, TABLE_TCP, TABLE_TUNNEL, Table, Taken, sample_rulesets,
};
use arctic_linux::fuzzing::{Message, Writer, barriers, encode, fingerprint, messages, read_alone};
use std::collections::BTreeSet;

pub const TARGET: Target = Target { run, seeds };

const TABLE: &str = "filter";
const CHAIN: &str = "input";

/// Runs one fuzz input, and evaluates its nftables chains against sample packets. Returns the number of cases in which
/// a chain drops a packet.
fn run(input: &[u8]) -> usize {
    let listed: Vec<Message> = messages(input).collect();
    listed.iter().for_each(read_alone);

    let mut rewritten = Writer::default();
    for message in &listed {
        rewritten.message(message.kind, message.flags, message.sequence, |w| w.bytes.extend(&message.payload));
        rewritten.raw(&[]);
    }
    let reread: Vec<Message> = messages(&rewritten.bytes).collect();
    assert_eq!((reread.len(), fingerprint(&reread)), (listed.len(), fingerprint(&listed)));

    let found = barriers(&listed, &sample_packets());
    let is_ours = |table: &str| [TABLE_TCP, TABLE_TUNNEL].contains(&table);
    assert!(!found.iter().any(|barrier| is_ours(&barrier.table)), "Arctic reports its own table as a firewall");
    found.len()
}

fn sample_packets() -> Taken {
    let captured = SamplePacket {
        hook: BarrierHook::Input,
        protocol: TCP,
        source: "192.0.2.0/24".parse().unwrap(),
        dest: "198.51.100.7/32".parse().unwrap(),
        source_port: 40_000,
        dest_port: 443,
        is_reply: false,
        mark: 1,
        enters_by: vec![(2, "eth0".into())],
        leaves_by: vec![],
    };
    let forwarded = SamplePacket {
        hook: BarrierHook::Forward,
        protocol: UDP,
        source: "2001:db8::/32".parse().unwrap(),
        dest: "::/0".parse().unwrap(),
        is_reply: true,
        enters_by: vec![],
        leaves_by: vec![(3, "eth1".into())],
        ..captured.clone()
    };
    Taken { packets: vec![captured, forwarded] }
}

/// Returns the starting inputs for the nftables fuzzer. Each is a table of the host's firewall with an additional chain
/// that rejects everything.
fn seeds() -> Vec<Vec<u8>> {
    let input_chain = |name: &str, rules| {
        let base = Some(Base { kind: ChainKind::Filter, hook: Hook::Input, priority: 0 });
        Chain { name: name.into(), base, rules }
    };
    let table = |sets, rules| {
        let chains = vec![input_chain(CHAIN, rules), input_chain("closed", vec![])];
        [encode(&Table { name: TABLE, sets, chains }), rule("closed", "reject", |_| {})].concat()
    };
    let mut seeds = BTreeSet::new();

    // Add Arctic's own rules one at a time, because the evaluation of a chain stops at its first verdict.
    let ruleset = sample_rulesets().into_iter().find(|ruleset| ruleset.tunnel.is_some()).unwrap();
    for own in ruleset.program() {
        for rule in own.chains.iter().flat_map(|chain| &chain.rules) {
            let encoded = String::from_utf8_lossy(&table(vec![], vec![rule.clone()])).into_owned();
            let used_sets = own.sets.iter().filter(|set| encoded.contains(&set.name)).cloned().collect();
            seeds.insert(table(used_sets, vec![rule.clone()]));
        }
        seeds.insert([table(vec![], vec![]), encode(&Table { name: "other", ..own })].concat());
    }

    // Add expressions that only other programs write.
    let empty = table(vec![], vec![]);
    let matches =
        [("tcp", 0), ("udp", 0), ("multiport", 1), ("conntrack", 3), ("state", 0), ("mark", 1), ("addrtype", 1)];
    for (name, revision) in matches {
        let rule = rule(CHAIN, "match", |w| {
            w.string(1, name);
            w.be32(2, revision);
            w.bytes(3, &[0; 164]);
        });
        seeds.insert([&empty[..], &rule].concat());
    }
    for name in ["REJECT", "NFQUEUE", "MARK"] {
        seeds.insert([&empty[..], &rule(CHAIN, "target", |w| w.string(1, name))].concat());
    }
    let range = rule(CHAIN, "range", |w| {
        w.be32(1, 1);
        [3, 4].into_iter().for_each(|bound| w.nested(bound, |w| w.bytes(1, &[1, bound as u8])));
    });
    seeds.insert([&empty[..], &range].concat());
    seeds.insert([empty, refusal()].concat());
    seeds.into_iter().collect()
}

/// Encodes a rule with one expression. The attribute numbers come from `linux/netfilter/nf_tables.h`.
fn rule(chain: &str, expression: &str, data: impl FnOnce(&mut Writer)) -> Vec<u8> {
    const NEWRULE: u16 = (10 << 8) | 6;
    const FAMILY_INET: u8 = 1;
    let mut w = Writer::default();
    w.message(NEWRULE, 0, 0, |w| {
        w.raw(&[FAMILY_INET, 0, 0, 0]);
        w.string(1, TABLE);
        w.string(2, chain);
        w.nested(4, |w| {
            w.nested(1, |w| {
                w.string(1, expression);
                w.nested(2, data);
            });
        });
    });
    w.bytes
}

/// Encodes a netlink error that includes an explanation from the kernel.
fn refusal() -> Vec<u8> {
    const NLMSG_ERROR: u16 = 2;
    const CAPPED_WITH_ATTRIBUTES: u16 = 0x300;
    let mut w = Writer::default();
    w.message(NLMSG_ERROR, CAPPED_WITH_ATTRIBUTES, 1, |w| {
        w.raw(&(-22i32).to_ne_bytes());
        w.raw(&[0; 16]);
        w.string(1, "the expression is not valid");
    });
    w.bytes
}
