//! Decides from the config file what an agent must prove before it gets a request (cli.md §5).

use crate::cli::config::{ClusterEntry, Config};
use arctic_core::model::Endpoint;

/// The facts about a request that decide how it must be protected.
#[derive(Clone, Copy, Default)]
pub(crate) struct Purpose<'a> {
    /// Whether the request needs no credential, as a health check or a bootstrap.
    pub is_public: bool,
    /// The credential that authenticates the request, directly or through its access token.
    pub client_id: Option<&'a str>,
    /// Whether the CLI chose this agent because the one that the operator selected does not respond.
    pub is_failover: bool,
}

pub(crate) enum Requirement<'a> {
    /// The agent must own a key that is pinned for the cluster with this key in the config file. The module
    /// `restricted` then decides what a restricted member may get.
    Member(&'a str, &'a ClusterEntry),
    /// No key is known for the agent, but the operator relies on TLS, so the request must not fall back to plain HTTP.
    Encryption,
    /// The request uses TLS if the agent offers it.
    Nothing,
}

/// `is_local` says that the agent runs on this host, and `is_pinning` that the command is one that pins keys.
pub(crate) fn requirement<'a>(
    config: &'a Config,
    agent: &Endpoint,
    purpose: Purpose<'_>,
    is_local: bool,
    is_pinning: bool,
) -> Requirement<'a> {
    let client_id = purpose.client_id.filter(|_| !purpose.is_public);
    let of_credential = client_id.and_then(|id| config.holder_of(id));
    // An operator who sets up the agent of this host again does not need to confirm its new key.
    let at_address = config.cluster_at(agent).filter(|_| !(is_pinning && is_local));
    let Some((key, cluster)) = of_credential.or_else(|| config.clusters.get_key_value(at_address?)) else {
        let is_exempt = purpose.is_public || is_local || is_pinning;
        return if config.has_pins() && !is_exempt { Requirement::Encryption } else { Requirement::Nothing };
    };
    let mut listed = cluster.peers.iter().filter(|peer| peer.addresses().contains(agent)).peekable();
    let was_never_pinned =
        listed.peek().is_some() && listed.all(|p| !p.is_restricted() && !cluster.pinned_keys.contains_key(&p.peer_id));
    if cluster.pinned_keys.is_empty() || was_never_pinned && !purpose.is_failover {
        return Requirement::Nothing;
    }
    Requirement::Member(key, cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "clusters:
      pinned:
        client_id: cli_pinned
        pinned_keys: {peer_a: key}
        peers: [{peer_id: peer_a, endpoints: [a]}, {peer_id: peer_b, endpoints: [b]}]
      released:
        client_id: cli_released
        peers: [{peer_id: peer_c, endpoints: [c]}]";

    fn required(agent: &str, purpose: Purpose<'_>, is_local: bool, is_pinning: bool) -> &'static str {
        match requirement(&Config::parse(CONFIG).unwrap(), &agent.parse().unwrap(), purpose, is_local, is_pinning) {
            Requirement::Member(..) => "member",
            Requirement::Encryption => "encryption",
            Requirement::Nothing => "nothing",
        }
    }

    fn credential(client_id: &str) -> Purpose<'_> {
        Purpose { client_id: Some(client_id), ..Purpose::default() }
    }

    #[test]
    fn the_credential_of_a_pinned_cluster_goes_only_to_its_members_at_any_address() {
        for agent in ["a", "c", "unlisted"] {
            for (is_local, is_pinning) in [(false, false), (true, true)] {
                assert_eq!(required(agent, credential("cli_pinned"), is_local, is_pinning), "member");
            }
        }
    }

    #[test]
    fn a_listed_agent_without_a_pin_can_be_selected_but_is_no_target_of_a_failover() {
        let selected = credential("cli_pinned");
        assert_eq!(required("b", selected, false, false), "nothing");
        assert_eq!(required("b", Purpose { is_failover: true, ..selected }, false, false), "member");
        assert_eq!(required("c", Purpose { is_failover: true, ..credential("cli_released") }, false, false), "nothing");
    }

    #[test]
    fn a_token_follows_the_pin_of_the_address_and_is_encrypted_to_an_unlisted_host() {
        let token = Purpose::default();
        assert_eq!(["a", "c", "x"].map(|at| required(at, token, false, false)), ["member", "nothing", "encryption"]);
        assert_eq!(required("x", token, true, false), "nothing");
        assert_eq!(required("x", Purpose { is_public: true, ..credential("cli_pinned") }, false, false), "nothing");
    }

    #[test]
    fn pinning_again_needs_the_old_key_unless_the_agent_runs_on_this_host() {
        assert_eq!(required("a", Purpose::default(), false, true), "member");
        assert_eq!(required("a", Purpose::default(), true, true), "nothing");
        assert_eq!(required("x", Purpose::default(), false, true), "nothing");
    }
}
