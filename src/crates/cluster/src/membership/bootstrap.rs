//! Writes a peer's initial records at bootstrap, and updates its `peer` record on later starts (cluster.md §2).

use super::{
    Author, ClusterFacts, Ledger, PeerRow,
    ledger::tunnel_keys::{has_proof, publish_peer},
};
use crate::license::LicenseDocument;
use arctic_core::{
    model::{ApiAccess, ClientId, ClusterId, DataPorts, Endpoint, LicenseId, Rng, ScopeSet, Secret, UnixTime, VERSION},
    wire::record::{ClusterBody, CredentialBody, PeerBody, SecretDigest, kind},
};

/// The peer name and credential description for a bootstrap. The operator supplies them, or they are generated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapNames {
    /// The name that the peer gives itself.
    pub name: String,
    /// The description of the first credential, which the bootstrap creates.
    pub description: String,
}

/// The settings that a peer publishes in its `peer` record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnSettings {
    /// The endpoints that this agent is configured to advertise, in order of preference. The list is empty if none is
    /// configured.
    pub endpoints: Vec<Endpoint>,
    pub data_ports: DataPorts,
    pub api_access: ApiAccess,
}

/// The initial records of a newly bootstrapped cluster of one peer.
#[derive(Debug, Clone)]
pub struct BootstrapRecords {
    pub peer: PeerBody,
    pub cluster: ClusterBody,
    pub credential: CredentialBody,
}

impl BootstrapRecords {
    /// Builds a peer's initial records at bootstrap, with a new cluster id and client id. `secret` is the client secret
    /// that the operator is shown.
    pub fn new(
        author: &Author,
        words: BootstrapNames,
        settings: OwnSettings,
        license: &LicenseDocument,
        secret: &Secret,
        now: UnixTime,
        rng: &mut Rng,
    ) -> Self {
        let client_id = ClientId::mint(now, rng);
        let cluster_id = ClusterId::mint(now, rng);
        Self {
            peer: PeerBody {
                name: words.name,
                public_key: author.key.public(),
                x25519_key: author.key.x25519_public(),
                endpoints: settings.endpoints,
                data_ports: settings.data_ports,
                api_access: settings.api_access,
                version: VERSION.to_owned(),
                license_id: license.license_id(),
                created_at: now,
            },
            cluster: ClusterBody {
                cluster_id: if author.peer_id.is_restricted() { cluster_id.yielding() } else { cluster_id },
                created_at: now,
                client_id,
                aliases: Vec::new(),
            },
            credential: CredentialBody {
                client_id,
                secrets: vec![SecretDigest { sha256: secret.digest_hex(), not_after: None }],
                scopes: ScopeSet::admin(),
                description: words.description,
                license_id: license.license_id(),
                created_at: now,
                rotated_by: None,
                rotated_at: None,
            },
        }
    }

    /// Writes a peer's initial records to the ledger at bootstrap. The caller must have checked that no cluster exists
    /// yet.
    pub fn write<L: Ledger>(&self, ledger: &L, author: &Author) -> Result<(), L::Error> {
        let (peer, cluster) = (&self.peer, &self.cluster);
        ledger.set_cluster(&ClusterFacts {
            cluster_id: cluster.cluster_id,
            created_at: cluster.created_at,
            aliases: Vec::new(),
        })?;
        let mut row = PeerRow::trusted(author.peer_id, peer.public_key, peer.endpoints.clone(), peer.created_at);
        row.license_id = Some(peer.license_id);
        ledger.put_peer(&row)?;
        publish_peer(ledger, author, peer.clone())?;
        if !author.peer_id.is_restricted() {
            ledger.put_own(author, kind::CLUSTER, &cluster.cluster_id.to_string(), cluster)?;
        }
        ledger.put_own(author, kind::CREDENTIAL, &self.credential.client_id.to_string(), &self.credential)?;
        Ok(())
    }
}

/// Updates this agent's `peer` record to match its current settings, version and license. `own` is the ledger's entry
/// for the local peer, which includes the current body of that record.
pub fn publish_settings<L: Ledger>(
    ledger: &L,
    author: &Author,
    mut own: PeerRow,
    settings: &OwnSettings,
    license_id: LicenseId,
) -> Result<(), L::Error> {
    let Some(body) = own.body.take() else { return Ok(()) };
    let mut current = PeerBody {
        data_ports: settings.data_ports,
        api_access: settings.api_access,
        version: VERSION.to_owned(),
        license_id,
        ..body.clone()
    };
    if !settings.endpoints.is_empty() {
        current.endpoints.clone_from(&settings.endpoints);
        own.endpoints.clone_from(&settings.endpoints);
        ledger.put_peer(&own)?;
    }
    if current != body || !has_proof(ledger, &own)? {
        publish_peer(ledger, author, current)?;
    }
    Ok(())
}
