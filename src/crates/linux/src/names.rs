//! Addresses of host names, known once for all that this process calls. A known name holds nobody up: it is asked for again
//! in the background, and what was known stays while no name server answers.

use super::dns;
use arctic_core::model::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    pin::pin,
    sync::{Mutex, MutexGuard, OnceLock},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// An answer is taken as it is for so long.
const GOOD_FOR: Duration = Duration::from_secs(15);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long the system's resolver may take before the name servers are also asked directly.
const DIRECT_QUERY_DELAY: Duration = Duration::from_secs(1);
/// Endpoints come from other members too.
const KNOWN_MAX: usize = 16_384;

/// None until there is one.
type Resolution = Option<Result<Vec<IpAddr>, String>>;

/// Questions that are under way.
static ASKED: Mutex<BTreeMap<String, watch::Receiver<Resolution>>> = Mutex::new(BTreeMap::new());
static KNOWN: Mutex<BTreeMap<String, Known>> = Mutex::new(BTreeMap::new());

/// The mark of the agent's sockets. Only the agent sets it, so the CLI uses the system's resolver alone.
static OWN_MARK: OnceLock<u32> = OnceLock::new();

/// Lets this process ask the name servers past Arctic's routes when the system's resolver fails.
pub fn bypass_routes(own_mark: u32) {
    OWN_MARK.get_or_init(|| own_mark);
}

struct Known {
    addresses: Vec<IpAddr>,
    asked: Instant,
}

fn known() -> MutexGuard<'static, BTreeMap<String, Known>> {
    lock(&KNOWN)
}

/// Every address of a host, in the order of the system. A name that has none is `NotFound`.
pub async fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![ip.to_canonical()]);
    }
    let (addresses, is_due) = match known().get_mut(host) {
        Some(known) => {
            let is_due = known.asked.elapsed() > GOOD_FOR;
            if is_due {
                known.asked = Instant::now();
            }
            (known.addresses.clone(), is_due)
        }
        None => (vec![], true),
    };
    if addresses.is_empty() {
        return look_up_anew(host).await;
    }
    if is_due {
        ask(host);
    }
    Ok(addresses)
}

/// The same by the name server alone, whatever is known.
pub async fn look_up_anew(host: &str) -> io::Result<Vec<IpAddr>> {
    let mut answer = ask(host);
    let answered = timeout(ANSWER_WITHIN, answer.wait_for(Option::is_some)).await;
    match answered.ok().and_then(|answer| answer.ok()?.clone()) {
        Some(Ok(addresses)) => Ok(addresses),
        Some(Err(e)) => Err(io::Error::new(io::ErrorKind::NotFound, e)),
        None => Err(io::Error::new(io::ErrorKind::NotFound, "no DNS server responded")),
    }
}

/// Asks, unless that is under way. Each question takes a thread until the system gives up, whoever still waits for it, and
/// the settings of the kernel need some of these threads too.
fn ask(host: &str) -> watch::Receiver<Resolution> {
    let mut asked = lock(&ASKED);
    if let Some(answer) = asked.get(host).filter(|answer| answer.has_changed().is_ok()) {
        return answer.clone();
    }
    let (tell, answer) = watch::channel(None);
    let host = host.to_owned();
    asked.insert(host.clone(), answer.clone());
    tokio::spawn(async move {
        let found = resolve(&host).await;
        let mut known = known();
        if let Ok(addresses) = &found
            && !addresses.is_empty()
            && (known.len() < KNOWN_MAX || known.contains_key(&host))
        {
            known.insert(host.clone(), Known { addresses: addresses.clone(), asked: Instant::now() });
        }
        drop(known);
        lock(&ASKED).remove(&host);
        tell.send_replace(Some(found.map_err(|e| e.to_string())));
    });
    answer
}

/// Prefers the system's resolver, which also knows `/etc/hosts`. Its queries may be captured by the very route whose target
/// is being looked up, so direct queries run beside it until it has an answer or gives up.
async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    let mut system = pin!(async {
        let mut seen = BTreeSet::new();
        let found = lookup_host((host, 0)).await?;
        io::Result::Ok(found.map(|addr| addr.ip().to_canonical()).filter(|ip| seen.insert(*ip)).collect())
    });
    let Some(mark) = OWN_MARK.get().copied() else { return system.await };
    loop {
        let direct = async {
            sleep(DIRECT_QUERY_DELAY).await;
            dns::resolve(host, mark).await
        };
        tokio::select! {
            biased;
            found = &mut system => return match found {
                Ok(found) => Ok(found),
                Err(e) => dns::resolve(host, mark).await.ok_or(e),
            },
            found = direct => if let Some(found) = found {
                return Ok(found);
            },
        }
    }
}

/// In unit tests, the name server never answers for this name. `.invalid` is reserved, so no real host has it (RFC 6761).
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
    async fn what_is_known_of_a_name_outlives_its_name_server() {
        let host = "gone.invalid";
        assert_eq!(look_up(host).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        let asked = Instant::now().checked_sub(GOOD_FOR * 2).unwrap();
        known().insert(host.to_owned(), Known { addresses: addresses.clone(), asked });
        assert_eq!(look_up(host).await.unwrap(), addresses);
        assert!(look_up_anew(host).await.is_err());
        assert_eq!(look_up(host).await.unwrap(), addresses);
    }
    #[tokio::test]
    async fn a_name_server_that_does_not_answer_is_asked_once_at_a_time() {
        let first = ask(SILENT);
        assert!(first.same_channel(&ask(SILENT)));
        // Another name still gets its answer. `look_up` would give up on a slow machine, so this waits without a deadline.
        let found = ask("localhost").wait_for(Option::is_some).await.unwrap().clone().unwrap().unwrap();
        assert!(!lock(&ASKED).contains_key("localhost"));
        assert_eq!(look_up("localhost").await.unwrap(), found);
    }
}
