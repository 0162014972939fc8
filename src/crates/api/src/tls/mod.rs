//! TLS for operators on the API port (api.md §2).
//!
//! | Client | Certificate that the agent presents |
//! |---|---|
//! | A browser or `curl` | The API certificate: the one in `API_TLS_CERT`, or else the agent's own. |
//! | The CLI, which offers the ALPN name [`CLI_PROTOCOL`] | One that holds the agent's identity key. |
//!
//! The CLI pins the identity key, so replacing the API certificate breaks no pin. Browsers cannot use that key, because
//! they do not accept Ed25519 certificates.

mod certificate;

pub use certificate::{CertificateError, api_certificate, supplied_certificate};

use arctic_core::model::{PublicKey, lock};
use arctic_host::raw_keys::presented_key;
use arctic_node::Node;
use certificate::{certified, self_signed};
use rcgen::KeyPair;
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs::default_provider,
    pki_types::CertificateDer,
    server::{ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert},
    sign::CertifiedKey,
};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
};

/// The ALPN name with which the CLI asks for the agent's identity key. The connection carries HTTP/1.1.
pub const CLI_PROTOCOL: &[u8] = b"arctic-cli";

/// Returns the TLS configuration for every client that is not a peer.
pub(super) fn operator_config(node: &Node) -> Arc<ServerConfig> {
    let certificates = Certificates { node: node.clone(), of_identity: Mutex::default() };
    let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the default provider supports TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificates));
    config.alpn_protocols = vec![CLI_PROTOCOL.to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    // A resumed session would skip the certificate, and with it the client's check of its pin.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Returns the identity key in the certificate that an agent presented to the CLI. An agent that is not bootstrapped
/// has no identity, and presents a key of another type.
pub fn identity_key_in(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
    let info = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    presented_key(&CertificateDer::from(info.as_ref()))
}

struct Certificates {
    node: Node,
    /// The certificates for the CLI, which are made on first use. The key `None` stands for the time before the
    /// bootstrap.
    of_identity: Mutex<BTreeMap<Option<PublicKey>, Arc<CertifiedKey>>>,
}

impl Certificates {
    fn for_cli(&self) -> Result<Arc<CertifiedKey>, CertificateError> {
        let identity = self.node.identity();
        let public_key = identity.as_ref().map(|identity| identity.key.public());
        let mut made = lock(&self.of_identity);
        if let Some(certificate) = made.get(&public_key) {
            return Ok(certificate.clone());
        }
        let key = match identity {
            Some(identity) => KeyPair::try_from(identity.key.to_pkcs8_der().as_slice())?,
            // Before the bootstrap a temporary key is used. An identity created now would be duplicated if the disk is cloned.
            None => KeyPair::generate()?,
        };
        let certificate = certified(self_signed(&key, "Arctic agent", vec![])?, &key)?;
        Ok(made.entry(public_key).or_insert(certificate).clone())
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if !hello.alpn().is_some_and(|mut names| names.any(|name| name == CLI_PROTOCOL)) {
            return self.node.config().api_certificate.clone();
        }
        self.for_cli().inspect_err(|e| tracing::warn!(error = ?e, "cannot serve the CLI over TLS")).ok()
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates").finish_non_exhaustive()
    }
}
