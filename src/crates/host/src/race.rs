//! Happy Eyeballs (RFC 8305), which connects to a host with several addresses without waiting for an address that does
//! not respond.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::sleep,
};

/// How long one address is tried before the next one is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to whichever address responds first, using sockets that `open` creates. The caller sets the timeout.
pub async fn connect(
    addresses: Vec<IpAddr>,
    port: u16,
    open: impl Fn(SocketAddr) -> io::Result<TcpSocket>,
) -> io::Result<TcpStream> {
    let attempt = |addr| {
        let socket = open(addr);
        async move { socket?.connect(addr).await }
    };
    connect_by(addresses, port, attempt).await
}

/// Like [`connect`], but `attempt` both creates the socket and connects it to one address.
pub async fn connect_by<F>(
    addresses: Vec<IpAddr>,
    port: u16,
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    let attempt = |ip| attempt(SocketAddr::new(ip, port));
    let connected = first(interleave_families(addresses), HEAD_START, attempt).await;
    connected.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::NotFound, "the remote host has no known IP address")))
}

/// Creates a TCP socket with default options for a connection to `to`.
pub fn plain_socket(to: SocketAddr) -> io::Result<TcpSocket> {
    if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Runs connection attempts concurrently, starting each one `head_start` after the previous one, or immediately when
/// one fails. Returns the first success, else the last failure, or `None` if there are no candidates.
pub async fn first<C, T, E, F>(
    candidates: impl IntoIterator<Item = C>,
    head_start: Duration,
    attempt: impl Fn(C) -> F,
) -> Option<Result<T, E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut candidates = candidates.into_iter().peekable();
    let (mut attempts, mut failure) = (JoinSet::new(), None);
    loop {
        if let Some(candidate) = candidates.next() {
            attempts.spawn(attempt(candidate));
        }
        let next_is_due = async {
            match candidates.peek() {
                Some(_) => sleep(head_start).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            ended = attempts.join_next() => match ended {
                None => return failure,
                Some(Ok(Ok(success))) => return Some(Ok(success)),
                Some(Ok(Err(e))) => failure = Some(Err(e)),
                Some(Err(e)) => std::panic::resume_unwind(e.into_panic()),
            },
            () = next_is_due => {}
        }
    }
}

/// Interleaves IPv4 and IPv6 addresses, keeping the system's order within each family.
fn interleave_families(addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    let is_v6_first = addresses.first().is_some_and(IpAddr::is_ipv6);
    let (mut next, mut other): (VecDeque<_>, VecDeque<_>) =
        addresses.into_iter().partition(|ip| ip.is_ipv6() == is_v6_first);
    let mut ordered = Vec::with_capacity(next.len() + other.len());
    while let Some(ip) = next.pop_front().or_else(|| other.pop_front()) {
        ordered.push(ip);
        std::mem::swap(&mut next, &mut other);
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    const LONG: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn each_silent_candidate_delays_the_next_one_by_250_ms() {
        let began = tokio::time::Instant::now();
        let attempt = async |silent: bool| if silent { pending().await } else { Ok::<_, ()>("answered") };
        assert_eq!(first([true, true, false], HEAD_START, attempt).await, Some(Ok("answered")));
        assert_eq!(began.elapsed(), Duration::from_millis(500));
    }

    #[tokio::test]
    async fn a_failure_starts_the_next_candidate_immediately_and_the_last_error_is_returned() {
        let attempt = |n: u32| ready(if n == 3 { Ok(n) } else { Err(n) });
        assert_eq!(first([1, 2, 3, 4], LONG, attempt).await, Some(Ok(3)));
        assert_eq!(first([1, 2], LONG, attempt).await, Some(Err(2)));
        assert_eq!(first([], LONG, attempt).await, None);
    }

    #[test]
    fn address_families_alternate_in_the_order_of_the_system() {
        let order = |texts: &[&str]| {
            let addresses = texts.iter().map(|text| text.parse().unwrap()).collect();
            interleave_families(addresses).iter().map(IpAddr::to_string).collect::<Vec<_>>()
        };
        assert_eq!(order(&["::1", "::2", "::3", "10.0.0.1"]), ["::1", "10.0.0.1", "::2", "::3"]);
        assert_eq!(order(&["10.0.0.1", "10.0.0.2", "::1", "::2"]), ["10.0.0.1", "::1", "10.0.0.2", "::2"]);
        assert_eq!(order(&[]), [""; 0]);
    }
}
