//! Resolves an argument to an object by its id, bare ULID, unambiguous id prefix or name (cli.md), and describes
//! objects by name.

use super::{
    client::Received,
    config::PeerEntry,
    errors::{CliError, Exit},
    output::{amounts::counted, or_empty, visible},
};
use arctic_api_types::responses::{Credential, Peer, Service, WaitingHost};
use arctic_core::model::{NameError, OrderBy, same_name};
use std::{fmt::Display, str::FromStr};

/// An object that a command-line argument can refer to by id or name.
pub(crate) trait Named {
    /// Returns the object's id and its name. The name is empty if the object has none.
    fn id_and_name(&self) -> (&str, &str);

    /// Describes the object for a message, as `tokyo (peer_…)`, or by its id alone if it has no name.
    fn title(&self) -> String {
        match self.id_and_name() {
            (id, "") => id.to_owned(),
            (id, name) => format!("{} ({id})", visible(name)),
        }
    }
}

impl Named for Peer {
    fn id_and_name(&self) -> (&str, &str) {
        (&self.id, &self.name)
    }
}

impl Named for Service {
    fn id_and_name(&self) -> (&str, &str) {
        (&self.id, &self.name)
    }
}

impl Named for WaitingHost {
    fn id_and_name(&self) -> (&str, &str) {
        (&self.id, or_empty(&self.name))
    }
}

impl Named for Credential {
    fn id_and_name(&self) -> (&str, &str) {
        (&self.client_id, "")
    }
}

impl<T: Named> Named for Received<T> {
    fn id_and_name(&self) -> (&str, &str) {
        self.body.id_and_name()
    }
}

impl Named for PeerEntry {
    fn id_and_name(&self) -> (&str, &str) {
        (&self.peer_id, &self.name)
    }
}

/// Returns the canonical id if `argument` is a complete id, in which case no lookup is needed.
pub(crate) fn as_id<I: FromStr + Display>(argument: &str) -> Option<String> {
    argument.parse::<I>().ok().map(|id| id.to_string())
}

/// Returns the id of the only object in `objects` that matches `argument`. `kind` starts the error message, as in
/// `target peer not found`.
pub(crate) fn pick<T: Named>(kind: &str, prefix: &str, argument: &str, objects: &[T]) -> Result<String, CliError> {
    let all = || objects.iter().map(T::id_and_name);
    let mut found = Vec::from_iter(all().filter(|(_, name)| !argument.is_empty() && same_name(name, argument)));
    if found.is_empty() {
        found = all().filter(|(id, _)| is_id_prefix(argument, prefix, id)).collect();
    }
    match found.as_slice() {
        [(id, _)] => Ok((*id).to_owned()),
        [] => {
            let error = CliError::not_found(format!("{kind} not found")).with_fact("asked for", argument);
            Err(error.with_near(argument, all().map(|(_, name)| name)))
        }
        many => {
            let error = CliError::new(Exit::Usage, "AMBIGUOUS", format!("{kind} `{argument}` is ambiguous"));
            Err(many.iter().fold(error, |error, &(id, name)| error.with_fact(id, name)).with_hint("use the full id"))
        }
    }
}

/// Returns whether `argument` is a prefix of `id`, ignoring case. The type prefix, such as `peer_`, is optional.
fn is_id_prefix(argument: &str, prefix: &str, id: &str) -> bool {
    let (argument, id) = (argument.to_ascii_uppercase(), id.to_ascii_uppercase());
    let prefix = format!("{}_", prefix.to_ascii_uppercase());
    let bare = argument.strip_prefix(&prefix).unwrap_or(&argument);
    !bare.is_empty() && id.strip_prefix(&prefix).is_some_and(|ulid| ulid.starts_with(bare))
}

/// Validates a new peer or service name with `check`, and reports a failure as a usage error.
pub(crate) fn check_name(name: &str, check: fn(&str) -> Result<(), NameError>) -> Result<(), CliError> {
    check(name).map_err(|e| CliError::usage(e.to_string()))
}

/// Sorts objects by name and then by id, which is the stable order of all lists (cli.md §2).
pub(crate) fn sort_by_name(objects: &mut [impl Named]) {
    objects.order_by(|a, b| {
        let ((a_id, a_name), (b_id, b_name)) = (a.id_and_name(), b.id_and_name());
        (a_name, a_id).cmp(&(b_name, b_id))
    });
}

/// Describes a service in one line for a confirmation prompt.
pub(crate) fn service_line(service: &Service) -> String {
    let count = service.route_count.or(service.routes.as_ref().map(Vec::len)).unwrap_or(0);
    format!("service {} ({}) with {}", service.name, service.id, counted(count, "route"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::PeerId;

    fn peers() -> Vec<Peer> {
        let peer = |id: &str, name: &str| Peer { id: id.to_owned(), name: name.to_owned(), ..Peer::default() };
        vec![
            peer("peer_01AAAAAAAAAAAAAAAAAAAAAAAA", "london"),
            peer("peer_01AABBBBBBBBBBBBBBBBBBBBBB", "Tokyo"),
            peer("peer_01CCCCCCCCCCCCCCCCCCCCCCCC", "tokyo"),
        ]
    }

    #[test]
    fn resolves_a_name_or_id_prefix_to_one_object() {
        let pick = |argument: &str| pick("peer", "peer", argument, &peers());
        assert_eq!(pick("LONDON").unwrap(), "peer_01AAAAAAAAAAAAAAAAAAAAAAAA");
        assert_eq!(pick("peer_01c").unwrap(), "peer_01CCCCCCCCCCCCCCCCCCCCCCCC");
        assert_eq!(pick("01aab").unwrap(), "peer_01AABBBBBBBBBBBBBBBBBBBBBB");
        let ambiguous = pick("tokyo").unwrap_err();
        assert_eq!((ambiguous.exit, ambiguous.facts.len()), (Exit::Usage, 2));
        assert_eq!(pick("01AA").unwrap_err().exit, Exit::Usage);
        let unknown = pick("lodnon").unwrap_err();
        assert_eq!((unknown.text.as_str(), unknown.hint.as_deref()), ("peer not found", Some("did you mean london?")));
        assert!(pick("peer_").is_err() && pick("").is_err());
    }

    #[test]
    fn accepts_bare_and_prefixed_ulids_without_a_lookup() {
        let whole = "peer_01AAAAAAAAAAAAAAAAAAAAAAAA";
        assert_eq!(as_id::<PeerId>(whole).as_deref(), Some(whole));
        assert_eq!(as_id::<PeerId>("01AAAAAAAAAAAAAAAAAAAAAAAA").as_deref(), Some(whole));
        assert_eq!(as_id::<PeerId>("london"), None);
    }
}
