//! Finds out which nftables expressions the kernel supports safely.

use super::{Batch, DELTABLE, NEWRULE, NEWTABLE, add_table, expressions};
use crate::{
    netlink::{NLM_F_ACK, NLM_F_CREATE, Netlink, attribute, attributes},
    netlink_socket::text,
};
use arctic_core::wire::ip::TCP;
use arctic_host::kernel::{
    ANSWERS_GROUP, Action, Base, Chain, ChainKind, DeliverySupport, Expression, Family, Hook, KernelError, Label,
    Match, Origin, RefusedRules, Rule, Table, VERDICTS_GROUP,
};
use std::collections::BTreeSet;

pub(super) const TABLE: &str = "arctic_probe";

/// Returns the nftables expressions that Arctic needs and the kernel does not support, even after trying to load their
/// modules.
pub(crate) fn lacks(netlink: &Netlink) -> Result<BTreeSet<Expression>, KernelError> {
    let mut lacking = BTreeSet::new();
    if !supports(netlink, &Expression::ALL)? {
        for expression in Expression::ALL {
            if !supports(netlink, &[expression])? {
                lacking.insert(expression);
            }
        }
    }
    if !lacking.contains(&Expression::Socket) && !has_socket_fix(netlink)? {
        lacking.insert(Expression::Socket);
    }
    Ok(lacking)
}

/// Returns whether the kernel supports these expressions. They are tried in an unreachable chain, in a table that the
/// same transaction deletes again.
fn supports(netlink: &Netlink, tried: &[Expression]) -> Result<bool, KernelError> {
    let rules = tried.iter().map(|expression| match expression {
        Expression::Socket => Rule::new([Match::TransparentSocket], Action::Accept, ""),
        Expression::Tproxy => {
            let to = (std::net::Ipv4Addr::LOCALHOST, 1).into();
            Rule::new([Match::Protocol(TCP)], Action::Tproxy(to), "")
        }
        Expression::Masquerade => Rule::new([], Action::Masquerade, ""),
        Expression::SourceNat => Rule::new([Match::Family(Family::V4)], Action::KeepSource(Family::V4), ""),
    });
    accepts(netlink, rules.collect())
}

pub(crate) fn has_tftp_helper(netlink: &Netlink) -> bool {
    matches!(accepts(netlink, vec![Rule::new([], Action::FollowTftp, "")]), Ok(true))
}

/// Lets the kernel validate tables, without installing them.
pub(crate) fn try_tables(netlink: &Netlink, tables: [Table; 2]) -> Result<Result<(), RefusedRules>, KernelError> {
    for table in tables.map(|table| Table { name: TABLE, ..table }) {
        let mut batch = Batch::new();
        add_table(&mut batch, &table);
        batch.add(NEWTABLE, NLM_F_ACK, TABLE, |w| w.string(1, TABLE));

        match batch.send(netlink, "trying the rules") {
            Err(error) if matches!(error.errno, Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EINVAL)) => {
                let expression = expression_names(&table).into_iter().find(|name| is_unknown(netlink, name));
                return Ok(Err(RefusedRules { expression, error }));
            }
            tried => tried?,
        }
    }
    Ok(Ok(()))
}

fn expression_names(table: &Table) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for rule in table.chains.iter().flat_map(|chain| &chain.rules) {
        let encoded = expressions(rule, false);
        names.extend(attributes(&encoded).filter_map(|(_, expression)| attribute(expression, 1)).map(text));
    }
    names
}

/// Tries an expression without its arguments. The kernel looks up the name before it misses those.
fn is_unknown(netlink: &Netlink, expression: &str) -> bool {
    let chain = Chain { name: "probe".to_owned(), base: None, rules: vec![] };
    let mut batch = Batch::new();
    add_table(&mut batch, &Table { name: TABLE, sets: vec![], chains: vec![chain] });
    batch.add(NEWRULE, NLM_F_CREATE | NLM_F_ACK, expression, |w| {
        w.string(1, TABLE);
        w.string(2, "probe");
        w.nested(4, |w| w.nested(1, |w| w.string(1, expression)));
    });

    batch.send(netlink, "trying an expression").is_err_and(|e| e.is_missing())
}

pub(crate) fn has_connection_labels(netlink: &Netlink) -> Result<bool, KernelError> {
    match accepts(netlink, vec![Rule::new([Match::Label(Label::Carried)], Action::Label(Label::Carried), "")]) {
        Err(e) if e.errno == Some(libc::EOPNOTSUPP) => Ok(false),
        known => known,
    }
}

pub(crate) fn delivery_support(netlink: &Netlink) -> Result<DeliverySupport, KernelError> {
    let has = |action| match accepts(netlink, vec![Rule::new([], action, "")]) {
        Err(e) if e.is_forbidden() => Ok(false),
        known => known,
    };
    Ok(DeliverySupport {
        can_log: has(Action::Report { group: VERDICTS_GROUP })?,
        can_rewrite: has(Action::SetSource(Family::V4, Origin::Probe))?,
    })
}

/// Fails if no rule can pass SYN-ACKs to the proxy. The kernel only validates the rule, so this commits no transaction.
pub(crate) fn check_handing_over(netlink: &Netlink) -> Result<(), KernelError> {
    let rules = vec![Rule::new([Match::TransparentSocket], Action::HandOver { group: ANSWERS_GROUP }, "")];
    trial_of(rules).send(netlink, "checking whether nftables can pass SYN-ACKs to the proxy")
}

pub(crate) fn can_count(netlink: &Netlink) -> Result<bool, KernelError> {
    accepts(netlink, vec![Rule::new([], Action::Count("probe".to_owned()), "")])
}

/// Returns whether any table has a flowtable.
pub(crate) fn has_flowtable(netlink: &Netlink) -> Result<bool, KernelError> {
    Ok(!list_flowtables(netlink)?.is_empty())
}

/// Returns the interfaces whose arriving packets a flowtable may forward.
pub(crate) fn flowtable_interfaces(netlink: &Netlink) -> Result<BTreeSet<String>, KernelError> {
    let listed = list_flowtables(netlink)?;
    let devices = listed.iter().filter_map(|message| attribute(super::content::field(message, 3)?, 3));
    Ok(devices.flat_map(attributes).filter(|(kind, _)| *kind == 1).map(|(_, name)| text(name)).collect())
}

fn list_flowtables(netlink: &Netlink) -> Result<Vec<crate::netlink::Message>, KernelError> {
    /// The subsystem of nftables, and `NFT_MSG_GETFLOWTABLE`.
    const GET_FLOWTABLE: u16 = (10 << 8) | 23;
    let all_families = [0; 4];
    netlink.list(GET_FLOWTABLE, crate::netlink::NLM_F_DUMP, "listing flowtables", |w| w.raw(&all_families))
}

fn trial_of(rules: Vec<Rule>) -> Batch {
    let (name, chain) = (TABLE, Chain { name: "probe".to_owned(), base: None, rules });
    let mut batch = Batch::new();
    add_table(&mut batch, &Table { name, sets: vec![], chains: vec![chain] });
    batch.add(DELTABLE, NLM_F_ACK, name, |w| w.string(1, name));
    batch
}

fn accepts(netlink: &Netlink, rules: Vec<Rule>) -> Result<bool, KernelError> {
    match trial_of(rules).commit(netlink, "checking which nftables expressions the kernel supports") {
        Err(e) if e.is_missing() => Ok(false),
        done => done.map(|()| true),
    }
}

/// Returns whether the kernel has commit 743b83f15d40 of May 2022, without which `socket` in an output chain can cause a
/// panic. Distributions backport such fixes, so the kernel's version does not tell. However, the same commit makes the
/// kernel refuse `socket` in a postrouting chain.
///
/// The kernel checks hooks only for rules that outlive their transaction. The first rule therefore keeps all packets from
/// the second until the table is deleted.
fn has_socket_fix(netlink: &Netlink) -> Result<bool, KernelError> {
    let attempted = "checking whether the nftables expression `socket` is safe on this kernel";
    let rules = vec![Rule::new([], Action::Accept, ""), Rule::new([Match::TransparentSocket], Action::Accept, "")];
    let base = Some(Base { kind: ChainKind::Filter, hook: Hook::Postrouting, priority: 0 });
    let mut batch = Batch::new();
    add_table(
        &mut batch,
        &Table { name: TABLE, sets: vec![], chains: vec![Chain { name: "hook".to_owned(), base, rules }] },
    );
    batch.add(NEWTABLE, NLM_F_ACK, TABLE, |w| w.string(1, TABLE));
    match batch.commit(netlink, attempted) {
        Err(e) if e.errno == Some(libc::EOPNOTSUPP) => return Ok(true),
        other => other?,
    }
    let mut batch = Batch::new();
    batch.add(DELTABLE, NLM_F_ACK, TABLE, |w| w.string(1, TABLE));
    batch.commit(netlink, attempted).map(|()| false)
}
