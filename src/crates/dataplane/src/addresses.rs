//! Where peers are: the addresses of their endpoints, for every transport.

use arctic_core::{
    model::{Endpoint, PeerId},
    routing::PeerPath,
};
use arctic_linux::names::look_up;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    pin::pin,
    time::Duration,
};
use tokio::{task::JoinSet, time::sleep};

/// An address of a peer that has not answered lets the next one try as well (RFC 8305). More than a round trip.
pub(crate) const HEAD_START: Duration = Duration::from_secs(1);
/// Addresses tried for one connection to a peer.
const MAX_DIAL_ADDRESSES: usize = 16;

/// An address of an endpoint, with its port of the API.
pub(crate) type Found = (IpAddr, u16);

/// The addresses of endpoints, in order. A name that does not resolve is an address that does not answer: the others are
/// tried before a silent name server has answered. What it says later is known the next time.
pub(crate) async fn resolve(endpoints: &[Endpoint]) -> Vec<Found> {
    resolve_with(endpoints, |endpoint| async move { look_up(endpoint.host()).await.unwrap_or_default() }).await
}

async fn resolve_with<F>(endpoints: &[Endpoint], look_up: fn(Endpoint) -> F) -> Vec<Found>
where
    F: Future<Output = Vec<IpAddr>> + Send + 'static,
{
    let asked = endpoints.iter().cloned().enumerate().map(|(at, endpoint)| async move {
        let port = endpoint.port();
        look_up(endpoint).await.into_iter().map(|ip| (at, (ip, port))).collect::<Vec<_>>()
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

/// The same for many peers, each as soon as it is there.
pub(crate) fn resolve_each<'a>(
    paths: impl IntoIterator<Item = (&'a PeerId, &'a PeerPath)>,
) -> JoinSet<(PeerId, PeerPath, Vec<Found>)> {
    let resolved = |(peer, path): (&PeerId, &PeerPath)| {
        let (peer, path) = (*peer, path.clone());
        async move {
            let found = resolve(&path.endpoints).await;
            (peer, path, found)
        }
    };
    paths.into_iter().map(resolved).collect()
}

/// Each address once, as many as are tried.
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
    async fn a_name_that_never_resolves_holds_up_no_other_endpoint() {
        let look_up = |endpoint: Endpoint| async move {
            match endpoint.host().parse() {
                Ok(ip) => vec![ip],
                Err(_) => pending().await,
            }
        };
        let found = soon("it resolves", resolve_with(&[SILENT, "192.0.2.1"].map(endpoint), look_up)).await;
        assert_eq!(found, [([192, 0, 2, 1].into(), 8080)]);
    }

    #[tokio::test]
    async fn a_peer_with_an_address_comes_before_one_whose_name_server_is_silent() {
        let key = SigningKey::from_seed([1; 32]);
        let peers = [(1, SILENT), (2, "192.0.2.1")].map(|(id, host)| {
            let (public_key, x25519_key) = (key.public(), key.x25519_public());
            let path =
                PeerPath { public_key, x25519_key, endpoints: vec![endpoint(host)], data_ports: DataPorts::default() };
            (PeerId::from_bytes([id; 16]), path)
        });
        let mut resolving = resolve_each(peers.iter().map(|(id, path)| (id, path)));
        let (first, ..) = soon("a peer resolves", resolving.join_next()).await.unwrap().unwrap();
        assert_eq!(first, peers[1].0);
    }
}
