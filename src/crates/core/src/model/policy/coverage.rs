//! Decides whether several rules together match all that another rule matches.

use super::{PolicyRule, Ports};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The most comparisons for one policy, because any member can publish one. It is enough for 1,000 `allow` rules beside
/// 1,000 `deny` rules, with two networks each.
const STEPS_MAX: usize = 8_000_000;

/// The traffic for one network and a list of ports.
pub(super) type Area<'a> = (IpNet, &'a Ports);

pub(super) fn areas(rule: &PolicyRule) -> impl Iterator<Item = Area<'_>> {
    let everywhere = [Ipv4Net::default().into(), Ipv6Net::default().into()].into_iter().filter(|_| rule.to.is_empty());
    rule.to.iter().copied().chain(everywhere).map(|network| (network, &rule.ports))
}

/// A search for whether rules cover some traffic, with a limit on its work. Past the limit, it reports nothing as covered.
pub(super) struct Search {
    steps_left: usize,
}

impl Search {
    pub(super) fn new() -> Self {
        Self { steps_left: STEPS_MAX }
    }

    fn spend(&mut self, steps: usize) -> bool {
        self.steps_left = self.steps_left.saturating_sub(steps);
        self.steps_left > 0
    }

    pub(super) fn covers<'a>(
        &mut self,
        areas: impl IntoIterator<Item = &'a Area<'a>>,
        (network, ports): Area<'_>,
    ) -> bool {
        let near = areas
            .into_iter()
            .take_while(|_| self.spend(1))
            .filter(|(net, _)| net.contains(&network) || network.contains(net));
        let near: Vec<Area<'_>> = near.copied().collect();
        let whole: Vec<&Ports> =
            near.iter().filter(|(net, _)| net.contains(&network)).map(|(_, ports)| *ports).collect();
        if self.covers_ports(&whole, ports) {
            return true;
        }
        let halves = network.subnets(network.prefix_len() + 1).ok().filter(|_| whole.len() < near.len());
        halves.is_some_and(|mut halves| halves.all(|half| self.covers(&near, (half, ports))))
    }

    fn covers_ports(&mut self, lists: &[&Ports], wanted: &Ports) -> bool {
        if lists.iter().any(|list| list.is_any()) {
            return true;
        }
        let mut given: Vec<(u32, u32)> = lists.iter().flat_map(|list| spans(list)).collect();
        given.sort_unstable();
        !wanted.is_any()
            && spans(wanted).all(|(start, end)| {
                let extend =
                    |reached: u32, (from, to): &(u32, u32)| if *from <= reached { reached.max(*to) } else { reached };
                self.spend(given.len()) && given.iter().fold(start, extend) >= end
            })
    }
}

/// Returns each entry as a half-open range of numbers that combine the protocol and the port. Port 0 cannot be written in
/// a rule, so `tcp/1-65535` equals `tcp`.
fn spans(ports: &Ports) -> impl Iterator<Item = (u32, u32)> {
    ports.entries().map(|(protocol, range)| {
        let (base, range) = (u32::from(protocol) << 16, range.unwrap_or(1..=u16::MAX));
        (base + u32::from(*range.start()), base + u32::from(*range.end()) + 1)
    })
}
