//! Describes an entry of the audit log in one sentence, which says who did what on which host.

use arctic_node::AuditEntry;

/// The action of an entry for `setPause`, whose one operation stands for opposite changes.
pub(super) fn pause_action(is_paused: bool, is_of_service: bool) -> &'static str {
    match (is_paused, is_of_service) {
        (true, false) => "pauseHost",
        (true, true) => "pauseService",
        (false, false) => "resumeHost",
        (false, true) => "resumeService",
    }
}

/// A verb in the infinitive and in the past tense.
struct Verb(&'static str, &'static str);

const ADD: Verb = Verb("add", "added");
const CHANGE: Verb = Verb("change", "changed");
const CREATE: Verb = Verb("create", "created");
const DELETE: Verb = Verb("delete", "deleted");
const PAUSE: Verb = Verb("pause", "paused");
const REMOVE: Verb = Verb("remove", "removed");
const RESUME: Verb = Verb("resume", "resumed");
const REVOKE: Verb = Verb("revoke", "revoked");

/// Returns what an action does. `name` is the name of its object, if that is known.
fn predicate(action: &str, name: Option<&str>, host: &str) -> Option<(Verb, String)> {
    let the = |noun: &str| name.map_or_else(|| format!("a {noun}"), |name| format!("the {noun} {name}"));
    // What belongs to the whole cluster is changed through a host, and not on it.
    let through = |what: &str| format!("{what} through {host}");
    Some(match action {
        "bootstrap" => (Verb("set up", "set up"), format!("the agent of {host}")),
        "syncCluster" => (Verb("sync", "synced"), format!("{host} with its peers")),
        "initCluster" => (Verb("initialize", "initialized"), format!("the cluster of {host}")),
        "takeLock" => (Verb("take or renew", "took or renewed"), through("the cluster lock")),
        "clearLock" => (Verb("release", "released"), through("the cluster lock")),
        "beginPendingConfirm" => (Verb("begin", "began"), format!("a change on {host} that must be confirmed")),
        "confirm" => (Verb("confirm", "confirmed"), through("the pending change")),
        "revokeToken" => (Verb("sign out", "signed out"), format!("of {host}")),
        "createCredential" => (CREATE, format!("{} on {host}", the("credential"))),
        "revokeCredential" => (REVOKE, through(&the("credential"))),
        "rotateSharedCredential" => (Verb("rotate", "rotated"), through("the shared credential")),
        "addPeer" => (ADD, through(&the("peer"))),
        "createInvitation" | "createCustomInvitation" => (CREATE, format!("an invitation on {host}")),
        "createRestrictedInvitation" => (CREATE, format!("an invitation for a restricted member on {host}")),
        "revokeInvitation" => (REVOKE, format!("an invitation on {host}")),
        "presentInvitation" => (Verb("redeem", "redeemed"), format!("an invitation for {host}")),
        "updatePeer" => (CHANGE, format!("the settings for {} on {host}", the("peer"))),
        "updateSelf" => (CHANGE, format!("the name or the endpoints of {host}")),
        "removeSelf" => (REMOVE, format!("{host} from the cluster")),
        "deletePeer" => (REMOVE, through(&the("peer"))),
        "setAdmission" => (CHANGE, through("the admission mode")),
        "approveHost" => (Verb("approve", "approved"), through(&the("waiting host"))),
        "rejectHost" => (Verb("reject", "rejected"), through(&the("waiting host"))),
        "addWebhook" => (ADD, through("a webhook")),
        "deleteWebhook" => (DELETE, through("a webhook")),
        "testWebhook" => (Verb("test", "tested"), format!("a webhook from {host}")),
        "setCaptureMode" => (CHANGE, format!("the capture mode of {host}")),
        "setPause" => (Verb("pause or resume", "paused or resumed"), format!("traffic on {host}")),
        "pauseHost" => (PAUSE, host.to_owned()),
        "resumeHost" => (RESUME, host.to_owned()),
        "pauseService" => (PAUSE, format!("{} on {host}", the("service"))),
        "resumeService" => (RESUME, format!("{} on {host}", the("service"))),
        "putUplink" => (Verb("set up", "set up"), format!("{} of {host}", the("uplink"))),
        "deleteUplink" => (DELETE, format!("{} of {host}", the("uplink"))),
        "createService" => (CREATE, through(&the("service"))),
        "replaceServices" => (Verb("replace", "replaced"), through("services")),
        "updateService" => (CHANGE, through(&the("service"))),
        "deleteService" => (DELETE, through(&the("service"))),
        "addRoutes" => (ADD, through(&format!("routes to {}", the("service")))),
        "updateRoute" => (CHANGE, through(name.unwrap_or("a route"))),
        "deleteRoute" => (DELETE, through(name.unwrap_or("a route"))),
        "updateSite" => (CHANGE, format!("the site settings of {host}")),
        "setGrant" => (CHANGE, through(&format!("the grant of {}", the("peer")))),
        "deleteGrant" => (REMOVE, through(&format!("the grant of {}", the("peer")))),
        "setPolicy" => (CHANGE, format!("the policy of {host}")),
        "setClusterPolicy" => (CHANGE, through("the policy of the cluster")),
        "updateLicense" => (Verb("replace", "replaced"), format!("the license of {host}")),
        _ => return None,
    })
}

/// Says how a peer was admitted, if `verb` is that of a join.
fn admission(verb: &str) -> Option<&'static str> {
    Some(match verb {
        "joinByLicense" => "it has the cluster's license",
        "joinByInvitation" => "it had an invitation",
        "joinByRestrictedInvitation" => "it had an invitation for a restricted member",
        "joinByApproval" => "an operator had approved it",
        "joinByVoucher" => "another peer vouched for it",
        "joinByOperator" => "an operator added it",
        _ => return None,
    })
}

/// Returns the sentence for an entry in the log of the host named `own`.
pub(super) fn summary(entry: &AuditEntry, own: &str) -> String {
    let actor = match (entry.actor_name.as_deref(), entry.actor.as_str()) {
        (Some(name), _) => name,
        (None, "recovery") => "The holder of the recovery token",
        (None, "anonymous") => "An anonymous client",
        (None, id) => id,
    };
    if let Some(reason) = admission(&entry.verb) {
        return format!("{own} accepted {actor} as a peer, because {reason}.");
    }

    // An entry of release 0.7.0 does not say whether its request was proxied to another host.
    let host = entry.peer_name.as_deref().unwrap_or("a host");
    let action = entry.action.as_deref().unwrap_or(&entry.verb);
    let uplink = entry.object.strip_prefix("/v1/uplinks/");
    let (Verb(infinitive, past), rest) = predicate(action, entry.object_name.as_deref().or(uplink), host)
        .unwrap_or_else(|| (Verb("call", "called"), format!("{action} on {host}")));
    match entry.result.as_str() {
        "ok" => format!("{actor} {past} {rest}."),
        _ => format!("{actor} failed to {infinitive} {rest}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::endpoints;
    use arctic_cluster::handshake::Ground;

    // accepts: 128-3
    #[test]
    fn every_audited_action_has_a_sentence_that_names_its_host() {
        let audited = endpoints().into_iter().filter(|endpoint| endpoint.is_write() || endpoint.is_bootstrap());
        let pauses =
            [true, false].into_iter().flat_map(|is_paused| [true, false].map(|of| pause_action(is_paused, of)));
        for action in audited.map(|endpoint| endpoint.id).chain(pauses) {
            let (_, rest) = predicate(action, None, "tokyo").unwrap_or_else(|| panic!("{action} has no sentence"));
            assert!(rest.contains("tokyo"), "{action}: {rest}");
        }
        for ground in Ground::ALL {
            assert!(admission(ground.text()).is_some(), "{ground} has no sentence");
        }
    }
}
