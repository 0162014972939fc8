//! Checks a policy before anything is written, so that no site is connected without it.

use super::{
    ClusterFile, Diagnostic, Live, Peer, TextSpan,
    read::{Reader, Rules},
};
use arctic_core::{
    model::{
        POLICY_RULES_MAX, PeerId, Policy, PolicyError, PolicyPeer, PublicKey, SigningKey, nearest,
        relations::{refuses_everything, short_digest},
        same_name,
    },
    wire::record::RECORD_MAX_BYTES,
};
use std::{collections::BTreeSet, sync::LazyLock};

/// Parses rules without an agent. Any name counts as a peer, because a file need not list all peers.
pub(super) fn parse_offline<'a>(lines: impl IntoIterator<Item = &'a str>) -> Result<Policy, PolicyError> {
    static KEY: LazyLock<PublicKey> = LazyLock::new(|| SigningKey::from_seed([0; 32]).public());
    Policy::parse(lines, &|name| {
        // The parser takes an IP address for a peer's name unless that peer is restricted. Every name is found here, so
        // the id is made restricted, and an address is then read as a network.
        let id = PeerId::from_bytes(u128::from(short_digest(name)).to_le_bytes()).restricted();
        Ok((id, PolicyPeer { name: name.to_owned(), public_key: *KEY }))
    })
}

fn parsed(rules: &[String]) -> Option<Policy> {
    parse_offline(rules.iter().map(String::as_str)).ok()
}

pub fn allows_nothing(rules: &[String]) -> bool {
    parsed(rules).as_ref().is_some_and(refuses_everything)
}

/// Returns the names and ids of peers in the rules.
pub fn names_in(rules: &[String]) -> BTreeSet<String> {
    let peers = parsed(rules).unwrap_or_default().peers.into_values();
    peers.filter(|peer| peer.network().is_none()).map(|peer| peer.name).collect()
}

/// Checks that each name in the cluster's policy will stand for one peer once the file has been applied.
pub fn check_policy_names(file: &ClusterFile, live: &Live) -> Result<(), String> {
    let known = &names_in(live.policy.as_deref().unwrap_or_default()) | &names_in(&live.rules_with_ids);
    for name in names_in(&live.respelled(&file.policy, true).unwrap_or_default()) {
        let members =
            live.peers.iter().filter(|peer| same_name(&peer.name, &name) || name.parse() == Ok(peer.id)).count();
        let is_listed = file.peers.iter().any(|peer| same_name(&peer.name, &name));
        // A peer that joins with this file may be named by its id.
        let is_known = name.parse::<PeerId>().is_ok() || known.iter().any(|other| same_name(other, &name));
        match members {
            _ if is_listed => {}
            0 if !is_known => {
                return Err(format!("the policy names `{name}`, which is neither in the file nor a member"));
            }
            2.. => return Err(format!("the policy names `{name}`, but several members have that name")),
            _ => {}
        }
    }
    Ok(())
}

impl Reader<'_> {
    pub(super) fn check_policy_limits(&mut self, rules: &[String], place: TextSpan) {
        let bytes = parsed(rules).map_or(0, |policy| serde_json::json!(policy).to_string().len());
        if rules.len() > POLICY_RULES_MAX {
            self.error(
                place,
                format!("a policy has at most {POLICY_RULES_MAX} rules; list several networks or peers in one rule"),
            );
        } else if bytes > RECORD_MAX_BYTES && self.rules != Rules::Backup {
            let (size, limit) = (bytes.div_ceil(1024), RECORD_MAX_BYTES / 1024);
            self.error(place, format!("the policy takes {size} KiB when it is stored, and the limit is {limit} KiB"));
        }
    }

    /// Only the cluster can tell whether it has a member that the file does not list, so this is no error.
    pub(super) fn warn_of_mistyped_names(&mut self, rules: &[String], peers: &[Peer], place: TextSpan) {
        for name in names_in(rules).iter().filter(|name| !peers.iter().any(|peer| same_name(&peer.name, name))) {
            if let Some(meant) = nearest(name, peers.iter().map(|peer| peer.name.as_str())) {
                let text = format!("the policy names `{name}`, which this file does not list");
                self.found.push(Diagnostic::warning(place, text).suggest(Some(format!("did you mean `{meant}`?"))));
            }
        }
    }
}
