//! The CLI's side of the TLS handshake with an agent.

use arctic_api::tls::{CLI_PROTOCOL, identity_key_in};
use arctic_core::model::PublicKey;
use arctic_host::raw_keys::proof_of_possession;
use rustls::{ClientConfig, client::Resumption, crypto::aws_lc_rs::default_provider, pki_types::ServerName};
use std::{io, net::Ipv4Addr, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Runs the handshake, and returns the stream with the identity key that the agent has proved to own. The key is `None`
/// if the agent is not bootstrapped. The caller must decide whether it trusts the key before it writes to the stream.
pub(crate) async fn handshake(tcp: TcpStream) -> io::Result<(TlsStream<TcpStream>, Option<PublicKey>)> {
    let provider = default_provider();
    let verifier = proof_of_possession(&provider);
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![CLI_PROTOCOL.to_vec()];
    config.resumption = Resumption::disabled();
    // The request follows the last handshake message at once, and must not wait for its acknowledgement.
    tcp.set_nodelay(true)?;
    // The key identifies the agent, so no server name is sent or checked.
    let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    let stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
    let (_, tls) = stream.get_ref();
    if tls.alpn_protocol() != Some(CLI_PROTOCOL) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the TLS server is not an Arctic agent"));
    }
    let key = tls.peer_certificates().and_then(<[_]>::first).and_then(identity_key_in);
    Ok((stream, key))
}
