//! Finds the chains of the host's firewall that drop Arctic's traffic, by interpreting their rules for sample packets.
//!
//! Much about a sample packet is unknown, so each condition has three possible results. A chain is reported only if it
//! drops the packet whatever the unknown parts are. `ruleset` reads the rules, `evaluate` runs them, `iptables` knows the
//! matches of iptables-nft, and `values` holds partly known bytes.

mod evaluate;
mod iptables;
mod packet_rules;
mod ruleset;
mod values;

use super::{FAMILY_INET, GETRULE, NF_ACCEPT, NFPROTO_IPV4, NFPROTO_IPV6, content};
use crate::{
    legacy_iptables,
    netlink::{Message, Netlink},
};
use arctic_host::kernel::{
    Barrier, BarrierHook, Family, ForeignChain, Hook, KernelError, Obstacle, Sample, SampleStage, Taken,
};
use evaluate::Evaluation;
pub(crate) use packet_rules::{find_packet_rule, has_packet_rules};
use ruleset::{Base, ForeignRules, Id};

const HOOK_PREROUTING: u32 = 0;
const HOOK_INPUT: u32 = 1;
const HOOK_FORWARD: u32 = 2;
const HOOK_OUTPUT: u32 = 3;

/// A function that lists nftables objects with a netlink dump request. Its arguments are the message type, the address
/// family, and the attributes that select objects.
type Dump<'a> = &'a dyn Fn(u16, u8, &[u8]) -> Result<Vec<Message>, KernelError>;

/// Returns the chains of the host's firewall that are certain to drop each sample packet. If it finds none but the host
/// has an iptables-legacy filter table, it returns an error, because those rules cannot be read and might drop the
/// packets.
pub(crate) fn find(netlink: &Netlink, taken: &Taken) -> Result<Vec<Barrier>, KernelError> {
    let found = find_in(&|kind, family, filter| content::dump(netlink, kind, family, |w| w.raw(filter)), taken)?;
    if found.is_empty() {
        check_readable()?;
    }
    Ok(found)
}

pub(crate) fn check_readable() -> Result<(), KernelError> {
    if legacy_iptables::has_table("filter") {
        return Err(KernelError::new("checking the firewall", "the rules of iptables-legacy cannot be read"));
    }
    Ok(())
}

pub(crate) fn find_obstacles(netlink: &Netlink, samples: &[Sample]) -> Result<Vec<Obstacle>, KernelError> {
    if samples.is_empty() {
        return Ok(vec![]);
    }
    obstacles_in(&|kind, family, filter| content::dump(netlink, kind, family, |w| w.raw(filter)), samples)
}

/// Returns the base chains in which other programs can drop IP packets.
pub(crate) fn foreign_chains(netlink: &Netlink) -> Result<Vec<ForeignChain>, KernelError> {
    let dump: Dump<'_> = &|kind, family, filter| content::dump(netlink, kind, family, |w| w.raw(filter));
    let chain = |(Id { family, table, name }, base): (Id, Base)| {
        let family = match family {
            NFPROTO_IPV4 => Some(Family::V4),
            NFPROTO_IPV6 => Some(Family::V6),
            FAMILY_INET => None,
            _ => return None,
        };
        let hook = *Hook::ALL.get(base.hook as usize)?;
        Some(ForeignChain { family, table, name, hook, priority: base.priority, is_legacy: false, is_presumed: false })
    };
    let mut found = vec![];
    for (id, base) in ruleset::read_bases(dump, &["filter", "route"])? {
        // iptables leaves empty chains behind.
        if base.policy != NF_ACCEPT || has_rules(netlink, &id)? {
            found.extend(chain((id, base)));
        }
    }
    Ok(found)
}

/// Remembers for one generation of nftables whether another program has a chain of the type `route`. A firewall can have thousands
/// of chains, which are too many to list at each poll.
#[derive(Default)]
pub(crate) struct Rerouting(Option<(u32, bool)>);

impl Rerouting {
    pub(crate) fn has_chain(&mut self, netlink: &Netlink) -> Result<bool, KernelError> {
        let dump: Dump<'_> = &|kind, family, filter| content::dump(netlink, kind, family, |w| w.raw(filter));
        let generation = content::generation(netlink)?;
        let has_chain = match self.0 {
            Some((known, has_chain)) if known == generation => has_chain,
            _ => !ruleset::read_bases(dump, &["route"])?.is_empty(),
        };

        self.0 = Some((generation, has_chain));
        Ok(has_chain || legacy_iptables::has_table("mangle"))
    }
}

/// Returns whether ufw is enabled. Disabling it leaves its chains behind, but empty.
pub(crate) fn has_ufw(netlink: &Netlink) -> Result<bool, KernelError> {
    has_rules(netlink, &Id { family: NFPROTO_IPV4, table: "filter".to_owned(), name: "ufw-before-input".to_owned() })
}

fn has_rules(netlink: &Netlink, chain: &Id) -> Result<bool, KernelError> {
    let rules = content::dump(netlink, GETRULE, chain.family, |w| {
        w.string(1, &chain.table);
        w.string(2, &chain.name);
    })?;
    Ok(!rules.is_empty())
}

/// Returns the chains that are certain to drop each sample packet, among the nftables rules that `dump` lists.
pub(super) fn find_in(dump: Dump<'_>, taken: &Taken) -> Result<Vec<Barrier>, KernelError> {
    let samples: Vec<Sample> = taken.packets.iter().cloned().map(Sample::from).collect();
    Ok(obstacles_in(dump, &samples)?.into_iter().map(|found| found.barrier).collect())
}

fn obstacles_in(dump: Dump<'_>, samples: &[Sample]) -> Result<Vec<Obstacle>, KernelError> {
    let rules = ForeignRules::read(dump)?;
    let mut found = vec![];
    for (id, base) in rules.base_chains() {
        for (index, sample) in samples.iter().enumerate() {
            let Some(hook) = hook_for(sample, id.family, base) else { continue };
            let packet = &sample.packet;
            let ways = choices(&packet.enters_by).flat_map(|from| choices(&packet.leaves_by).map(move |to| (from, to)));
            let points: Option<Vec<_>> =
                ways.map(|(from, to)| Evaluation::new(&rules, id, base, sample, from, to).drop_point()).collect();
            // Report the latest of the interfaces' drop points, so that an accept rule put there overrides none of the earlier
            // rules.
            if let Some(at) = points.into_iter().flatten().max() {
                let family = match id.family {
                    NFPROTO_IPV4 => "ip",
                    NFPROTO_IPV6 => "ip6",
                    _ => "inet",
                };
                let barrier = Barrier { family, table: id.table.clone(), chain: id.name.clone(), hook, packet: index };
                found.push(Obstacle { barrier, is_output: base.hook == HOOK_OUTPUT, at });
            }
        }
    }
    Ok(found)
}

/// Returns the netfilter hook at which a sample packet traverses a base chain of the host's firewall, or `None` if it
/// does not.
fn hook_for(sample: &Sample, family: u8, base: Base) -> Option<BarrierHook> {
    let packet = &sample.packet;
    let hook = match (base.hook, packet.hook) {
        (HOOK_PREROUTING, _) => BarrierHook::Prerouting,
        (HOOK_INPUT, BarrierHook::Input) | (HOOK_FORWARD, BarrierHook::Forward) => packet.hook,
        (HOOK_OUTPUT, _) if sample.stage == SampleStage::Reinjected => packet.hook,
        _ => return None,
    };
    [FAMILY_INET, evaluate::family_of(packet)].contains(&family).then_some(hook)
}

/// Returns each interface that a sample packet of the firewall check may use, or a single `None` for an unknown
/// interface if the list is empty.
fn choices(interfaces: &[(u32, String)]) -> impl Iterator<Item = Option<&(u32, String)>> {
    interfaces.iter().map(Some).chain(interfaces.is_empty().then_some(None))
}
