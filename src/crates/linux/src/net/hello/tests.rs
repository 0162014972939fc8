use super::*;
use crate::net::{EngineStream, TokioNet};
use arctic_host::env::{BoxStream, Listener, Net};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    sync::mpsc,
};

const X509: u8 = 0;
const RAW_KEY: u8 = 2;

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

/// Builds a ClientHello message (RFC 8446 §4.1.2) that offers these certificate types and ALPN names.
fn message(client_types: &[u8], server_types: &[u8], names: &[&str], padding: usize) -> Vec<u8> {
    let short = |bytes: &[u8]| [&[u8::try_from(bytes.len()).unwrap()], bytes].concat();
    let extension = |kind: u8, body: &[u8]| [vec![0, kind], with_length(body)].concat();
    let mut extensions = [extension(13, &with_length(&[8, 7])), extension(21, &vec![0; padding])].concat();
    for (kind, types) in [(19, client_types), (20, server_types)] {
        if !types.is_empty() {
            extensions.extend(extension(kind, &short(types)));
        }
    }
    if !names.is_empty() {
        let names: Vec<u8> = names.iter().flat_map(|name| short(name.as_bytes())).collect();
        extensions.extend(extension(16, &with_length(&names)));
    }
    let body = [&[3, 3][..], &[7; 32], &[0], &with_length(&[0x13, 1]), &[1, 0], &with_length(&extensions)].concat();
    [vec![1, 0], with_length(&body)].concat()
}

fn record(content: &[u8]) -> Vec<u8> {
    [vec![TLS_HANDSHAKE, 3, 1], with_length(content)].concat()
}

fn peer_hello(names: &[&str]) -> Vec<u8> {
    record(&message(&[RAW_KEY], &[RAW_KEY], names, 0))
}

#[test]
fn only_the_client_hello_of_the_data_plane_goes_to_the_data_plane() {
    for names in [&[][..], &["streams-2", "streams", "tickets"]] {
        assert_eq!(owner(&peer_hello(names)), Some(Owner::DataPlane), "{names:?}");
    }
    let others = [
        peer_hello(&["arctic-link"]),
        peer_hello(&["streams-2", "arctic-link/2"]),
        record(&message(&[], &[], &["h2", "http/1.1"], 0)),
        record(&message(&[], &[RAW_KEY], &[], 0)),
        record(&message(&[X509, RAW_KEY], &[X509, RAW_KEY], &[], 0)),
        record(&[14, 0, 0, 0]),
        b"G".to_vec(),
        vec![],
    ];
    for bytes in others {
        assert_eq!(owner(&bytes), Some(Owner::Api), "{bytes:?}");
    }
}

#[test]
fn no_part_of_a_client_hello_decides_even_if_it_spans_records() {
    let whole = message(&[RAW_KEY], &[RAW_KEY], &[], 0);
    for bytes in [record(&whole), whole.chunks(20).flat_map(record).collect()] {
        assert!((1..bytes.len()).all(|length| owner(&bytes[..length]).is_none()));
        assert_eq!(owner(&bytes), Some(Owner::DataPlane));
    }
}

/// Returns the client's socket, the API's stream and the data plane's queue, once the client has sent `first`.
async fn connection(first: &[u8], is_reverse: bool) -> (TcpStream, BoxStream, mpsc::Receiver<EngineStream>) {
    let (engines, queue) = mpsc::channel(1);
    let net = TokioNet::new(None).with_engines(engines.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.set_nodelay(true).unwrap();
    client.write_all(first).await.unwrap();
    let stream = if is_reverse {
        net.turn_around(Box::new(listener.accept().await.unwrap().0)).await.unwrap().0
    } else {
        let tcp = crate::listener::UplinkListener::for_data_plane(listener, 0, arctic_host::env::no_uplinks());
        crate::net::TokioListener { tcp, engines: Some(engines) }.accept().await.unwrap().0
    };
    (client, stream, queue)
}

#[tokio::test]
async fn a_client_hello_in_several_segments_reaches_its_owner_intact() {
    let long = record(&message(&[], &[], &["h2"], 2 * HELLO_MAX_BYTES));
    let cases = [(peer_hello(&[]), Owner::DataPlane), (peer_hello(&["arctic-link"]), Owner::Api), (long, Owner::Api)];
    for (hello, expected) in cases {
        for is_reverse in [false, true] {
            let (mut client, mut api, mut queue) = connection(&hello[..1], is_reverse).await;
            for segment in [&hello[1..4], &hello[4..50], &hello[50..]] {
                tokio::task::yield_now().await;
                assert!(api.read(&mut [0]).now_or_never().is_none());
                client.write_all(segment).await.unwrap();
            }
            let mut read = vec![0; hello.len()];
            if expected == Owner::DataPlane {
                assert_eq!(api.read(&mut read).await.unwrap(), 0);
                queue.try_recv().unwrap().0.read_exact(&mut read).await.unwrap();
            } else {
                api.read_exact(&mut read).await.unwrap();
                assert!(queue.try_recv().is_err());
            }
            assert_eq!(read, hello);
        }
    }
}

#[tokio::test]
async fn a_connection_that_ends_within_its_client_hello_stays_with_the_api() {
    let part = &peer_hello(&[])[..30];
    let (client, mut api, _queue) = connection(part, false).await;
    drop(client);
    let mut read = vec![];
    api.read_to_end(&mut read).await.unwrap();
    assert_eq!(read, part);
}
