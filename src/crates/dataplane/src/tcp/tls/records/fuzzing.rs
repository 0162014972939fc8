//! Both ends of a TLS connection in memory, for the fuzz target.

use super::{
    super::{Identity, handshake::step},
    Records, Secrets,
};
use arctic_core::{
    model::{DataPorts, PeerId, SigningKey},
    routing::{Forwarding, PeerPath},
};
use rustls::{client::UnbufferedClientConnection, pki_types::ServerName, server::UnbufferedServerConnection};
use std::{error::Error, io, net::Ipv4Addr, sync::Arc};
use tokio::sync::watch;

/// An upper bound on the bytes that TLS record headers, authentication tags and a key update add to the data that one
/// call encrypts.
const OVERHEAD_BYTES: usize = 1024;

pub struct End(Records);

/// Returns a client and a server that have completed a handshake. Both use `key` as their identity.
pub fn connect(key: &SigningKey) -> Result<(End, End), Box<dyn Error>> {
    let (public_key, x25519_key) = (key.public(), key.x25519_public());
    let path = PeerPath { public_key, x25519_key, endpoints: vec![], data_ports: DataPorts::default() };
    let forwarding = Forwarding::new(1, [(PeerId::from_bytes([1; 16]), path)].into(), [].into(), &[]);
    let identity = Identity::new(key, watch::channel(Arc::new(forwarding)).1)?;
    let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    let mut client = UnbufferedClientConnection::new(Arc::new(identity.client(public_key)?), name)?;
    let mut server = UnbufferedServerConnection::new(identity.server)?;
    let (mut to_client, mut to_server) = (vec![], vec![]);
    // The client sends two flights in TLS 1.3.
    for _ in 0..2 {
        step(&mut client, |tls, arrived| tls.process_tls_records(arrived), &mut to_client, &mut to_server)?;
        step(&mut server, |tls, arrived| tls.process_tls_records(arrived), &mut to_server, &mut to_client)?;
    }
    let (keys, secrets) = client.dangerous_into_kernel_connection()?;
    let client = Records::new(keys, Secrets::Client(secrets))?;
    let (keys, secrets) = server.dangerous_into_kernel_connection()?;
    Ok((End(client), End(Records::new(keys, Secrets::Server(secrets))?)))
}

impl End {
    pub fn seal(&mut self, data: &[u8]) -> Vec<u8> {
        written(data.len(), |out| self.0.seal(data, out))
    }

    /// Encrypts one record with any content and any content type.
    pub fn seal_record(&mut self, content_type: u8, content: &[u8]) -> Vec<u8> {
        written(content.len(), |out| self.0.seal_record(content_type, content, out))
    }

    /// Sends a KeyUpdate message, and changes to the next key.
    pub fn update_key(&mut self) -> Vec<u8> {
        written(0, |out| self.0.rekey(out))
    }

    /// Decrypts at most one TLS record of `input`, and returns how many bytes of plaintext it has written to `out`.
    pub fn open(&mut self, input: &mut &[u8], out: &mut [u8]) -> io::Result<usize> {
        self.0.open(input, out)
    }

    /// Returns whether a close_notify alert has arrived.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

fn written(content_bytes: usize, write: impl FnOnce(&mut &mut [u8]) -> io::Result<()>) -> Vec<u8> {
    let mut wire = vec![0; content_bytes + OVERHEAD_BYTES];
    let mut rest = &mut wire[..];
    write(&mut rest).expect("the buffer has room for the records");
    let unused = rest.len();
    wire.truncate(wire.len() - unused);
    wire
}
