//! Reconciles Arctic's policy routing: the rules, and the routes in the tables that they select.

use super::{route, rule};
use crate::rtnl::Rtnl;
use arctic_host::kernel::{Family, KernelError, PolicyChange, PolicyItem, PolicyRouting, PolicyRule};
use rtnetlink::packet_route::{route::RouteMessage, rule::RuleMessage};
use std::collections::BTreeSet;

/// Arctic's routes and policy rules as the kernel listed them, each with the `PolicyItem` that describes it. Several
/// kernel objects can have the same description, such as `UnknownRoute`.
#[derive(Default)]
pub(crate) struct Installed {
    routes: Vec<(PolicyItem, RouteMessage)>,
    rules: Vec<(PolicyItem, RuleMessage)>,
}

impl Installed {
    pub(crate) fn read(rtnl: &Rtnl) -> Result<Self, KernelError> {
        let mut installed = Self::default();
        for family in Family::BOTH {
            installed.routes.extend(route::read(rtnl, family)?);
            installed.rules.extend(rule::read(rtnl, family)?);
        }
        Ok(installed)
    }

    pub(crate) fn items(&self) -> BTreeSet<PolicyItem> {
        self.routes.iter().map(|(item, _)| *item).chain(self.rules.iter().map(|(item, _)| *item)).collect()
    }

    /// Deletes every route or policy rule in the kernel that `item` describes. It is not an error if another program
    /// has already deleted one.
    fn delete(&mut self, rtnl: &Rtnl, item: &PolicyItem) -> Result<(), KernelError> {
        let routes = self.routes.extract_if(.., |(i, _)| i == item).map(|(_, found)| route::delete(rtnl, item, &found));
        let rules = self.rules.extract_if(.., |(i, _)| i == item).map(|(_, found)| rule::delete(rtnl, item, &found));
        routes.chain(rules).try_for_each(|deleted| match deleted {
            Err(e) if e.is_missing() || e.errno == Some(libc::ESRCH) => Ok(()),
            other => other,
        })
    }
}

/// Makes Arctic's rules and routes match `policy`. This implements `kernel::Kernel::set_policy`.
pub(crate) fn set(rtnl: &Rtnl, policy: &PolicyRouting) -> Result<PolicyChange, KernelError> {
    let mut installed = Installed::read(rtnl)?;
    let change = PolicyChange::between(&installed.items(), &policy.items);
    for item in &change.added {
        match *item {
            PolicyItem::LocalDefault { family, table } => route::add_default(rtnl, family, table, None)?,
            PolicyItem::DeviceDefault { family, table, device } => {
                route::add_default(rtnl, family, table, Some(device))?;
            }
            PolicyItem::Rule { family, priority, rule } => match rule::add(rtnl, family, priority, rule) {
                // The kernel treats a copy of this rule with an extra `not`, `from`, `to` or `tos` as a duplicate.
                Err(e) if e.errno == Some(libc::EEXIST) => {
                    installed.delete(rtnl, &PolicyItem::Rule { family, priority, rule: PolicyRule::Unknown })?;
                    rule::add(rtnl, family, priority, rule)?;
                }
                added => added?,
            },
            PolicyItem::UnknownRoute { .. } => {}
        }
    }
    for item in &change.deleted {
        installed.delete(rtnl, item)?;
    }
    if policy.items.is_empty() {
        Family::BOTH.into_iter().try_for_each(|family| super::spare_routes::set(rtnl, family, None))?;
    }
    Ok(change)
}
