//! The TLS handshake of a channel, in which both peers prove their identity keys.

use super::{peer_client::RequestError, switched::Prefixed};
use arctic_cluster::handshake::ANSWER_TIMEOUT;
use arctic_core::{
    model::{PublicKey, Rng, lock},
    wire::channel::ALPN,
};
use arctic_host::{
    env::BoxStream,
    raw_keys::{RawKey, presented_key},
};
use arctic_store::Author;
use rustls::{
    Error, NamedGroup, PeerMisbehaved,
    crypto::{
        ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup, aws_lc_rs,
    },
    pki_types::ServerName,
};
use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex},
};
use tokio::time::timeout;
use tokio_rustls::{StartHandshake, TlsConnector, server::TlsStream};
use x25519_dalek::StaticSecret;

/// Supplies the handshake's random values and its ephemeral key from the agent's own source of randomness, so that a
/// simulated run replays exactly.
struct Random(Mutex<Rng>);

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        let mut rng = lock(&self.0);
        bytes.chunks_mut(32).for_each(|chunk| chunk.copy_from_slice(&rng.bytes::<32>()[..chunk.len()]));
        Ok(())
    }
}

impl SupportedKxGroup for Random {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let secret = StaticSecret::from(lock(&self.0).secret());
        Ok(Box::new(Ephemeral { public: (&secret).into(), secret }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct Ephemeral {
    secret: StaticSecret,
    public: x25519_dalek::PublicKey,
}

impl ActiveKeyExchange for Ephemeral {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        let shared = <[u8; 32]>::try_from(theirs).ok().map(|theirs| self.secret.diffie_hellman(&theirs.into()));
        // A key of small order would make the secret predictable (RFC 8446 §7.4.2).
        let shared = shared.filter(|shared| shared.was_contributory()).ok_or(PeerMisbehaved::InvalidKeyShare)?;
        Ok(SharedSecret::from(&shared.as_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

impl fmt::Debug for Random {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Random")
    }
}

pub(crate) struct Tls {
    provider: CryptoProvider,
}

impl Tls {
    pub(crate) fn new(rng: Rng) -> Self {
        // rustls needs a static reference. The leak is harmless, because a process has only one agent.
        let random: &'static Random = Box::leak(Box::new(Random(Mutex::new(rng))));
        Self {
            provider: CryptoProvider {
                secure_random: random,
                kx_groups: vec![random],
                ..aws_lc_rs::default_provider()
            },
        }
    }

    /// Secures a connection to the peer with the key `pinned`.
    pub(crate) async fn connect(
        &self,
        own: &Author,
        pinned: PublicKey,
        stream: BoxStream,
    ) -> Result<BoxStream, RequestError> {
        let config = RawKey::new(&own.key, self.provider.clone()).and_then(|key| key.client(pinned));
        let mut config = config.map_err(|e| RequestError::Io(io::Error::other(e)))?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        // The key identifies the peer, and the name is not sent.
        let name = ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        match timeout(ANSWER_TIMEOUT, TlsConnector::from(Arc::new(config)).connect(name, stream)).await {
            Ok(Ok(secured)) => Ok(Box::new(secured)),
            Ok(Err(e)) => match e.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(Error::InvalidCertificate(_)) => Err(RequestError::OtherPeer),
                _ => Err(RequestError::Io(e)),
            },
            Err(_) => Err(RequestError::NoAnswer),
        }
    }

    /// Secures an accepted connection, and returns the key that the caller has proved. Any key will do, because a
    /// removed peer must be able to learn why its requests are refused.
    pub(crate) async fn accept(
        &self,
        own: &Author,
        begun: StartHandshake<Prefixed>,
    ) -> io::Result<(TlsStream<Prefixed>, PublicKey)> {
        let config = RawKey::new(&own.key, self.provider.clone()).and_then(|key| key.server(|_| true));
        let mut config = config.map_err(io::Error::other)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        let secured = begun.into_stream(Arc::new(config)).await?;
        let key = secured.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(presented_key);
        Ok((secured, key.ok_or(io::ErrorKind::InvalidData)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_exchange_agrees_with_that_of_rustls_and_rejects_a_key_of_small_order() {
        let random = Random(Mutex::new(Rng::from_seed([1; 32])));
        let (ours, theirs) = (random.start().unwrap(), aws_lc_rs::kx_group::X25519.start().unwrap());
        let (our_key, their_key) = (ours.pub_key().to_vec(), theirs.pub_key().to_vec());
        assert_ne!(random.start().unwrap().pub_key(), our_key);
        assert_eq!(
            ours.complete(&their_key).unwrap().secret_bytes(),
            theirs.complete(&our_key).unwrap().secret_bytes()
        );
        assert!(random.start().unwrap().complete(&[0; 32]).is_err());
    }
}
