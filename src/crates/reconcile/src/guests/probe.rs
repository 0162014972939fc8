//! Asks the firewall where a network may go, with segments that arrive as if a client had sent them.
//!
//! A temporary table steers one SYN towards the tunnel, and leaves another to plain routing. It leads the ACK of an open connection to
//! the input chains, as for the proxy. It counts and drops all three behind the firewall, so none leaves the host.
//!
//! The table of `arctic test` cannot serve here. It follows the capture rules, which a guest bypasses, and it ends its probe after
//! source NAT, where a SYN for the uplink no longer has the client's address.

use super::ClientNetwork;
use crate::samples::stranger;
use arctic_core::wire::ip::TCP;
use arctic_host::kernel::{
    Action, Base, Chain, ChainKind, Family, FirewallObserver, Hook, KernelError, MarkMask, Match, ProbePacket, Rule,
    TRACED_PRIORITY, Table, Tracer,
};
use std::{net::IpAddr, time::Duration};
use tokio::time::interval;

/// The source ports of the three segments.
const PORT_FOR_TUNNEL: u16 = 54_318;
const PORT_FOR_UPLINK: u16 = 54_319;
const PORT_FOR_PROXY: u16 = 54_320;
const HTTPS: u16 = 443;
/// Follows the usual chains that mark packets, and precedes Arctic's capture rules.
const PRIORITY_BEFORE_CAPTURE: i32 = 199;
/// Another processor may handle a SYN, so it counts as dropped only after this many readings of the counters.
const READINGS: usize = 5;
const READING_INTERVAL: Duration = Duration::from_millis(50);

/// Where the firewall lets a network's new connections go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Tunnel,
    OnlyUplink,
    Nowhere,
}

impl Access {
    pub(crate) fn of(tunnel: bool, uplink: bool) -> Self {
        match (tunnel, uplink) {
            (true, _) => Self::Tunnel,
            (false, true) => Self::OnlyUplink,
            (false, false) => Self::Nowhere,
        }
    }
}

/// A network to probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Subject {
    pub client: ClientNetwork,
    pub is_guest: bool,
    pub sender: IpAddr,
    pub mask: MarkMask,
    /// The mark number of the service whose route covers the network.
    pub service: u32,
    /// The device to which a captured SYN is forwarded. The capture mode `input` has none.
    pub device: Option<String>,
    /// Whether that service carries TCP as packets, so that no segment must reach the proxy.
    pub is_as_packets: bool,
}

impl Subject {
    /// Returns the hook in which the firewall judges a captured SYN.
    pub(crate) fn hook(&self) -> Hook {
        if self.device.is_some() { Hook::Forward } else { Hook::Input }
    }

    fn server(&self) -> IpAddr {
        stranger(Family::of(self.sender)).addr()
    }

    pub(crate) async fn probe(&self, observer: &dyn FirewallObserver) -> Result<Access, KernelError> {
        let tracer = observer.start_trace(self.table(), self.mask).await?;
        let access = async {
            let tunnel = self.passes(&*tracer, ProbePacket::Syn, PORT_FOR_TUNNEL).await?
                && (self.is_as_packets || self.reaches_proxy(&*tracer).await?);
            Ok(Access::of(tunnel, !tunnel && self.passes(&*tracer, ProbePacket::Syn, PORT_FOR_UPLINK).await?))
        };
        let access = access.await;
        tracer.close().await;
        access
    }

    /// The SYN-ACK gives the connection its conntrack entry.
    async fn reaches_proxy(&self, tracer: &dyn Tracer) -> Result<bool, KernelError> {
        self.send(tracer, ProbePacket::SynAck, PORT_FOR_PROXY).await?;
        self.passes(tracer, ProbePacket::Ack, PORT_FOR_PROXY).await
    }

    async fn send(&self, tracer: &dyn Tracer, packet: ProbePacket, port: u16) -> Result<(), KernelError> {
        tracer.send(packet, (self.sender, port).into(), (self.server(), HTTPS).into()).await
    }

    async fn passes(&self, tracer: &dyn Tracer, packet: ProbePacket, port: u16) -> Result<bool, KernelError> {
        self.send(tracer, packet, port).await?;
        let mut readings = interval(READING_INTERVAL);
        for _ in 0..READINGS {
            readings.tick().await;
            if tracer.read().await?.get(&counter(port)).is_some_and(|packets| *packets > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn table(&self) -> Table {
        let rule = |port, action, comment| {
            let matches = [
                Match::Source(self.sender.into()),
                Match::Dest(self.server().into()),
                Match::Protocol(TCP),
                Match::SourcePort(port),
            ];
            Rule::new(matches, action, comment)
        };
        let all = |action: Action, comment| {
            Vec::from(
                [PORT_FOR_TUNNEL, PORT_FOR_UPLINK, PORT_FOR_PROXY].map(|port| rule(port, action.clone(), comment)),
            )
        };
        let mark = |value| Action::SetMark { value, mask: self.mask.bits() };
        let count = |port| rule(port, Action::Count(counter(port)), "count a probe that the firewall has accepted");

        let captured =
            if self.device.is_some() { self.mask.tunnel(self.service) } else { self.mask.service(self.service) };
        let steering = vec![
            rule(PORT_FOR_TUNNEL, mark(captured), "route the probe like a captured SYN"),
            rule(PORT_FOR_UPLINK, mark(0), "leave the probe to plain routing"),
            rule(PORT_FOR_PROXY, mark(self.mask.established()), "deliver the probe like a segment for the proxy"),
        ];
        let mut admitted = count(PORT_FOR_TUNNEL);
        admitted.matches.extend(self.device.clone().map(Match::LeavesBy));

        let to_client = [Match::Dest(self.sender.into()), Match::Protocol(TCP), Match::DestPort(PORT_FOR_PROXY)];
        let chains = vec![
            chain(
                "hide",
                Hook::Prerouting,
                PRIORITY_BEFORE_CAPTURE,
                all(
                    Action::Sequence(vec![mark(self.mask.own()), Action::SetPriority(TRACED_PRIORITY)]),
                    "keep the capture rules off the probe",
                ),
            ),
            chain("steer", Hook::Prerouting, i32::MAX, steering),
            chain("to_tunnel", self.hook(), i32::MAX - 2, vec![admitted]),
            chain("to_proxy", Hook::Input, i32::MAX - 2, vec![count(PORT_FOR_PROXY)]),
            chain("to_uplink", Hook::Forward, i32::MAX - 2, vec![count(PORT_FOR_UPLINK)]),
            chain("end_forward", Hook::Forward, i32::MAX - 1, all(Action::Drop, "end the probe")),
            chain("end_input", Hook::Input, i32::MAX - 1, all(Action::Drop, "end the probe")),
            chain(
                "end_synack",
                Hook::Postrouting,
                i32::MAX - 1,
                vec![Rule::new(to_client, Action::Drop, "end the probe")],
            ),
        ];
        Table { name: "", sets: vec![], chains }
    }
}

fn chain(name: &str, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain { name: name.to_owned(), base: Some(Base { kind: ChainKind::Filter, hook, priority }), rules }
}

fn counter(port: u16) -> String {
    format!("from_port_{port}")
}
