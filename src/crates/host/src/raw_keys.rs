//! TLS 1.3 in which both sides prove their Ed25519 identity with a raw public key (RFC 7250) instead of a certificate.
//!
//! Every connection makes a full handshake. The server issues no session tickets and the client stores no sessions, so
//! a key that is no longer trusted cannot bypass the check by resuming.

use arctic_core::model::{PublicKey, SIGNATURE_BYTES, Signature, SigningKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
    client::{
        AlwaysResolvesClientRawPublicKeys, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{
        AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};
use std::{fmt, sync::Arc};

/// The bytes of an Ed25519 SubjectPublicKeyInfo (RFC 8410 §4) that precede the key itself.
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

fn spki(key: &PublicKey) -> Vec<u8> {
    [&SPKI_PREFIX[..], key.as_bytes()].concat()
}

/// Extracts the Ed25519 key from the raw public key that a peer presented.
pub fn presented_key(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
    let key = certificate.as_ref().strip_prefix(&SPKI_PREFIX)?;
    PublicKey::from_bytes(key.try_into().ok()?).ok()
}

/// This peer's identity key, from which TLS configurations are built.
pub struct RawKey {
    own: Arc<CertifiedKey>,
    provider: Arc<CryptoProvider>,
}

impl RawKey {
    pub fn new(key: &SigningKey, provider: CryptoProvider) -> Result<Self, Error> {
        let der = PrivateKeyDer::try_from(key.to_pkcs8_der().to_vec()).map_err(|e| Error::General(e.into()))?;
        let own = CertifiedKey::new(vec![spki(&key.public()).into()], provider.key_provider.load_private_key(der)?);
        Ok(Self { own: Arc::new(own), provider: Arc::new(provider) })
    }

    /// Returns a server configuration that accepts the clients for whose key `accepts` returns true.
    pub fn server(&self, accepts: impl Fn(&PublicKey) -> bool + Send + Sync + 'static) -> Result<ServerConfig, Error> {
        let mut server = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(Verifier::RawKey(Box::new(accepts))))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(self.own.clone())));
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(server)
    }

    /// Returns a client configuration that accepts only the server with this key.
    pub fn client(&self, pinned: PublicKey) -> Result<ClientConfig, Error> {
        let mut client = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::RawKey(Box::new(move |key| *key == pinned))))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(self.own.clone())));
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        Ok(client)
    }
}

/// Returns a verifier that checks only that the server owns the key in its X.509 certificate. The caller must decide
/// after the handshake whether it trusts that key.
pub fn proof_of_possession(provider: &CryptoProvider) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier::AnyCertificate(provider.signature_verification_algorithms))
}

/// Verifies a handshake signature with the same strict Ed25519 check that the rest of the agent uses.
fn verify(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    proof: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let bad = || Error::InvalidCertificate(CertificateError::BadSignature);
    let key = presented_key(certificate).ok_or_else(bad)?;
    let signature: [u8; SIGNATURE_BYTES] = proof.signature().try_into().map_err(|_| bad())?;
    let valid = proof.scheme == SignatureScheme::ED25519 && key.verify(message, &Signature(signature));
    if valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(bad()) }
}

/// The methods that the TLS client's and the TLS server's verifiers of peer keys have in common.
macro_rules! common_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _proof: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".into()))
        }
        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            proof: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            match self {
                Self::RawKey(_) => verify(message, certificate, proof),
                Self::AnyCertificate(algorithms) => verify_tls13_signature(message, certificate, proof, algorithms),
            }
        }
        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            match self {
                Self::RawKey(_) => vec![SignatureScheme::ED25519],
                Self::AnyCertificate(algorithms) => algorithms.supported_schemes(),
            }
        }
        fn requires_raw_public_keys(&self) -> bool {
            matches!(self, Self::RawKey(_))
        }
    };
}

enum Verifier {
    /// Accepts the keys for which its function returns true.
    RawKey(Box<dyn Fn(&PublicKey) -> bool + Send + Sync>),
    AnyCertificate(WebPkiSupportedAlgorithms),
}

impl Verifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let Self::RawKey(accepts) = self else { return Ok(()) };
        let accepted = presented_key(certificate).filter(accepts).map(drop);
        accepted.ok_or(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity).map(|()| ClientCertVerified::assertion())
    }
    common_methods!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity).map(|()| ServerCertVerified::assertion())
    }
    common_methods!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_a_well_formed_ed25519_key() {
        let key = SigningKey::from_seed([1; 32]).public();
        assert_eq!(presented_key(&spki(&key).into()), Some(key));
        let mut long = spki(&key);
        long.push(0);
        assert_eq!(presented_key(&long.into()), None);
        let mut rsa = spki(&key);
        rsa[8] ^= 1;
        assert_eq!(presented_key(&rsa.into()), None);
        assert_eq!(presented_key(&[&SPKI_PREFIX[..], &[0; 32]].concat().into()), None, "small order");
    }
}
