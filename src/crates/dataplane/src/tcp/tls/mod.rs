//! TLS 1.3 between the data planes of two peers, which prove their identity keys with `arctic_host::raw_keys`.
//!
//! This file decides which keys are accepted, `handshake` runs the handshake with rustls, and `records` encrypts the
//! data that follows.

mod handshake;
pub(crate) mod records;

pub(crate) use arctic_host::raw_keys::presented_key;
pub(crate) use handshake::{Secured, accept, connect};
pub(crate) use records::{CONTENT_MAX_BYTES, Records};

use crate::host::has_aes;
use arctic_core::{
    model::{PublicKey, SigningKey},
    routing::Forwarding,
};
use arctic_host::raw_keys::RawKey;
use rustls::{
    ClientConfig, Error, ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
};
use std::sync::Arc;
use tokio::sync::watch;

/// The ALPN name of the stream protocol.
const STREAM_PROTOCOL: &[u8] = b"streams-4";

/// This peer's identity key and the TLS configuration that is built from it.
pub(crate) struct Identity {
    pub public_key: PublicKey,
    own: RawKey,
    pub server: Arc<ServerConfig>,
}

impl Identity {
    pub(crate) fn new(key: &SigningKey, forwarding: watch::Receiver<Arc<Forwarding>>) -> Result<Self, Error> {
        let aes = has_aes();
        let own = RawKey::new(key, provider(aes))?;
        let mut server =
            own.server(move |key| forwarding.borrow().peers.values().any(|peer| peer.public_key == *key))?;
        server.enable_secret_extraction = true;
        server.alpn_protocols = vec![STREAM_PROTOCOL.to_vec()];
        // A side without AES instructions picks the cipher: as a client by its preference order, and as a server by
        // ignoring the client's order.
        server.ignore_client_order = !aes;
        Ok(Self { public_key: key.public(), own, server: Arc::new(server) })
    }

    /// Returns a client configuration that accepts only the peer with this key.
    pub(crate) fn client(&self, pinned: PublicKey) -> Result<ClientConfig, Error> {
        let mut client = self.own.client(pinned)?;
        client.enable_secret_extraction = true;
        client.alpn_protocols = vec![STREAM_PROTOCOL.to_vec()];
        Ok(client)
    }
}

fn provider(aes: bool) -> CryptoProvider {
    use aws_lc_rs::{cipher_suite, kx_group};
    let mut cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    if !aes {
        cipher_suites.rotate_right(1);
    }
    CryptoProvider { cipher_suites, kx_groups: vec![kx_group::X25519], ..aws_lc_rs::default_provider() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_aes_only_if_the_cpu_supports_it() {
        let first = |aes| provider(aes).cipher_suites[0].suite();
        assert_eq!(first(true), rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        assert_eq!(first(false), rustls::CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
    }
}
