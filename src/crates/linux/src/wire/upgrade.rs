//! Removes what an agent of 0.7.0 has installed for the inline connections that it proxies.
//!
//! In an upgrade, those connections stay with the old process. Their rules must stay too, until that process has ended.

use super::filter::{self, Direction, Place};
use crate::{
    netlink::Netlink,
    nft,
    routing::route::{self, LOOPBACK_INDEX},
    rtnl::{Rtnl, address_family},
};
use arctic_host::kernel::{Family, KernelError, LOOPBACK, inline};
use rtnetlink::packet_route::{
    route::{RouteHeader, RouteScope, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

/// The protocol number of its policy rule and of that rule's route.
pub(crate) const RULE_PROTOCOL: u8 = 96;
const ROUTE_TABLE: u32 = 620;
const RULE_PRIORITY: u32 = 8;
const CHAINS: [&str; 3] = ["prerouting", "output", "proxied"];
/// No rule leads to these any more, but one of their rules keeps conntrack on.
const TAKING_CHAINS: [&str; 2] = ["to_peer", "take"];

pub(crate) fn remove_proxy(netfilter: &Netlink, traffic_control: &Netlink, rtnl: &Rtnl) -> Result<(), KernelError> {
    Family::BOTH.into_iter().try_for_each(|family| remove_policy_rule(rtnl, family))?;
    if nft::has_chain(netfilter, inline::TABLE, TAKING_CHAINS[0])? {
        nft::inline::remove_chains(netfilter, &TAKING_CHAINS)?;
    }

    if !nft::has_chain(netfilter, inline::TABLE, CHAINS[0])? {
        return Ok(());
    }
    filter::remove_at(traffic_control, Place { link: LOOPBACK_INDEX, direction: Direction::Egress })?;
    nft::inline::remove_chains(netfilter, &CHAINS)
}

fn remove_policy_rule(rtnl: &Rtnl, family: Family) -> Result<(), KernelError> {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(family);
    rule.header.table = RouteHeader::RT_TABLE_UNSPEC;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(RULE_PRIORITY),
        RuleAttribute::Protocol(RULE_PROTOCOL.into()),
        RuleAttribute::Table(ROUTE_TABLE),
        RuleAttribute::IifName(LOOPBACK.to_owned()),
    ];
    let route = route::builder(family, ROUTE_TABLE).protocol(RULE_PROTOCOL.into()).scope(RouteScope::Host);
    let route = route.kind(RouteType::Local).output_interface(LOOPBACK_INDEX).build();

    let attempted = || "deleting the policy rule of the connections that 0.7.0 has proxied".to_owned();
    unless_absent(rtnl.change(attempted(), |handle| handle.rule().del(rule).execute()))?;
    unless_absent(rtnl.change(attempted(), |handle| handle.route().del(route).execute()))
}

fn unless_absent(result: Result<(), KernelError>) -> Result<(), KernelError> {
    let absent = [libc::ENOENT, libc::ESRCH, libc::EAFNOSUPPORT, libc::EOPNOTSUPP];
    result.or_else(|e| if e.errno.is_some_and(|errno| absent.contains(&errno)) { Ok(()) } else { Err(e) })
}
