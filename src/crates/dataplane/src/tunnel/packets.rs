//! Takes each IP packet through the gate (the tunnel's filter and alias translation) and its bandwidth limit, and counts it.

use super::{
    answered::AnsweredFlows,
    exchanges::{Exchanges, ends_of},
    origins::HostOrigins,
    treatment::treatment_of,
};
use crate::{
    firewall::probe::{announcement, is_reset},
    host::Host,
    output::Output,
    session::Sessions,
    shaper::{FlowId, Shaper},
    stats::{Counters, Refusal, ServiceCounters},
};
use arctic_core::{
    model::{Account, Destination, Mono, PeerId, Port, ServiceId},
    routing::{Forwarding, is_credible_client},
    wire::ip::{ICMP, ICMP_V6},
};
use arctic_linux::conntrack;
use arctic_transport::datagrams::Received;
use arctic_transport::iptun::{
    DEVICE_MTU, INNER_MTU, TunnelRefusal,
    aliases::number_of,
    gate::{self, Gate, Passed, Stop, tables::Tables, tcp::is_carried_as_packet},
    packet::{End, Header, Role, fragment, too_big},
};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::mpsc;

/// IPv6 hosts ignore a smaller MTU, so the session splits packets of up to this size if they do not fit.
const ADVERTISED_MTU_MIN: u16 = 1280;

/// How often the nftables rules are told again which client has an alias, because they forget all aliases when they are deleted.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The IP tunnel's state, which survives when the TUN device is recreated.
pub(super) struct Packets {
    local: PeerId,
    sessions: Arc<Sessions>,
    counters: Arc<Counters>,
    shaper: Arc<Shaper>,
    gate: Gate,
    /// The conntrack entries for protocols without ports whose alias has no known owner, by server and protocol.
    pub occupied: BTreeMap<(IpAddr, u8), conntrack::Entry>,
    /// The packet count and total size (`len`) of the latest consecutive packets of one flow. They are added to the
    /// traffic statistics together, which is cheaper than counting each packet.
    uncounted: Option<(u64, Passed)>,
    services: BTreeMap<ServiceId, Arc<ServiceCounters>>,
    /// The service of the last packet that was sent to each peer. Parity and the drops from a session's queue belong to
    /// no single service, so they count for this one.
    sent_last: BTreeMap<PeerId, ServiceId>,
    exchanges: Exchanges,
    /// When each alias was last announced, if that was in the current second.
    pub announced: BTreeMap<IpAddr, Mono>,
    /// The flows that have had a response in the current second.
    answered: AnsweredFlows,
    origins: HostOrigins,
    /// The usage record to which the latest consecutive packets belong, and their bytes in each direction, not yet added to it.
    unaccounted: (Account, [u64; 2]),
    /// The channel by which the rate limiters return queued packets to the tunnel's task once they may be sent.
    admit: mpsc::UnboundedSender<QueuedPacket>,
}

/// A packet that was queued by a bandwidth limit (dataplane.md §9).
pub(super) struct QueuedPacket {
    packet: Vec<u8>,
    header: Header,
    passed: Passed,
}

impl Packets {
    pub(crate) fn new(
        host: Arc<Host>,
        sessions: Arc<Sessions>,
        shaper: Arc<Shaper>,
        admit: mpsc::UnboundedSender<QueuedPacket>,
    ) -> Self {
        let (local, counters) = (host.id, sessions.counters.clone());
        let origins = HostOrigins::new(host.platform.clone());
        let gate = Gate::new(local, Box::new(move |dest| host.forbids(dest)));
        let (occupied, uncounted, unaccounted, services, sent_last, exchanges) = Default::default();
        Self {
            local,
            sessions,
            counters,
            shaper,
            gate,
            occupied,
            uncounted,
            unaccounted,
            services,
            sent_last,
            exchanges,
            answered: AnsweredFlows::default(),
            announced: BTreeMap::new(),
            origins,
            admit,
        }
    }

    pub(crate) fn follow(&mut self, snapshot: Arc<Forwarding>) {
        self.services.retain(|id, _| snapshot.services.contains_key(id));
        self.sent_last.retain(|peer, id| snapshot.peers.contains_key(peer) && snapshot.services.contains_key(id));
        self.gate.follow(snapshot);
        Tables(&mut self.gate).resume(self.sessions.now());
    }

    pub(crate) fn tables(&mut self) -> Tables<'_> {
        Tables(&mut self.gate)
    }

    pub(crate) fn handle_second(&mut self) {
        self.exchanges.expire_idle();
        self.announced.clear();
        self.answered = AnsweredFlows::default();
        self.origins.forget_addresses();
        self.switch_account(Account::default());
        for (&peer, &service) in &self.sent_last {
            let counts = self.sessions.take_datagram_counts(peer).unwrap_or_default();
            self.counters.service(service).tunnel_parity_bytes.fetch_add(counts.parity_bytes, Relaxed);
            (0..counts.dropped).for_each(|_| self.refuse(TunnelRefusal::Unreachable, Some((service, peer))));
        }
    }

    /// Returns whether a TCP segment from the device is to cross the tunnel as a packet.
    pub(crate) fn carries_segment(&mut self, now: Mono, packet: &[u8], header: &Header) -> bool {
        is_carried_as_packet(&mut self.gate, packet, header, now, &mut self.origins)
    }

    pub(crate) fn take_from_device(&mut self, out: &mut Output<'_>, packet: &mut [u8], mut header: Header) {
        // A reset may come from the firewall itself.
        if self.is_judged(header.dest) && !is_reset(packet, &header) {
            self.answered.note_response(packet, &header);
        }
        match gate::filter(&mut self.gate, None, &mut header, packet, out.now) {
            Ok(passed) if !self.gate.snapshot().ip_tunnel => self.drop_passed(TunnelRefusal::Unreachable, &passed),
            Ok(passed) if self.must_wait(&passed, passed.to_target) => self.wait(packet, header, passed),
            Ok(passed) => self.hand_to_peer(out, &mut packet[..passed.len], &header, &passed),
            Err(stop) => self.stop(stop),
        }
    }

    pub(crate) fn take_from_peer(&mut self, out: &mut Output<'_>, peer: PeerId, packet: &mut [u8], received: Received) {
        if !self.gate.snapshot().ip_tunnel {
            return self.refuse(TunnelRefusal::UnknownService, None);
        }
        self.filter(out, peer, packet, received);
        while let Some(mut fragment) = self.gate.poll_fragment() {
            let received = Received { header: Header::parse(&fragment).ok(), is_repaired: false };
            self.filter(out, peer, &mut fragment, received);
        }
    }

    fn filter(&mut self, out: &mut Output<'_>, peer: PeerId, packet: &mut [u8], received: Received) {
        let Some(as_sent) = received.header else { return self.refuse(TunnelRefusal::Malformed, None) };
        let mut header = as_sent;
        let verdict = gate::filter(&mut self.gate, Some(peer), &mut header, packet, out.now);
        verdict.iter().for_each(|passed| self.account(packet, &as_sent, passed));
        if let Some(denied) = self.gate.poll_denied() {
            let (ends, forwarding) = (ends_of(denied.flow, denied.service, self.local), self.gate.snapshot());
            let to = Destination { protocol: ends.protocol, ..Destination::tcp(ends.destination) };
            if let Err(why) = forwarding.check_delivery(peer, Some(ends.client.ip()), to) {
                self.counters.deny(ends, forwarding, why);
            }
        }
        if let (Ok(passed), true) = (verdict, received.is_repaired) {
            self.counters_of(passed.service).tunnel_repaired.fetch_add(1, Relaxed);
        }
        if verdict.is_ok() && header.source != as_sent.source {
            let may_be_blocked = self.is_judged(header.source) && !self.answered.covers_request(packet, &header);
            self.announce(out, peer, as_sent.source, header.source, may_be_blocked);
            out.may_be_blocked |= may_be_blocked;
        }
        match verdict {
            Ok(passed) if self.must_wait(&passed, !passed.to_target) => self.wait(packet, header, passed),
            Ok(passed) => self.hand_to_device(out, &packet[..passed.len], &header, &passed),
            Err(stop) => self.stop(stop),
        }
    }

    /// Returns whether an address is an alias in whose place the host's firewall should see the client.
    fn is_judged(&self, address: IpAddr) -> bool {
        self.gate.snapshot().asks_firewall && number_of(address).is_some()
    }

    /// Tells Arctic's rules which client has an alias, so that they can show its real address to the host's firewall.
    /// A client that may be blocked is announced in every batch, because the rules may have been restored since the last one.
    fn announce(&mut self, out: &mut Output<'_>, peer: PeerId, client: IpAddr, alias: IpAddr, may_be_blocked: bool) {
        let forwarding = self.gate.snapshot();
        let fresh_for = if may_be_blocked { Duration::ZERO } else { ANNOUNCEMENT_INTERVAL };
        let is_fresh = |at: &Mono| out.now.saturating_since(*at) <= fresh_for;
        let has_rules = forwarding.asks_firewall && self.sessions.platform.has_tcp_proxy();
        if !has_rules || self.announced.get(&alias).is_some_and(is_fresh) || number_of(alias).is_none() {
            return;
        }
        let shown = if is_credible_client(forwarding, peer, client) { client } else { alias };
        if let Ok(packet) = announcement(shown, alias) {
            self.announced.insert(alias, out.now);
            out.gro_batch.push(&packet, false);
        }
    }

    pub(crate) fn hand_on(&mut self, out: &mut Output<'_>, QueuedPacket { mut packet, header, passed }: QueuedPacket) {
        match passed.to_target {
            true => self.hand_to_peer(out, &mut packet, &header, &passed),
            false => self.hand_to_device(out, &packet, &header, &passed),
        }
    }

    fn hand_to_peer(&mut self, out: &mut Output<'_>, packet: &mut [u8], header: &Header, passed: &Passed) {
        let Some(mtu) = self.exceeded_mtu(out, header.protocol, passed) else {
            return self.queue(out, packet, header, passed);
        };
        // Fragment an IPv4 packet only down to `INNER_MTU`. The session splits it further, with less overhead than IP fragments.
        if let Some(parts) = fragment(packet, header, if header.may_be_fragmented { INNER_MTU } else { mtu }) {
            return parts.iter().for_each(|part| match Header::parse(part) {
                Ok(header) => self.queue(out, part, &header, &Passed { len: part.len(), ..*passed }),
                Err(reason) => self.drop_passed(reason, passed),
            });
        }
        // A sender remembers the ICMP error for minutes, so a packet that the session can split gets none.
        let may_fit = !is_icmp(header.protocol);
        if header.may_be_fragmented || may_fit && header.len <= DEVICE_MTU.into() {
            return self.queue(out, packet, header, passed);
        }
        // Restore the destination from before translation, which is the address that the kernel knows.
        header.set_address(packet, End::Dest, passed.was_for);
        if let Some(error) = too_big(packet, &Header { dest: passed.was_for, ..*header }, mtu) {
            // The kernel routes the ICMP error back to the sender, which will then send smaller packets.
            out.gro_batch.push(&error, out.joins);
        }
        self.drop_passed(TunnelRefusal::TooBig, passed);
    }

    fn queue(&mut self, out: &mut Output<'_>, packet: &[u8], header: &Header, passed: &Passed) {
        let treatment = treatment_of(self.gate.snapshot(), passed.service, passed.to_target, packet, header);
        match self.sessions.queue_packet(&mut out.unflushed, out.now, passed.peer, packet, header, treatment) {
            Ok(()) => {
                self.sent_last.insert(passed.peer, passed.service);
                self.account(packet, header, passed);
                self.note(passed);
            }
            Err(reason) => self.drop_passed(reason, passed),
        }
    }

    /// Returns the MTU that a packet exceeds, if it is too large for its peer.
    fn exceeded_mtu(&self, out: &mut Output<'_>, protocol: u8, &Passed { peer, len, .. }: &Passed) -> Option<u16> {
        if len <= ADVERTISED_MTU_MIN.into() {
            return None;
        }
        let kind = (peer, protocol);
        if out.fitting.is_some_and(|(known, bytes)| known == kind && len <= bytes) {
            return None;
        }
        // ICMP is held to the path's real MTU, so that `ping` can find the largest packet that the session does not split.
        let is_carried = !is_icmp(protocol) && self.sessions.is_established(peer);
        let mtu = if is_carried { DEVICE_MTU } else { self.sessions.exceeded_mtu(peer, len).unwrap_or(INNER_MTU) };
        out.fitting = Some((kind, len.min(mtu.into())));
        (len > mtu.into()).then_some(mtu.max(ADVERTISED_MTU_MIN))
    }

    fn hand_to_device(&mut self, out: &mut Output<'_>, packet: &[u8], header: &Header, passed: &Passed) {
        if !self.occupied.is_empty() {
            self.vacate_for(header);
        }
        out.gro_batch.push(packet, out.joins);
        self.note(passed);
    }

    /// Deletes a leftover conntrack entry that would block this client. For a protocol without ports, NAT can map only one
    /// client to each server. If the entry were deleted before the client sends, the server's next packet would recreate it.
    fn vacate_for(&mut self, &Header { source, dest, protocol, .. }: &Header) {
        if number_of(source).is_some()
            && let Some(entry) = self.occupied.remove(&(dest, protocol))
            && let Err(e) = conntrack::delete_entry(entry)
        {
            tracing::warn!("IP protocol {protocol} cannot reach {dest} until its old NAT binding has expired: {e}");
        }
    }

    /// Returns whether a packet must queue for its service's bandwidth limit. Only the source peer shapes packets.
    fn must_wait(&self, passed: &Passed, is_at_source: bool) -> bool {
        is_at_source && self.gate.snapshot().services.get(&passed.service).is_some_and(|s| s.limit_mbps > 0)
    }

    fn wait(&self, packet: &[u8], header: Header, passed: Passed) {
        let (queued, admit) =
            (QueuedPacket { packet: packet[..passed.len].to_vec(), header, passed }, self.admit.clone());
        let limiters = self.shaper.limiters(passed.service);
        let limiter = if passed.to_target { &limiters.to_target } else { &limiters.to_source };
        let flow = treatment_of(self.gate.snapshot(), passed.service, passed.to_target, &queued.packet, &header).flow;
        if !limiter.pass(FlowId(flow), passed.len, move || _ = admit.send(queued)) {
            self.drop_passed(TunnelRefusal::OverLimit, &passed);
        }
    }

    /// Adds a packet to the usage records. Pass the header as it is between the peers, with the client's real address.
    fn account(&mut self, packet: &[u8], header: &Header, passed: &Passed) {
        let (from, to) = match header.role(packet) {
            Ok(Some(Role::Data { from, to })) => (from, to),
            _ => (0, 0),
        };
        let account = if passed.to_target {
            Account::of(passed.peer, header.source, header.dest, Port::new(header.protocol, to))
        } else {
            Account::of(passed.peer, header.dest, header.source, Port::new(header.protocol, from))
        };
        if account != self.unaccounted.0 {
            self.switch_account(account);
        }
        self.unaccounted.1[usize::from(!passed.to_target)] += passed.len as u64;
    }

    fn switch_account(&mut self, next: Account) {
        let (account, bytes) = std::mem::replace(&mut self.unaccounted, (next, [0; 2]));
        self.counters.flows.account(account, bytes);
    }

    fn note(&mut self, passed: &Passed) {
        match &mut self.uncounted {
            Some((packets, sum)) if *sum == (Passed { len: sum.len, ..*passed }) => {
                *packets += 1;
                sum.len += passed.len;
            }
            _ => {
                self.count();
                self.uncounted = Some((1, *passed));
            }
        }
    }

    /// Adds the packets in `uncounted` to the traffic statistics. Call this after each batch.
    pub(crate) fn count(&mut self) {
        if let Some((packets, sum)) = self.uncounted.take() {
            self.exchanges.count(&self.counters.flows, &sum);
            let counters = self.counters_of(sum.service);
            counters.meter.count(sum.to_target, sum.len as u64);
            counters.tunnel_packets.fetch_add(packets, Relaxed);
        }
    }

    fn counters_of(&mut self, service: ServiceId) -> &ServiceCounters {
        self.services.entry(service).or_insert_with(|| self.counters.service(service))
    }

    fn stop(&self, stop: Stop) {
        if let Stop::Refused { reason, service } = stop {
            self.refuse(reason, service);
        }
    }

    fn drop_passed(&self, reason: TunnelRefusal, passed: &Passed) {
        self.refuse(reason, Some((passed.service, passed.peer)));
    }

    pub(crate) fn refuse(&self, reason: TunnelRefusal, service: Option<(ServiceId, PeerId)>) {
        let refusal = Refusal::Tunnel(reason);
        match service {
            Some((service, peer)) => self.counters.refuse_service(service, peer, refusal, format_args!("IP tunnel")),
            None => self.counters.refuse(refusal, format_args!("IP tunnel")),
        }
    }
}

fn is_icmp(protocol: u8) -> bool {
    [ICMP, ICMP_V6].contains(&protocol)
}
