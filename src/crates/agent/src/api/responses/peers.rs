//! The response types for peers, invitations and admission.

use super::view;
use crate::api::schema::{list, one_of, refer};
use arctic_core::{
    model::{ApiAccess, Endpoint, LicenseId, PeerId, PeerStatus, PublicKey, UnixTime},
    wire::record::AdmissionMode,
};
use std::net::IpAddr;

view! {
    pub struct PeerView => Peer {
        /// Unique id; commands also accept the peer's name or a prefix of the id
        id: PeerId,
        /// Name that this agent uses for the peer; other peers may use a different name
        name: String,
        /// Name that the peer uses for itself
        self_name: Option<String>,
        /// Whether the peer is the agent you are connected to
        is_local: bool,
        /// Health of the peer: discovered, handshaking, healthy, unhealthy or unreachable
        status: PeerStatus,
        /// Reason why the peer is not healthy, if known
        reason: Option<String>,
        /// First of the peer's endpoints
        address: Option<Endpoint>,
        /// Addresses of the peer's API, in the order in which they are tried
        endpoints: Vec<Endpoint>,
        /// How this agent reaches the peer: endpoint (directly), reverse (reverse connection) or relay NAME
        reached_by: Option<String>,
        /// Transports, addresses and ports on which the peer has accepted service traffic from this agent
        services_at: Vec<String>,
        /// Last time that the peer was known to be alive, directly or through other peers
        last_seen: Option<UnixTime>,
        /// RTT of this agent's API requests to the peer, such as heartbeats, in milliseconds
        rtt_ms: Option<f64>,
        /// Share of the packets on the path to the peer that were lost in the last minute; none if too few were observed
        loss_percent: Option<f64>,
        /// Current rate on the wire to the peer, in bits per second
        bps_sent: Option<u64>,
        /// Current rate on the wire from the peer, in bits per second
        bps_received: Option<u64>,
        /// Bytes on the wire to the peer since this agent started, with headers, retransmissions and parity
        bytes_sent: Option<u64>,
        /// Bytes on the wire from the peer since this agent started
        bytes_received: Option<u64>,
        /// Arctic version that the peer runs
        version: Option<String>,
        /// Whether this agent applies bandwidth limits to traffic that it sends to the peer
        qos_enabled: bool,
        /// Whether the peer accepts operator requests (public) or not (internal); set on the peer's own host
        api_access: Option<ApiAccess>,
        /// Id of the peer's license
        license_id: Option<LicenseId>,
        /// State of the peer's license
        license_state: Option<String>,
        /// Ed25519 public key of the peer, in base64
        public_key: PublicKey,
        /// Time when this agent first learned of the peer
        created_at: UnixTime,
        ;
        /// Whether the peer may manage only itself and its own services; absent if it is an administrator
        restricted: bool,
        /// Whether the peer responded to the probe of `peers get`; its status follows only after 30 s of silence
        responds: bool,
        /// Warnings about a peer that was just added
        warnings: Vec<String>,
        /// Delay under load: how far the RTT of the session with the peer is above its minimum, in milliseconds
        queue_delay_ms: f64,
        /// How the session with the peer carries traffic: udp, relay or tcp
        session_path: &'static str,
        /// Name of the member that relays the session
        session_relay: String,
        /// Uplink of this host that the session prefers
        uplink: String,
        /// Mode of the congestion control on the preferred path: startup, bbr, bounded, call, crowd, competing or background
        congestion_mode: &'static str,
        /// Reason for that mode
        congestion_reason: &'static str,
        /// Direction in which the session leaves part of a line to other traffic: sending, receiving or both
        giving_way: &'static str,
        /// Bytes that this host may have in flight on that path
        window_bytes: u64,
        /// Rate at which this host may send on that path, in bits per second
        pacing_bps: u64,
    }

    pub struct PeerListView => PeerList {
        peers: Vec<PeerView> = list(refer("Peer")),
    }

    pub struct PeerIntervalView => PeerInterval {
        ended_at: UnixTime,
        duration_ms: u64,
        rtt_ms: Option<f64>,
        loss_percent: Option<f64>,
        bps_sent: u64,
        bps_received: u64,
        bytes_sent: u64,
        bytes_received: u64,
    }

    pub struct PeerHistoryView => PeerHistory {
        intervals: Vec<PeerIntervalView> = list(refer("PeerInterval")),
    }

    /// A newly created invitation. In a dry run, it has no id and the other fields are null.
    pub struct NewInvitationView => NewInvitation {
        invitation: Option<String>,
        expires_at: Option<UnixTime>,
        ;
        /// Id by which the invitation is listed and revoked
        id: String,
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
