//! Tests Arctic's TLS record layer against that of rustls, and against itself.

use super::*;
use crate::{
    tcp::tls::{accept, connect, provider},
    tests::{Pair, soon},
};
use arctic_host::raw_keys::RawKey;
use arctic_testing::{count, print_cost};
use rustls::{ClientConnection, SupportedCipherSuite, pki_types::ServerName};
use std::{
    io::{Read, Write},
    sync::Arc,
};
use tokio::net::{TcpListener, TcpStream};

const ROOM_BYTES: usize = 200_000;

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

/// Returns the record layers of a connected client and server.
async fn ours() -> (Records, Records) {
    let (pair, (mut client, mut server)) = (Pair::new(), sockets().await);
    let connecting = connect(Arc::new(pair.client_tls()), &mut client);
    let both = async { tokio::try_join!(connecting, accept(pair.server_tls(), &mut server)) };
    let (client, server) = soon("the handshake", both).await.unwrap();
    (client.records, server.records)
}

/// Returns a rustls client that offers only one cipher suite, and the record layer of its server.
async fn with_rustls(suite: SupportedCipherSuite) -> (ClientConnection, Records) {
    let (pair, (client, mut server)) = (Pair::new(), sockets().await);
    let only = rustls::crypto::CryptoProvider { cipher_suites: vec![suite], ..provider(true) };
    let mut config = RawKey::new(&pair.a.key, only).and_then(|key| key.client(pair.b.key.public())).unwrap();
    config.alpn_protocols = pair.client_tls().alpn_protocols;
    let name = ServerName::IpAddress(std::net::Ipv4Addr::LOCALHOST.into());
    let connecting = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, client);
    let both = async { tokio::try_join!(connecting, accept(pair.server_tls(), &mut server)) };
    let (client, server) = soon("the handshake", both).await.unwrap();
    (client.into_inner().1, server.records)
}

fn sealed(seal: impl FnOnce(&mut &mut [u8]) -> io::Result<()>) -> Vec<u8> {
    let mut wire = vec![0; ROOM_BYTES];
    let mut rest = &mut wire[..];
    seal(&mut rest).unwrap();
    let length = ROOM_BYTES - rest.len();
    wire[..length].to_vec()
}

/// Decrypts `wire`, which is fed in pieces of `piece` bytes.
fn opened(records: &mut Records, wire: &[u8], piece: usize) -> io::Result<Vec<u8>> {
    let (mut out, mut filled) = (vec![0; ROOM_BYTES], 0);
    for mut input in wire.chunks(piece) {
        while !input.is_empty() {
            filled += records.open(&mut input, &mut out[filled..])?;
        }
    }
    Ok(out[..filled].to_vec())
}

fn data(bytes: usize) -> Vec<u8> {
    // The data ends in zeros, which must not be mistaken for padding.
    (0..bytes).rev().map(|n| (n / 3) as u8).collect()
}

fn to_rustls(tls: &mut ClientConnection, mut wire: &[u8]) -> Vec<u8> {
    let mut got = vec![];
    while !wire.is_empty() {
        tls.read_tls(&mut wire).unwrap();
        tls.process_new_packets().unwrap();
        let _ = tls.reader().read_to_end(&mut got);
    }
    got
}

fn of_rustls(tls: &mut ClientConnection, data: &[u8]) -> Vec<u8> {
    let mut wire = vec![];
    tls.writer().write_all(data).unwrap();
    while tls.wants_write() {
        tls.write_tls(&mut wire).unwrap();
    }
    wire
}

#[tokio::test]
async fn interoperates_with_rustls_for_each_cipher_and_across_key_updates() {
    for suite in provider(true).cipher_suites {
        let (mut theirs, mut ours) = with_rustls(suite).await;
        for (round, bytes) in [1, 100, 16_384, 16_385, 50_000, 7].into_iter().enumerate() {
            match round {
                2 => theirs.refresh_traffic_keys().unwrap(),
                4 => ours.rekey_at = ours.sealing.number + 2,
                _ => {}
            }
            let (data, before) = (data(bytes), ours.sealing.number);
            assert!(opened(&mut ours, &of_rustls(&mut theirs, &data), 1 + 997 * round).unwrap() == data);
            assert!(to_rustls(&mut theirs, &sealed(|out| ours.seal(&data, out))) == data);
            let has_new_key = ours.sealing.number < before + bytes.div_ceil(CONTENT_MAX_BYTES) as u64;
            assert_eq!(has_new_key, [2, 4].contains(&round), "round {round}");
        }
        to_rustls(&mut theirs, &sealed(|out| ours.close(out)));
        assert_eq!(theirs.reader().read(&mut [0]).unwrap(), 0, "a clean end of stream");
        theirs.send_close_notify();
        assert!(!ours.is_closed());
        assert!(opened(&mut ours, &of_rustls(&mut theirs, &[]), 1).unwrap().is_empty() && ours.is_closed());
    }
}

#[tokio::test]
async fn no_key_encrypts_more_than_2_to_the_22_records() {
    let (mut client, mut server) = ours().await;
    (client.sealing.number, server.opening.number) = ((1 << 22) - 1, (1 << 22) - 1);
    let wire = sealed(|out| client.seal(&data(20_000), out));
    assert_eq!((opened(&mut server, &wire, 1000).unwrap().len(), server.opening.number), (20_000, 1));
}

#[tokio::test]
async fn a_modified_repeated_or_missing_record_breaks_the_connection() {
    type Fault = fn(&[u8], &[u8]) -> Vec<u8>;
    let faults: [Fault; 5] = [
        |first, _| [&[HANDSHAKE], &first[1..]].concat(),
        |first, _| [&first[..2], &[1], &first[3..]].concat(),
        |first, _| [&first[..9], &[!first[9]], &first[10..]].concat(),
        |first, _| first.repeat(2),
        |_, second| second.to_vec(),
    ];
    for fault in faults {
        let (mut client, mut server) = ours().await;
        let [first, second] = [(); 2].map(|()| sealed(|out| client.seal(&data(100), out)));
        assert_eq!(opened(&mut server, &fault(&first, &second), 50).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(opened(&mut server, &second, 1000).is_err(), "a later valid record must fail too");
    }
}

#[tokio::test]
async fn rejects_unexpected_record_types_and_lengths() {
    for (kind, content) in [(ALERT, &[2, 40][..]), (HANDSHAKE, &[4, 0, 0, 0]), (20, &[1]), (0, &[0])] {
        let (mut client, mut server) = ours().await;
        let wire = sealed(|out| client.seal_record(kind, content, out));
        assert!(opened(&mut server, &wire, 1000).is_err() && !server.is_closed(), "type {kind}");
    }
    for length in [0u16, 16, 16_641] {
        assert!(record_bytes(&[&[DATA, 3, 3][..], &length.to_be_bytes()].concat()).is_err(), "{length} bytes");
    }
}

#[tokio::test]
async fn ignores_data_after_close_notify() {
    let (mut client, mut server) = ours().await;
    let wire = sealed(|out| client.close(out).and_then(|()| client.seal(b"late", out)));
    assert_eq!(opened(&mut server, &wire, 1000).unwrap(), b"");
}

/// Returns a function that encrypts 48 KiB and decrypts it in two reads.
async fn carrying() -> impl FnMut() {
    let (mut client, mut server) = ours().await;
    let (data, mut wire, mut out) = (data(3 * CONTENT_MAX_BYTES), vec![0; ROOM_BYTES], vec![0; ROOM_BYTES]);
    move || {
        let mut rest = &mut wire[..];
        client.seal(&data, &mut rest).unwrap();
        let (length, mut filled) = (ROOM_BYTES - rest.len(), 0);
        for mut input in wire[..length].chunks(30_000) {
            while !input.is_empty() {
                filled += server.open(&mut input, &mut out[filled..]).unwrap();
            }
        }
        assert_eq!(filled, data.len());
    }
}

#[tokio::test]
async fn records_do_not_allocate() {
    let mut carry = carrying().await;
    carry();
    assert_eq!(count(|| (0..20).for_each(|_| carry())), 0);
}

#[tokio::test]
#[ignore = "a benchmark"]
async fn cost_of_records() {
    print_cost("tcp: records of 48 KiB, both ends", carrying().await);
}
