//! The response types for the invitations that an agent has created.

use super::view;
use crate::api::schema::one_of;
use arctic_core::model::{PeerId, UnixTime};
use ipnet::IpNet;

view! {
    pub struct IssuedView => Issued {
        /// Id of the invitation, which is not secret
        id: String,
        /// Whether it admits further hosts: valid, used or expired
        status: &'static str = one_of(["valid", "used", "expired"]),
        /// Whether its hosts become restricted members
        restricted: bool,
        /// Networks that its hosts may offer; null if it has no grant
        networks: Option<Vec<IpNet>>,
        /// Number of hosts that it admits in all
        uses: usize,
        /// Number of hosts that have redeemed it
        used: usize,
        /// Members that have joined with it
        peer_ids: Vec<PeerId>,
        /// Time of its creation
        created_at: UnixTime,
        /// Time from which it admits nobody
        expires_at: UnixTime,
    }

    pub struct InvitationListView => InvitationList {
        invitations: Vec<IssuedView>,
    }
}
