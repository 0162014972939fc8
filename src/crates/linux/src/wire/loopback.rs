//! The policy rule that routes a program's segments of a proxied connection to this host, where the proxy's socket gets them.

use crate::{
    routing::route::{self, LOOPBACK_INDEX},
    rtnl::{Rtnl, address_family},
};
use arctic_host::kernel::{Family, KernelError, LOOPBACK, MarkMask};
use rtnetlink::packet_route::{
    route::{RouteHeader, RouteMessage, RouteScope, RouteType},
    rule::{RuleAction, RuleAttribute, RuleMessage},
};

/// The protocol number of the rule and its route. It differs from that of a gateway's, whose reconciler would delete them.
pub(crate) const RULE_PROTOCOL: u8 = 96;
const TABLE: u32 = 620;
/// Precedes the rules of other programs. The lower numbers stay free for rules that are added without a priority.
const PRIORITY: u32 = 8;

fn local_route(family: Family) -> RouteMessage {
    let route = route::builder(family, TABLE).protocol(RULE_PROTOCOL.into()).scope(RouteScope::Host);
    route.kind(RouteType::Local).output_interface(LOOPBACK_INDEX).build()
}

/// Returns a rule that has all attributes except the mark, and so also identifies the rule of an earlier `FWMARK_MASK`.
fn unmarked_rule(family: Family) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(family);
    rule.header.table = RouteHeader::RT_TABLE_UNSPEC;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::Protocol(RULE_PROTOCOL.into()),
        RuleAttribute::Table(TABLE),
        RuleAttribute::Iifname(LOOPBACK.to_owned()),
    ];
    rule
}

fn allowing(errors: &[i32], result: Result<(), KernelError>) -> Result<(), KernelError> {
    result.or_else(|e| if e.errno.is_some_and(|errno| errors.contains(&errno)) { Ok(()) } else { Err(e) })
}

/// Adds the route and the rule, unless they exist.
pub(crate) fn install(rtnl: &Rtnl, family: Family, mask: MarkMask) -> Result<(), KernelError> {
    let attempted = || format!("routing proxied {} connections to this host", family.name());
    allowing(&[libc::EEXIST], rtnl.change(attempted(), |handle| handle.route().add(local_route(family)).execute()))?;

    let mut rule = unmarked_rule(family);
    rule.attributes.extend([RuleAttribute::FwMark(super::mark(mask)), RuleAttribute::FwMask(mask.bits())]);
    let added = rtnl.change(attempted(), |handle| {
        let mut request = handle.rule().add();
        *request.message_mut() = rule;
        request.execute()
    });
    allowing(&[libc::EEXIST], added)
}

pub(crate) fn remove(rtnl: &Rtnl, family: Family) -> Result<(), KernelError> {
    let absent = [libc::ENOENT, libc::ESRCH, libc::EAFNOSUPPORT, libc::EOPNOTSUPP];
    let attempted = || "deleting the policy rule of proxied connections".to_owned();
    allowing(&absent, rtnl.change(attempted(), |handle| handle.rule().del(unmarked_rule(family)).execute()))?;
    allowing(&absent, rtnl.change(attempted(), |handle| handle.route().del(local_route(family)).execute()))
}
