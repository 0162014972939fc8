//! Peers, invitations and admission.

use super::view;
use crate::api::schema::{list, one_of, refer};
use arctic_core::{
    model::{ApiAccess, Endpoint, LicenseId, PeerId, PeerStatus, PublicKey, UnixTime},
    wire::record::AdmissionMode,
};
use std::net::IpAddr;

view! {
    pub struct PeerView => Peer {
        /// Unique id; its name or a beginning will do as an argument
        id: PeerId,
        /// Name that the called agent gives the peer; other members may use another
        name: String,
        /// Name that the peer gives itself
        self_name: Option<String>,
        /// Whether it is the peer of the called agent
        is_local: bool,
        /// discovered, handshaking, healthy, unhealthy or unreachable
        status: PeerStatus,
        /// Why it is not healthy, where that is known
        reason: Option<String>,
        /// The first of its endpoints
        address: Option<Endpoint>,
        /// Addresses of its API, in the order they are tried
        endpoints: Vec<Endpoint>,
        /// How the called agent calls it: endpoint, reverse (by connections that the peer keeps open) or relay with a name
        reached_by: Option<String>,
        /// Where it has taken connections of services from the called agent: transport, address and port
        services_at: Vec<String>,
        /// Time of its last heartbeat
        last_seen: Option<UnixTime>,
        /// Round trip of heartbeats in milliseconds
        rtt_ms: Option<f64>,
        /// Version of its agent
        version: Option<String>,
        /// Whether traffic to this peer is shaped, as the called agent does it
        qos_enabled: bool,
        /// Who may call it: public or internal; decided on its own host
        api_access: Option<ApiAccess>,
        /// Id of its license
        license_id: Option<LicenseId>,
        /// State of its license
        license_state: Option<String>,
        /// Ed25519 key of the peer, base64
        public_key: PublicKey,
        /// When it became known
        created_at: UnixTime,
        ;
        /// What the operator should know of a peer that was just added
        warnings: Vec<String>,
    }

    pub struct PeerListView => PeerList {
        peers: Vec<PeerView> = list(refer("Peer")),
    }

    /// A dry run has neither field.
    pub struct NewInvitationView => NewInvitation {
        invitation: Option<String>,
        expires_at: Option<UnixTime>,
    }

    pub struct AdmissionView => Admission {
        mode: AdmissionMode,
        reason: String,
        changed_by: Option<PeerId>,
        changed_at: Option<UnixTime>,
        waiting: usize,
        not_enforced_by: Vec<PeerId>,
        warnings: Vec<String>,
    }

    pub struct WaitingHostView => WaitingHost {
        id: PeerId,
        name: Option<String>,
        status: &'static str = one_of(["waiting", "approved", "rejected", "joined"]),
        source: IpAddr,
        endpoints: Vec<Endpoint>,
        public_key: PublicKey,
        last_call: UnixTime,
        ;
        warnings: Vec<String>,
    }

    pub struct WaitingHostListView => WaitingHostList {
        hosts: Vec<WaitingHostView> = list(refer("WaitingHost")),
    }
}
