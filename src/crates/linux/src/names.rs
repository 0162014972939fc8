//! A process-wide cache of host name lookups. A cached name never blocks the caller: it is refreshed in the background,
//! and its addresses are kept while no DNS server responds.

use super::dns;
use arctic_core::model::{CollectMap, InterfaceId, lock};
use arctic_host::{
    env::{EgressWatch, no_uplinks},
    race,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    pin::pin,
    sync::{Mutex, MutexGuard, OnceLock},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// How long a cached DNS result is used before it is refreshed.
const CACHE_TTL: Duration = Duration::from_secs(15);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the system's resolver before also querying the DNS servers directly.
const DIRECT_QUERY_DELAY: Duration = Duration::from_secs(1);
/// How long the other uplinks may take to add their answers to the first one.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);
/// How often all uplinks are asked again about a name whose addresses have not changed, while one of them has not answered.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);
/// The limit on host names in the DNS cache. Other peers choose the host names in their endpoints, so without a limit
/// they could make the cache grow indefinitely.
const KNOWN_MAX: usize = 16_384;

/// The result of a DNS lookup, or `None` while the lookup is in progress.
type Resolution = Option<Result<Vec<IpAddr>, String>>;

/// The DNS lookups that are in progress, by host name.
static IN_PROGRESS: Mutex<BTreeMap<String, watch::Receiver<Resolution>>> = Mutex::new(BTreeMap::new());
static KNOWN: Mutex<BTreeMap<String, Known>> = Mutex::new(BTreeMap::new());

/// The fwmark for direct DNS queries. Only the agent sets it; in the CLI it is unset, so the CLI uses only the system's
/// resolver.
static OWN_MARK: OnceLock<u32> = OnceLock::new();

/// Lets this process query DNS servers directly, bypassing Arctic's routes, when the system's resolver fails.
pub(crate) fn bypass_routes(own_mark: u32) {
    OWN_MARK.get_or_init(|| own_mark);
}

#[derive(Clone)]
struct Known {
    addresses: Vec<IpAddr>,
    asked: Instant,
    /// When all uplinks were last asked, and those that answered.
    compared: Option<(Instant, Vec<InterfaceId>)>,
}

fn known() -> MutexGuard<'static, BTreeMap<String, Known>> {
    lock(&KNOWN)
}

/// Returns all addresses of a host in the resolver's order, from the cache if possible. Fails with `NotFound` if the
/// name has none.
pub async fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    look_up_by(host, &no_uplinks()).await
}

/// Like [`look_up`], but direct queries also go through each of this host's uplinks.
pub async fn look_up_by(host: &str, egress: &EgressWatch) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![ip.to_canonical()]);
    }
    let (addresses, is_due) = match known().get_mut(host) {
        Some(known) => {
            let is_due = known.asked.elapsed() > CACHE_TTL;
            if is_due {
                known.asked = Instant::now();
            }
            (known.addresses.clone(), is_due)
        }
        None => (vec![], true),
    };
    if addresses.is_empty() {
        return look_up_uncached(host, egress).await;
    }
    if is_due {
        start_lookup(host, egress);
    }
    Ok(addresses)
}

/// Returns all addresses of a host from a fresh lookup, ignoring the cache.
pub(crate) async fn look_up_uncached(host: &str, egress: &EgressWatch) -> io::Result<Vec<IpAddr>> {
    // Without `/etc/hosts`, the system's resolver would leave this name to a DNS server (RFC 6761 §6.3).
    if host.eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let mut answer = start_lookup(host, egress);
    let answered = timeout(LOOKUP_TIMEOUT, answer.wait_for(Option::is_some)).await;
    match answered.ok().and_then(|answer| answer.ok()?.clone()) {
        Some(Ok(addresses)) => Ok(addresses),
        Some(Err(e)) => Err(io::Error::new(io::ErrorKind::NotFound, e)),
        None => Err(io::Error::new(io::ErrorKind::NotFound, "no DNS server responded")),
    }
}

/// Starts a DNS lookup unless one for the same host name is in progress. Duplicates are avoided because each lookup
/// occupies a blocking thread until the resolver gives up, and the agent needs the same thread pool to configure the
/// kernel.
fn start_lookup(host: &str, egress: &EgressWatch) -> watch::Receiver<Resolution> {
    let mut asked = lock(&IN_PROGRESS);
    if let Some(answer) = asked.get(host).filter(|answer| answer.has_changed().is_ok()) {
        return answer.clone();
    }
    let (sender, answer) = watch::channel(None);
    let (host, egress) = (host.to_owned(), egress.clone());
    asked.insert(host.clone(), answer.clone());
    tokio::spawn(async move {
        let mut found = resolve(&host, &egress).await;
        let compared = match &mut found {
            Ok(addresses) => add_other_answers(&host, addresses, uplinks_of(&egress)).await,
            Err(_) => None,
        };
        let mut known = known();
        if let Ok(addresses) = &found
            && !addresses.is_empty()
            && (known.len() < KNOWN_MAX || known.contains_key(&host))
        {
            known.insert(host.clone(), Known { addresses: addresses.clone(), asked: Instant::now(), compared });
        }
        drop(known);
        lock(&IN_PROGRESS).remove(&host);
        sender.send_replace(Some(found.map_err(|e| e.to_string())));
    });
    answer
}

/// Resolves a host name, preferring the system's resolver because it also reads `/etc/hosts`. One of Arctic's routes
/// may capture that resolver's queries, so the agent also queries the DNS servers directly if the resolver is slow or
/// fails.
async fn resolve(host: &str, egress: &EgressWatch) -> io::Result<Vec<IpAddr>> {
    let mut system = pin!(async {
        let mut seen = BTreeSet::new();
        let found = lookup_host((host, 0)).await?;
        io::Result::Ok(found.map(|addr| addr.ip().to_canonical()).filter(|ip| seen.insert(*ip)).collect())
    });
    let Some(mark) = OWN_MARK.get().copied() else { return system.await };
    loop {
        let direct = async {
            sleep(DIRECT_QUERY_DELAY).await;
            ask_directly(host, mark, egress).await
        };
        tokio::select! {
            biased;
            found = &mut system => return match found {
                Ok(found) => Ok(found),
                Err(e) => ask_directly(host, mark, egress).await.ok_or(e),
            },
            found = direct => if let Some(found) = found {
                return Ok(found);
            },
        }
    }
}

fn uplinks_of(egress: &EgressWatch) -> Vec<InterfaceId> {
    egress.borrow().links.iter().flatten().map(|link| link.index).collect()
}

/// Returns the first answer that arrives by the routing table or through any uplink.
async fn ask_directly(host: &str, mark: u32, egress: &EgressWatch) -> Option<Vec<IpAddr>> {
    let ask = |uplink| {
        let host = host.to_owned();
        async move { dns::resolve(&host, mark, uplink).await.ok_or(()) }
    };
    let uplinks: Vec<_> = uplinks_of(egress).into_iter().map(Some).chain([None]).collect();
    race::first(uplinks, Duration::ZERO, ask).await?.ok()
}

/// Adds the addresses that DNS returns through each uplink, because a captive portal on one gives its own address for every name.
/// It skips the queries while the addresses are unchanged, so that a backup uplink stays idle. Returns the new
/// [`Known::compared`].
async fn add_other_answers(
    host: &str,
    addresses: &mut Vec<IpAddr>,
    uplinks: Vec<InterfaceId>,
) -> Option<(Instant, Vec<InterfaceId>)> {
    let mark = OWN_MARK.get().copied().filter(|_| !uplinks.is_empty() && host.parse::<IpAddr>().is_err())?;
    let before = known().get(host).cloned();
    if let Some(Known { addresses: before, compared: Some((at, answered)), .. }) = before
        && BTreeSet::from_iter(&before) == BTreeSet::from_iter(&*addresses)
        && (at.elapsed() < COMPARISON_INTERVAL || uplinks.iter().all(|uplink| answered.contains(uplink)))
    {
        return Some((at, answered));
    }
    let mut queries = JoinSet::new();
    for uplink in uplinks {
        let host = host.to_owned();
        queries.spawn(async move {
            Some((uplink, timeout(COMPARISON_TIMEOUT, dns::resolve(&host, mark, Some(uplink))).await.ok()??))
        });
    }
    let answers = queries.join_all().await.into_iter().flatten().collect_map();
    let others: BTreeSet<_> = answers.values().flatten().filter(|ip| !addresses.contains(ip)).collect();
    addresses.extend(others);
    Some((Instant::now(), answers.into_keys().collect()))
}

/// A name for which lookups never complete in unit tests. `.invalid` is reserved, so no real host has this name (RFC
/// 6761).
#[cfg(any(test, feature = "test-support"))]
pub const SILENT: &str = "silent.invalid";

async fn lookup_host(host: (&str, u16)) -> io::Result<impl Iterator<Item = std::net::SocketAddr>> {
    #[cfg(any(test, feature = "test-support"))]
    if host.0 == SILENT {
        std::future::pending::<()>().await;
    }
    tokio::net::lookup_host(host).await.map(|found| found.collect::<Vec<_>>().into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cached_addresses_survive_a_failed_lookup() {
        let host = "gone.invalid";
        assert_eq!(look_up(host).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        let asked = Instant::now().checked_sub(CACHE_TTL * 2).unwrap();
        known().insert(host.to_owned(), Known { addresses: addresses.clone(), asked, compared: None });
        assert_eq!(look_up(host).await.unwrap(), addresses);
        assert!(look_up_uncached(host, &no_uplinks()).await.is_err());
        assert_eq!(look_up(host).await.unwrap(), addresses);
    }
    #[tokio::test]
    async fn only_one_lookup_per_name_is_in_progress() {
        let first = start_lookup(SILENT, &no_uplinks());
        assert!(first.same_channel(&start_lookup(SILENT, &no_uplinks())));
        // Another name still resolves. `look_up` could time out on a slow machine, so this waits without a deadline.
        let found =
            start_lookup("localhost", &no_uplinks()).wait_for(Option::is_some).await.unwrap().clone().unwrap().unwrap();
        assert!(!lock(&IN_PROGRESS).contains_key("localhost"));
        assert_eq!(look_up("localhost").await.unwrap(), found);
    }
}
