//! Tests when a client's bytes are sent again after their pooled connection has ended. The test holds the target peer's
//! end of the pooled connections, and new connections reach a real engine.

use super::*;
use crate::{stream::receive, tcp::TlsStream};
use arctic_transport::Instance;

/// The process to which the pooled connections lead, compared with the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Process {
    Same,
    Other,
}

/// Returns the engines, and the target peer's ends of the two pooled connections.
async fn pooled_with(process: Process) -> (Pair, [TlsStream; 2]) {
    let pair = Pair::unpublished();
    pair.publish_b(|_| {});
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    pair.publish_a(|f| f.peers.get_mut(&pair.b.id).unwrap().data_ports.tproxy = port);
    let accept = async || {
        let (mut tcp, _) = soon("the pool dials", listener.accept()).await.unwrap();
        let secured = tls::accept(pair.server_tls(), &mut tcp).await.unwrap();
        let mut held = TlsStream::new(tcp, secured);
        held.greet(if process == Process::Same { pair.b.engine().exit.instance } else { Instance([0; 8]) }).unwrap();
        held
    };
    let held = [accept().await, accept().await];
    pair.warmed().await;
    let engine = pair.b.engine().stream_port();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(("127.0.0.1", engine)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    (pair, held)
}

/// Sends a request, and ends its pooled connection with `end` once the request has arrived there. Returns whether the
/// request then reaches the server through the engine, as opposed to the client being reset.
async fn is_sent_again(process: Process, end: fn(&mut TlsStream)) -> bool {
    let ((pair, [one, other]), server) = (pooled_with(process).await, Server::new().await);
    let mut client = pair.connect(server.dest()).await;
    client.write_all(b"request").await.unwrap();
    client.shutdown().await.unwrap();
    for mut held in [one, other] {
        tokio::spawn(async move {
            let mut arrived = vec![];
            while !arrived.ends_with(b"request") && receive(&mut held, &mut arrived).await.is_ok() {}
            end(&mut held);
        });
    }
    tokio::select! {
        biased;
        mut served = server.accept() => {
            assert_eq!(read_all(&mut served).await.unwrap(), b"request");
            true
        }
        () = assert_reset(&mut client) => false,
    }
}

#[tokio::test]
async fn a_request_that_may_have_been_read_is_sent_again_only_to_the_same_process() {
    let ends: [fn(&mut TlsStream); 2] = [|_| {}, |held| sockets::set_reset_on_drop(held.tcp(), true).unwrap()];
    for process in [Process::Same, Process::Other] {
        for end in ends {
            assert_eq!(is_sent_again(process, end).await, process == Process::Same, "{process:?}");
        }
    }
}

#[tokio::test]
async fn a_declined_request_goes_to_the_next_process() {
    assert!(is_sent_again(Process::Other, TlsStream::decline_streams).await);
}

#[tokio::test]
async fn an_engine_declines_further_streams_when_it_drains_or_stops() {
    for drains in [true, false] {
        let mut pair = Pair::new();
        pair.warmed().await;
        let (mut pooled, engine) = (pair.pool().take().unwrap(), pair.b.engine.take().unwrap());
        pooled.read_greeting().await.unwrap();
        assert_eq!(pooled.instance(), Some(engine.exit.instance));
        if drains {
            engine.finished(false).await
        } else {
            engine.shutdown().await
        }
        receive(&mut pooled, &mut vec![]).await.unwrap_err();
        assert!(pooled.was_declined());
    }
}

#[tokio::test]
async fn after_an_outage_a_request_does_not_leave_on_a_connection_to_a_dead_process() {
    let ((pair, held), server) = (pooled_with(Process::Other).await, Server::new().await);
    let down = pair.snapshot(|f| f.unreachable = [pair.b.id].into());
    // The kernel's clock is coarse, so the outage is dated well after the connections were last heard.
    pair.a.engine().source.outages.follow(tokio::time::Instant::now() + NEVER, &down);
    let mut client = pair.connect(server.dest()).await;
    client.write_all(b"request").await.unwrap();
    client.shutdown().await.unwrap();
    let counted = || pair.a.engine().counters().services().get(&pair.service).map(|s| s.carried.bytes_to_target);
    eventually("the source peer has read the request", || counted() == Some(7)).await;
    drop(held);
    assert_eq!(read_all(&mut server.accept().await).await.unwrap(), b"request");
}
