//! Recognises the identity that a host has left behind when it was reinstalled and joined again (operations.md §4).

use crate::is_public_address;
use arctic_cluster::membership::PeerRow;
use arctic_core::model::{Endpoint, PeerId, same_name};

/// What two identities of one host have in common.
pub struct HostMarks<'a> {
    /// The name that the peer has given itself. It is unknown before the first handshake.
    pub name: Option<&'a str>,
    pub primary_endpoint: Option<Endpoint>,
}

impl<'a> HostMarks<'a> {
    fn of(peer: &'a PeerRow) -> Self {
        let name = peer.body.as_ref().map(|body| body.name.as_str());
        Self { name, primary_endpoint: peer.all_endpoints().into_iter().next() }
    }

    pub fn matches(&self, other: &Self) -> bool {
        let is_namesake =
            self.name.zip(other.name).is_some_and(|(one, other)| !one.is_empty() && same_name(one, other));
        // Hosts at different sites often have the same private address.
        let public = self.primary_endpoint.as_ref().filter(|endpoint| endpoint.ip().is_none_or(is_public_address));
        is_namesake || public.is_some() && public == other.primary_endpoint.as_ref()
    }
}

/// Returns whether `new` seems to be a later identity of the same host as `old`.
pub(crate) fn succeeds(new: &PeerRow, old: &PeerRow) -> bool {
    // A reinstalled host knows its former identity only from a voucher, which has no date of creation.
    let created_at = |peer: &PeerRow| peer.body.as_ref().map(|body| body.created_at);
    new.trusted
        && (old.trusted || old.is_candidate())
        && created_at(old) < created_at(new)
        && HostMarks::of(new).matches(&HostMarks::of(old))
}

/// Returns the healthy member that has taken the place of `old`, unless `old` is healthy too.
pub(crate) fn successor_of<'a>(
    old: &PeerRow,
    peers: &'a [PeerRow],
    is_healthy: impl Fn(PeerId) -> bool,
) -> Option<&'a PeerRow> {
    if is_healthy(old.peer_id) {
        return None;
    }
    peers.iter().find(|new| succeeds(new, old) && is_healthy(new.peer_id))
}

/// The advice has a condition, because a deletion cannot be undone and two hosts may merely look alike.
pub fn reinstall_advice(name: &str, old: PeerId) -> String {
    let place = if old.is_restricted() { " on an administrator" } else { "" };
    format!(
        "If {name} was reinstalled or replaced, remove its former identity{place} with `arctic peers delete {old}`."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_or_a_public_endpoint_marks_a_host_but_a_private_endpoint_does_not() {
        let marks = |name, endpoint: &str| HostMarks { name, primary_endpoint: endpoint.parse().ok() };
        let tokyo = |endpoint| marks(Some("tokyo"), endpoint);
        assert!(tokyo("192.168.1.2").matches(&marks(Some("Tokyo"), "192.168.1.3")));
        assert!(tokyo("203.0.113.20").matches(&marks(None, "203.0.113.20")));
        assert!(!tokyo("203.0.113.20:8080").matches(&marks(Some("oslo"), "203.0.113.20:8081")));
        assert!(!tokyo("192.168.1.2").matches(&marks(Some("oslo"), "192.168.1.2")));
        assert!(!marks(None, "").matches(&marks(None, "")));
    }
}
