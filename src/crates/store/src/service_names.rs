//! Generates names and ids for new services.

use super::PeerRow;
use arctic_core::model::{
    Code, PeerId, Refused, Rng, Service, ServiceBody, ServiceId, UnixTime, interface_name, looks_like_id,
};
use std::{collections::BTreeSet, time::Duration};

/// The maximum number of characters that each peer's name contributes to a default service name.
const LABEL_MAX_CHARS: usize = 24;
/// How many random service ids are tried with the same millisecond timestamp before the timestamp is advanced. A
/// service's interface name derives from its id and must be unique. The name includes only one random character of the
/// id, so each timestamp allows only 32 names.
const ID_TRIES_PER_MS: u64 = 32;
const ID_TRIES_MAX: u64 = 4096;

/// Returns the default service name `<source>-to-<target>`, with a number appended if that name is taken. The name of an
/// automatic service begins with `auto-`.
pub fn default_service_name(body: &ServiceBody, peers: &[PeerRow], services: &[Service]) -> String {
    let label_of = |id| peers.iter().find(|peer| peer.peer_id == id).map_or_else(|| id_label(id), label);
    let prefix = if body.automatic { "auto-" } else { "" };
    let base = format!("{prefix}{}-to-{}", label_of(body.source_peer_id), label_of(body.target_peer_id));
    let free = |name: &String| !services.iter().any(|s| s.body.name.eq_ignore_ascii_case(name));
    let numbered = (2..=services.len() + 2).map(|n| format!("{base}-{n}"));
    std::iter::once(base.clone()).chain(numbered).find(free).unwrap_or(base)
}

/// Converts a peer's name to the characters that are allowed in a service name.
fn label(peer: &PeerRow) -> String {
    let name = peer.display_name();
    if looks_like_id(&name) {
        return id_label(peer.peer_id);
    }
    let allowed = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-') { c } else { '-' };
    name.chars().map(allowed).take(LABEL_MAX_CHARS).collect()
}

/// Builds the label that stands for a peer without a usable name in a default service name. It uses the last six
/// characters of the peer's id, which are random and so differ even between peers created in the same second.
fn id_label(id: PeerId) -> String {
    let text = id.to_string().to_ascii_lowercase();
    format!("p{}", text.get(text.len() - 6..).unwrap_or_default())
}

/// Generates a service id whose interface name no other service uses.
pub fn mint_service_id(
    services: &[Service],
    owner: PeerId,
    now: UnixTime,
    rng: &mut Rng,
) -> Result<ServiceId, Refused> {
    let names: BTreeSet<String> = services.iter().map(|s| interface_name(s.id)).collect();
    let taken = |id: &ServiceId| names.contains(&interface_name(*id));
    let mut tries = (0..ID_TRIES_MAX).map(|n| {
        let at = now.plus(Duration::from_millis(n / ID_TRIES_PER_MS));
        ServiceId::mint(at, rng).owned_by(owner)
    });
    tries
        .find(|id| !taken(id))
        .ok_or_else(|| Refused::new(Code::Internal, "cannot find an unused service id; try again"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::ServiceBody;

    #[test]
    fn ids_created_at_the_same_time_have_different_interface_names() {
        let (now, mut rng) = (UnixTime::from_secs(1_800_000_000), Rng::from_seed([1; 32]));
        let peer = PeerId::mint(now, &mut rng);
        let mut services: Vec<Service> = Vec::new();
        for _ in 0..100 {
            let id = mint_service_id(&services, peer, now, &mut rng).unwrap();
            let body = ServiceBody::plain(&id.to_string(), peer, peer, now);
            services.push(Service { id, version: 1, body });
        }
        let names: std::collections::BTreeSet<_> = services.iter().map(|s| interface_name(s.id)).collect();
        assert_eq!(names.len(), 100);
        assert!(names.iter().all(|n| n.len() == 15));
    }
}
