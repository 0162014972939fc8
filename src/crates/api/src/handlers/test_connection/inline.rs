//! Tests a port of another inline server with a real connection, or with real datagrams.
//!
//! The client's socket alone cannot tell who has dropped or rejected its packets. The gate knows whether they have left this
//! host, and whether the wire has passed their probe to the peer.

use super::{BY_FIREWALL, Refusal, Test, invalid, own_address_towards};
use arctic_api_types::responses::PROVIDER_FIREWALL;
use arctic_core::{
    model::{InlineState, Refused},
    wire::{
        inline::Flow,
        ip::{TCP, UDP},
        stream::StreamRefusal,
    },
};
use arctic_host::inline::Gated;
use arctic_node::InlinePacket;
use std::{
    io::{self, ErrorKind},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// This is enough for at least three SYNs.
const RESPONSE_WITHIN: Duration = Duration::from_secs(5);
/// The gate ends its test after two RTTs and 3 s.
const VERDICT_WITHIN: Duration = Duration::from_secs(10);
const VERDICT_POLL: Duration = Duration::from_millis(20);

impl Test<'_> {
    pub(super) async fn run_inline(&mut self, packet: &InlinePacket) -> Result<(), Refused> {
        let node = self.r.node();
        let name = node
            .store()
            .read(|v| v.peer(packet.peer))?
            .map_or_else(|| packet.peer.to_string(), |row| row.display_name());
        self.target = Some(packet.peer);
        if !packet.is_leaving {
            return Err(invalid(format!(
                "the client is on {name}, so this host cannot send its packets; run the test there"
            )));
        }

        let local = match packet.local {
            Some(local) => local,
            None => self.stand_in_for_client().await?,
        };
        self.client.set_ip(local);

        let began = Instant::now();
        let attempt = timeout(RESPONSE_WITHIN, node.env().net.try_as_client(self.protocol, self.client, self.dest));
        let result = attempt.await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        let is_silent = result.as_ref().is_err_and(|e| e.kind() == ErrorKind::TimedOut);
        self.took = (self.protocol == TCP && !is_silent).then(|| began.elapsed());

        // A sound pair may prefer the wire, and then the wire is what its programs use.
        match &packet.traffic.cause {
            None => self.judge_carried(result, &name).await,
            Some(cause) if packet.traffic.state() != InlineState::Bypassed => {
                self.report_not_carried(result, &cause.fix)
            }
            Some(_) => self.judge_response(result, &format!("a firewall on this host, on {name} or between them")),
        }
        Ok(())
    }

    /// The result says that Arctic does not carry the traffic, and a warning says what the wire has done with the test.
    fn report_not_carried(&mut self, result: io::Result<()>, fix: &str) {
        // The peer may be down, so no firewall is blamed.
        let by_wire = match result {
            Ok(()) => "the port is open".to_owned(),
            Err(e) if e.kind() == ErrorKind::TimedOut => "nothing responded".to_owned(),
            Err(e) => format!("the attempt has failed: {e}"),
        };
        self.outcome.warnings.push(format!("by the wire, {by_wire}"));
        self.outcome.refusal = Some(Refusal::new("route", None, &self.route.message).advising(fix));
        self.took = None;
    }

    /// Returns the address that NAT would give the packets of a client behind this host.
    async fn stand_in_for_client(&mut self) -> Result<std::net::IpAddr, Refused> {
        let own = own_address_towards(self.r, self.dest).await?;
        if own != self.client.ip() {
            let client = self.client.ip();
            let warning = format!(
                "the test was sent from {own}, so this host's NAT and forward rules for {client} were not tested"
            );
            self.outcome.warnings.push(warning);
        }
        Ok(own)
    }

    async fn await_gate(&self) -> Gated {
        let flow = Flow { protocol: self.protocol, local: self.client, remote: self.dest };
        let deadline = Instant::now() + VERDICT_WITHIN;
        loop {
            match self.r.node().engines().gated(flow) {
                Gated::Testing if Instant::now() < deadline => sleep(VERDICT_POLL).await,
                gated => return gated,
            }
        }
    }

    async fn judge_carried(&mut self, result: io::Result<()>, name: &str) {
        let port = format!("{}/{}", self.dest.port(), if self.protocol == TCP { "tcp" } else { "udp" });
        self.outcome.refusal =
            match (self.await_gate().await, result) {
                (Gated::Carried, result) => return self.judge_response(result, &format!("the firewall of {name}")),
                (_, Ok(())) => {
                    self.outcome.warnings.push(format!(
                        "the test has taken the wire in clear, although other traffic with {name} is carried"
                    ));
                    None
                }
                (_, Err(e)) if is_of_socket(&e) => Some(cannot_send(&e)),
                (Gated::Unseen, Err(_)) => {
                    let refusal = Refusal::new("firewall", Some(BY_FIREWALL), "the packets did not leave this host");
                    Some(refusal.advising(format!("Allow outgoing traffic to {port} in the firewall of this host.")))
                }
                (Gated::Blocked, Err(_)) => {
                    let message = format!("{name} is reachable, but packets for {port} do not arrive there");
                    let refusal = Refusal::new("path", Some(PROVIDER_FIREWALL), message);
                    Some(refusal.advising(format!(
                        "Open {port} in the provider's firewall, such as the security group of {name}."
                    )))
                }
                (Gated::Testing | Gated::OnWire, Err(_)) => {
                    Some(Refusal::new("path", None, format!("the agent of {name} has stopped responding")))
                }
            };
    }

    /// Judges what the socket has seen. `firewall` names those that may have stopped the packets.
    fn judge_response(&mut self, result: io::Result<()>, firewall: &str) {
        let Err(e) = result else { return };
        let by_server =
            |refusal: StreamRefusal, message: String| Some(Refusal::new("server", Some(refusal.label()), message));

        self.outcome.refusal = match e.kind() {
            _ if is_of_socket(&e) => Some(cannot_send(&e)),
            ErrorKind::TimedOut if self.protocol == UDP => {
                self.outcome.is_unanswered = true;
                None
            }
            ErrorKind::TimedOut => by_server(
                StreamRefusal::ConnectionTimedOut,
                format!("nothing responded, so {firewall} probably drops the packets"),
            ),
            ErrorKind::ConnectionRefused => by_server(
                StreamRefusal::ConnectionRefused,
                format!("the port is closed, or {firewall} rejects the packets"),
            ),
            _ => by_server(StreamRefusal::ConnectionRefused, format!("{firewall} rejects the packets: {e}")),
        };
    }
}

/// Returns whether an error says that the socket could not be set up.
fn is_of_socket(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable | ErrorKind::Unsupported)
}

fn cannot_send(error: &io::Error) -> Refusal {
    Refusal::new("agent", None, format!("cannot open a socket for the test: {error}"))
}
