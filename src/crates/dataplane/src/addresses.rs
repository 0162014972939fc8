//! Resolves the endpoints of peers to IP addresses, for every transport.

use crate::platform::Platform;
use arctic_core::{
    model::{Endpoint, PeerId},
    routing::PeerPath,
};
use arctic_host::env::EgressWatch;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

/// The delay after which a peer's next address is tried in parallel if the previous address has not responded (RFC
/// 8305). It is longer than an RTT.
pub(crate) const HEAD_START: Duration = Duration::from_secs(1);
/// The maximum number of addresses tried for one connection to a peer.
const MAX_DIAL_ADDRESSES: usize = 16;

/// An endpoint's IP address and API port.
pub(crate) type Found = (IpAddr, u16);

/// Resolves endpoints to addresses, in order. Names that do not resolve are skipped, and a slow name server does not
/// hold up the other addresses. A late DNS response is used the next time.
pub(crate) async fn resolve_by(endpoints: &[Endpoint], egress: &EgressWatch) -> Vec<Found> {
    resolve_on(&Platform::Linux, endpoints, egress).await
}

async fn resolve_on(platform: &Platform, endpoints: &[Endpoint], egress: &EgressWatch) -> Vec<Found> {
    let look_up = |endpoint: Endpoint| {
        let (platform, egress) = (platform.clone(), egress.clone());
        async move { platform.look_up(endpoint.host(), &egress).await.unwrap_or_default() }
    };
    resolve_with(endpoints, look_up).await
}

async fn resolve_with<F>(endpoints: &[Endpoint], look_up: impl Fn(Endpoint) -> F) -> Vec<Found>
where
    F: Future<Output = Vec<IpAddr>> + Send + 'static,
{
    let asked = endpoints.iter().cloned().enumerate().map(|(at, endpoint)| {
        let (port, found) = (endpoint.port(), look_up(endpoint));
        async move { found.await.into_iter().map(|ip| (at, (ip, port))).collect::<Vec<_>>() }
    });
    let (mut asked, mut found) = (asked.collect::<JoinSet<_>>(), vec![]);
    let mut head_start = pin!(sleep(HEAD_START));
    loop {
        tokio::select! {
            biased;
            answer = asked.join_next() => match answer {
                Some(answer) => found.extend(answer.into_iter().flatten()),
                None => break,
            },
            () = &mut head_start, if !found.is_empty() => break,
        }
    }
    found.sort_by_key(|(at, _)| *at);
    found.into_iter().map(|(_, found)| found).collect()
}

/// Resolves the endpoints of many peers concurrently. Yields each peer's IP addresses as soon as they are known, so
/// that one slow DNS lookup does not delay the other peers.
pub(crate) fn resolve_each<'a>(
    platform: &Platform,
    paths: impl IntoIterator<Item = (&'a PeerId, &'a PeerPath)>,
    egress: &EgressWatch,
) -> JoinSet<(PeerId, PeerPath, Vec<Found>)> {
    let resolved = |(peer, path): (&PeerId, &PeerPath)| {
        let (platform, peer, path, egress) = (platform.clone(), *peer, path.clone(), egress.clone());
        async move {
            let found = resolve_on(&platform, &path.endpoints, &egress).await;
            (peer, path, found)
        }
    };
    paths.into_iter().map(resolved).collect()
}

/// Removes duplicate addresses, and keeps at most `MAX_DIAL_ADDRESSES`.
pub(crate) fn distinct(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut seen = BTreeSet::new();
    addresses.filter(|addr| seen.insert(*addr)).take(MAX_DIAL_ADDRESSES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::soon;
    use arctic_core::model::{DataPorts, SigningKey};
    use arctic_linux::names::SILENT;
    use std::future::pending;

    fn endpoint(host: &str) -> Endpoint {
        Endpoint::new(host, 8080).unwrap()
    }

    #[tokio::test]
    async fn a_name_that_never_resolves_does_not_block_other_endpoints() {
        let look_up = |endpoint: Endpoint| async move {
            match endpoint.host().parse() {
                Ok(ip) => vec![ip],
                Err(_) => pending().await,
            }
        };
        let found = soon("the endpoints resolve", resolve_with(&[SILENT, "192.0.2.1"].map(endpoint), look_up)).await;
        assert_eq!(found, [([192, 0, 2, 1].into(), 8080)]);
    }

    #[tokio::test]
    async fn a_peer_with_an_ip_address_does_not_wait_for_another_peers_dns() {
        let key = SigningKey::from_seed([1; 32]);
        let peers = [(1, SILENT), (2, "192.0.2.1")].map(|(id, host)| {
            let (public_key, x25519_key) = (key.public(), key.x25519_public());
            let path =
                PeerPath { public_key, x25519_key, endpoints: vec![endpoint(host)], data_ports: DataPorts::default() };
            (PeerId::from_bytes([id; 16]), path)
        });
        let mut resolving = resolve_each(
            &Platform::Linux,
            peers.iter().map(|(id, path)| (id, path)),
            &tokio::sync::watch::Sender::default().subscribe(),
        );
        let (first, ..) = soon("a peer resolves", resolving.join_next()).await.unwrap().unwrap();
        assert_eq!(first, peers[1].0);
    }
}
