//! Where peers are: the addresses of their endpoints, for every transport.

use super::limits::{HEAD_START, MAX_DIAL_ADDRESSES};
use arctic_core::{
    model::{Endpoint, PeerId},
    routing::PeerPath,
};
use arctic_linux::names::look_up;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    pin::pin,
};
use tokio::{task::JoinSet, time::sleep};

/// An address of an endpoint, with its port of the API.
pub(super) type Found = (IpAddr, u16);

/// The addresses of endpoints, in order. A name that does not resolve is an address that does not answer: the others are
/// tried before a silent name server has answered. What it says later is known the next time.
pub(super) async fn resolve(endpoints: &[Endpoint]) -> Vec<Found> {
    let asked = endpoints.iter().cloned().enumerate().map(|(at, endpoint)| async move {
        let addresses = look_up(endpoint.host()).await.unwrap_or_default();
        addresses.into_iter().map(|ip| (at, (ip, endpoint.port()))).collect::<Vec<_>>()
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
pub(super) fn resolve_each<'a>(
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
pub(super) fn distinct(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut seen = BTreeSet::new();
    addresses.filter(|addr| seen.insert(*addr)).take(MAX_DIAL_ADDRESSES).collect()
}
