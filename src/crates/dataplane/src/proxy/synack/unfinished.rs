//! Notices clients whose handshakes never complete, because a stateful router sees only their half of each connection.

use arctic_core::model::{Finding, Findings};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::time::Instant;

/// A client is reported once this many of its connections in a row to one server have stalled. A scanner moves on instead.
const IN_A_ROW: usize = 4;
/// The most clients that are tracked, and the most connections that are tracked for each.
const TRACKED_MAX: usize = 64;
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// A client is reported only if its handshakes have failed for this long, which rules out a short burst of connections or of
/// loss.
const LASTING: Duration = Duration::from_secs(10);

struct Client {
    /// The server of each of the client's ports.
    ports: BTreeMap<u16, SocketAddr>,
    first: Instant,
    last: Instant,
}

pub(super) struct Unfinished {
    findings: Findings,
    clients: BTreeMap<IpAddr, Client>,
    reported: Option<IpAddr>,
}

impl Unfinished {
    pub(crate) fn new(findings: Findings) -> Self {
        Self { findings, clients: BTreeMap::new(), reported: None }
    }

    pub(crate) fn on_synack(&mut self, to: SocketAddr, server: SocketAddr, now: Instant) {
        if self.clients.len() < TRACKED_MAX || self.clients.contains_key(&to.ip()) {
            let client =
                self.clients.entry(to.ip()).or_insert(Client { ports: BTreeMap::new(), first: now, last: now });
            client.last = now;
            if client.ports.len() < TRACKED_MAX {
                client.ports.insert(to.port(), server);
            }
        }
    }

    pub(crate) fn on_established(&mut self, client: IpAddr) {
        self.clients.remove(&client);
    }

    pub(crate) fn report(&mut self, now: Instant) {
        self.clients.retain(|_, client| now - client.last < REMEMBERED_FOR);
        let is_stuck = |client: &Client| {
            let attempts = |server| client.ports.values().filter(|other| *other == server).count();
            client.last - client.first >= LASTING && client.ports.values().any(|server| attempts(server) >= IN_A_ROW)
        };
        let stuck = self.clients.iter().find_map(|(ip, client)| is_stuck(client).then_some(*ip));
        if std::mem::replace(&mut self.reported, stuck) != stuck {
            self.findings.set("handshakes", Vec::from_iter(stuck.map(finding)));
        }
    }
}

fn finding(client: IpAddr) -> Finding {
    Finding::new(
        "route.asymmetric",
        format!(
            "the TCP handshakes of {client} never complete, probably because a router between that client and this host \
             sees only one direction and drops it as invalid"
        ),
        "Route that client through the same router, as the advice route.beside of `arctic doctor` shows. If that router sends \
         ICMP redirects, turn them off.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_attempts_without_any_success_are_reported() {
        let (findings, client, start) = (Findings::default(), IpAddr::from([10, 0, 0, 1]), Instant::now());
        let mut unfinished = Unfinished::new(findings.clone());
        for (servers, expected) in [(9, 0), (1, 1)] {
            let server = |port: u16| SocketAddr::from(([10, 0, 1, 1], port % servers));
            (0..9).for_each(|port| {
                unfinished.on_synack((client, port).into(), server(port), start + LASTING * port.into())
            });
            unfinished.report(start + 9 * LASTING);
            assert_eq!(findings.all().len(), expected);
        }
        unfinished.on_established(client);
        unfinished.report(start + 9 * LASTING);
        assert_eq!(findings.all(), []);
    }
}
