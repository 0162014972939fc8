//! Queries about peers that return a usable result even if the store cannot be read.

use arctic_core::model::PeerId;
use arctic_store::Store;

pub(crate) fn is_trusted(store: &Store, peer: PeerId) -> bool {
    store.read(|v| v.peer(peer)).is_ok_and(|row| row.is_some_and(|row| row.trusted))
}

/// Returns the name of the peer, or its ID if the peer is unknown.
pub(crate) fn name_of(store: &Store, peer: PeerId) -> String {
    let row = store.read(|v| v.peer(peer)).ok().flatten();
    row.map_or_else(|| peer.to_string(), |row| row.display_name())
}

/// Returns whether peers reject this agent because another running agent uses the same identity.
pub(crate) fn is_contested(store: &Store) -> bool {
    store.read(|v| v.is_contested()).unwrap_or(false)
}
