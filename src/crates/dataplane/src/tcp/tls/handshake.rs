//! Runs the TLS handshake with rustls, and then passes the keys to [`Records`].

use super::{
    STREAM_PROTOCOL,
    records::{HEADER_BYTES, Records, Secrets, invalid},
};
use rustls::{
    ClientConfig, ServerConfig,
    client::UnbufferedClientConnection,
    pki_types::{CertificateDer, ServerName},
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedConnectionCommon, UnbufferedStatus},
};
use std::{io, net::Ipv4Addr, sync::Arc};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// The limit in bytes on all TLS handshake data from the other end. With raw public keys, a handshake needs only a few
/// hundred bytes.
const HANDSHAKE_MAX_BYTES: usize = 16 << 10;

pub(crate) struct Secured {
    pub records: Records,
    pub certificate: Option<CertificateDer<'static>>,
}

pub(crate) async fn connect(config: Arc<ClientConfig>, tcp: &mut TcpStream) -> io::Result<Secured> {
    // The pinned key identifies the peer, so no server name is sent or checked.
    let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    let mut tls = Box::new(UnbufferedClientConnection::new(config, name).map_err(invalid)?);
    let certificate = shake(tcp, &mut tls, |tls, arrived| tls.process_tls_records(arrived)).await?;
    let (keys, secrets) = tls.dangerous_into_kernel_connection().map_err(invalid)?;
    Ok(Secured { records: Records::new(keys, Secrets::Client(secrets))?, certificate })
}

pub(crate) async fn accept(config: Arc<ServerConfig>, tcp: &mut TcpStream) -> io::Result<Secured> {
    let mut tls = Box::new(UnbufferedServerConnection::new(config).map_err(invalid)?);
    let certificate = shake(tcp, &mut tls, |tls, arrived| tls.process_tls_records(arrived)).await?;
    let (keys, secrets) = tls.dangerous_into_kernel_connection().map_err(invalid)?;
    Ok(Secured { records: Records::new(keys, Secrets::Server(secrets))?, certificate })
}

pub(super) type Process<Side> =
    for<'c, 'i> fn(&'c mut UnbufferedConnectionCommon<Side>, &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Side>;

/// Runs the handshake. It reads one record at a time, so that data after the handshake stays in the socket.
async fn shake<Side>(
    tcp: &mut TcpStream,
    tls: &mut UnbufferedConnectionCommon<Side>,
    process: Process<Side>,
) -> io::Result<Option<CertificateDer<'static>>> {
    let (mut arrived, mut flight, mut read) = (vec![], vec![], 0);
    loop {
        if let Err(e) = step(tls, process, &mut arrived, &mut flight) {
            // Try to send the alert that explains the failure. The result is the same whether or not that succeeds.
            while tls.wants_write()
                && let Ok(ConnectionState::EncodeTlsData(mut data)) = process(tls, &mut arrived).state
                && encode(&mut data, &mut flight).is_ok()
            {}
            let _ = tcp.try_write(&flight);
            return Err(e);
        }
        tcp.write_all(&std::mem::take(&mut flight)).await?;
        if !tls.is_handshaking() {
            // rustls completes a handshake in which the other end names no protocol at all.
            if tls.alpn_protocol() != Some(STREAM_PROTOCOL) {
                return Err(invalid("the peer does not speak this agent's stream protocol; upgrade it"));
            }
            return Ok(tls.peer_certificates().and_then(<[_]>::first).cloned());
        }
        let mut header = [0; HEADER_BYTES];
        tcp.read_exact(&mut header).await.map_err(ended_early)?;
        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        read += HEADER_BYTES + length;
        if read > HANDSHAKE_MAX_BYTES || header[1] != 3 {
            return Err(invalid("the received data is not a TLS handshake from an Arctic agent"));
        }
        arrived.extend(header);
        let start = arrived.len();
        arrived.resize(start + length, 0);
        tcp.read_exact(&mut arrived[start..]).await.map_err(ended_early)?;
    }
}

/// Passes the received bytes to rustls, and appends the bytes that it wants to send to `flight`.
pub(super) fn step<Side>(
    tls: &mut UnbufferedConnectionCommon<Side>,
    process: Process<Side>,
    arrived: &mut Vec<u8>,
    flight: &mut Vec<u8>,
) -> io::Result<()> {
    loop {
        let UnbufferedStatus { discard, state } = process(tls, arrived);
        let waits = match state.map_err(invalid)? {
            ConnectionState::EncodeTlsData(mut data) => encode(&mut data, flight).map(|()| false)?,
            ConnectionState::TransmitTlsData(data) => {
                data.done();
                false
            }
            ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => true,
            _ => return Err(ended_early(io::ErrorKind::UnexpectedEof.into())),
        };
        arrived.drain(..discard);
        if waits {
            return Ok(());
        }
    }
}

fn encode<Side>(data: &mut EncodeTlsData<'_, Side>, flight: &mut Vec<u8>) -> io::Result<()> {
    let Err(EncodeError::InsufficientSize(needed)) = data.encode(&mut []) else { return Ok(()) };
    let start = flight.len();
    flight.resize(start + needed.required_size, 0);
    data.encode(&mut flight[start..]).map(drop).map_err(io::Error::other)
}

fn ended_early(e: io::Error) -> io::Error {
    match e.kind() {
        kind @ io::ErrorKind::UnexpectedEof => io::Error::new(kind, "the connection closed during the TLS handshake"),
        _ => e,
    }
}
