//! The state and the figures of one uplink, and what is wrong with it.

use super::Interfaces;
use arctic_api_types::responses::UplinkState;
use arctic_core::model::{
    Degradation, Finding, InterfaceId, Mono, NamedUplink, OrderBy, PathHealth, SessionReport, Tally, UnixTime, Uplink,
    UplinkPaths, UplinkRole, allowance_text, shell_word,
};
use arctic_host::kernel::UplinkFacts;
use std::{collections::VecDeque, net::IpAddr, time::Duration};

/// The periods over which the rates and the loss are averaged.
const RATE_SPAN: Duration = Duration::from_secs(2);
const LOSS_SPAN: Duration = Duration::from_secs(60);
/// The fewest packets from which a loss rate is reported.
const LOSS_MIN_PACKETS: u64 = 20;

const ALLOWANCE_WARN_PERCENT: u64 = 80;

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Mono,
    bytes: [u64; 2],
    packets: [u64; 2],
}

#[derive(Debug, Clone)]
pub struct UplinkStatus {
    pub named: NamedUplink,
    pub state: UplinkState,
    pub is_preferred: bool,
    /// What the kernel knows of the interface, or `None` if it does not exist.
    pub facts: Option<UplinkFacts>,
    /// On OpenWrt, the section of `/etc/config/network` that configures the line.
    section: Option<String>,
    /// Whether the name is one of OpenWrt's logical names. Such an interface has no device while it is down.
    is_logical: bool,
    /// The source address that the kernel chooses for each family.
    pub chosen_sources: Vec<IpAddr>,
    pub paths: UplinkPaths,
    /// The number of sessions whose preferred path leaves by this uplink.
    pub preferred_by: usize,
    pub degradation: Option<Degradation>,
    pub tally: Tally,
    samples: VecDeque<Sample>,
}

impl UplinkStatus {
    pub fn new(named: NamedUplink) -> Self {
        let (is_preferred, facts, chosen_sources, paths, preferred_by, degradation, tally, samples) =
            Default::default();
        let state = UplinkState::Missing;
        let (section, is_logical) = Default::default();
        Self {
            named,
            state,
            is_preferred,
            facts,
            section,
            is_logical,
            chosen_sources,
            paths,
            preferred_by,
            degradation,
            tally,
            samples,
        }
    }

    /// Returns the index of the interface, or 0 if it does not exist.
    pub fn index(&self) -> InterfaceId {
        self.facts.as_ref().map_or(0, |facts| facts.index)
    }

    /// Returns the name of the device, if it exists.
    pub fn device(&self) -> Option<&str> {
        self.facts.as_ref().map(|facts| facts.link.name.as_str())
    }

    pub fn cost(&self) -> (UplinkRole, bool) {
        (self.named.role, self.named.is_metered())
    }

    pub(crate) fn read_sessions<'a>(&mut self, reports: impl Iterator<Item = &'a SessionReport> + Clone) {
        let slot = self.named.slot;
        let each = || reports.clone().filter_map(|report| report.uplinks.get(usize::from(slot)));
        self.paths = UplinkPaths {
            working: each().map(|paths| paths.working).sum(),
            silent: each().map(|paths| paths.silent).sum(),
            is_active: each().any(|paths| paths.is_active),
            round_trip: each().filter_map(|paths| paths.round_trip).min(),
            min_round_trip: each().filter_map(|paths| paths.min_round_trip).min(),
            packets_observed: each().map(|paths| paths.packets_observed).sum(),
            packets_lost: each().map(|paths| paths.packets_lost).sum(),
        };
        self.preferred_by =
            reports.clone().filter(|report| report.preferred().is_some_and(|path| path.slot == Some(slot))).count();
        // Idle sessions cannot detect degradation, so one session's verdict is enough if that session has another healthy uplink.
        // Otherwise the fault may lie at the peer's end, so all sessions must agree.
        let verdict = |report: &SessionReport| {
            let working =
                report.paths.iter().filter(|path| path.slot == Some(slot) && path.health <= PathHealth::Degraded);
            working.map(|path| path.degradation).min()
        };
        let has_sound = |report: &&SessionReport| {
            report.paths.iter().any(|path| path.slot.is_some() && path.health == PathHealth::Up)
        };
        let singled_out = reports.clone().filter(has_sound).find_map(|report| verdict(report)?);
        self.degradation = singled_out.or(reports.filter_map(verdict).min().flatten());
        self.judge();
    }

    pub fn read_facts(&mut self, (now, unix): (Mono, UnixTime), interfaces: &Interfaces) {
        self.facts = interfaces.device(&self.named.name).cloned();
        self.section = interfaces.section(&self.named.name).map(str::to_owned);
        self.is_logical = interfaces.is_logical(&self.named.name);
        let bytes = self.facts.as_ref().map(|facts| (facts.index, [facts.bytes_sent, facts.bytes_received]));
        self.tally.update(
            unix,
            self.named.renewal_day,
            bytes.map(|(index, [sent, received])| (index, sent + received)),
        );
        let packets = [self.paths.packets_observed, self.paths.packets_lost];
        self.samples.retain(|sample| now - sample.at <= LOSS_SPAN && sample.packets[0] <= packets[0]);
        self.samples.push_back(Sample { at: now, bytes: bytes.unwrap_or_default().1, packets });
        self.judge();
    }

    pub fn judge(&mut self) {
        let UplinkPaths { working, silent, is_active, .. } = self.paths;
        let is_used = self.is_preferred || is_active || self.named.role == UplinkRole::Primary;
        self.state = match &self.facts {
            None if self.is_logical => UplinkState::Down,
            None => UplinkState::Missing,
            Some(facts) if !facts.link.up || !facts.link.connected => UplinkState::Down,
            Some(facts) if facts.sources().is_empty() => UplinkState::NoRoute,
            _ if self.named.allowance_bytes.is_some_and(|bytes| self.tally.bytes >= bytes) => UplinkState::Exhausted,
            _ if working > 0 && is_used => UplinkState::Active,
            _ if working > 0 => UplinkState::Standby,
            _ if silent > 0 => UplinkState::Silent,
            _ => UplinkState::Untested,
        };
        self.degradation = self.degradation.filter(|_| self.state.is_working());
    }

    /// Returns the uplink as the data plane needs it.
    pub fn announced(&self) -> Uplink {
        let mut addresses =
            self.facts.as_ref().filter(|_| self.state.is_usable()).map(UplinkFacts::sources).unwrap_or_default();
        addresses.order_by_key(|ip| !self.chosen_sources.contains(ip));
        Uplink {
            slot: self.named.slot,
            role: self.named.role,
            is_metered: self.named.is_metered(),
            is_preferred: self.is_preferred,
            addresses,
        }
    }

    /// Returns the rates at which the interface sends and receives, in bits per second.
    pub fn bits_per_second(&self) -> [u64; 2] {
        let Some(last) = self.samples.back() else { return [0; 2] };
        let Some(first) = self.samples.iter().rev().find(|sample| last.at - sample.at >= RATE_SPAN) else {
            return [0; 2];
        };
        let seconds = (last.at - first.at).as_secs_f64();
        [0, 1].map(|n| (last.bytes[n].saturating_sub(first.bytes[n]) as f64 * 8.0 / seconds) as u64)
    }

    /// Returns the share of the sessions' packets that this host sent and that were lost.
    pub fn loss(&self) -> Option<f64> {
        let (first, last) = self.samples.front().zip(self.samples.back())?;
        let [observed, lost] = [0, 1].map(|n| last.packets[n].saturating_sub(first.packets[n]));
        (observed >= LOSS_MIN_PACKETS).then(|| (lost as f64 / observed as f64).min(1.0))
    }

    /// Returns why the uplink does not work, or why it is degraded.
    pub fn problem(&self) -> Option<Finding> {
        let (name, word) = (&self.named.name, shell_word(&self.named.name));
        let (id, cause, fix) = match self.state {
            UplinkState::Active | UplinkState::Standby | UplinkState::Untested => (
                "uplink.state",
                format!("uplink {name} is degraded, because {}", self.degradation?.describe()),
                format!(
                    "Check the signal, the cable and the data plan of {name}. Any other working uplink relieves it."
                ),
            ),
            UplinkState::Missing => (
                "uplink.state",
                format!("uplink {name} cannot be used, because this host has no interface of that name"),
                format!("Connect the device, or remove the uplink with `arctic uplinks delete {word}`."),
            ),
            UplinkState::Down => (
                "uplink.state",
                format!("uplink {name} cannot be used, because its interface is down or has no carrier"),
                format!(
                    "Check the cable or the modem, and the state that `{} {word}` reports.",
                    if self.is_logical { "ifstatus" } else { "ip link show" }
                ),
            ),
            UplinkState::Silent => (
                "uplink.state",
                format!("no peer responds over UDP through uplink {name}"),
                format!("Check that the network behind {name} is connected, and that it allows UDP."),
            ),
            UplinkState::NoRoute => (
                "uplink.route",
                format!("uplink {name} cannot be used, because it has no default route or no address"),
                self.routing_advice(),
            ),
            UplinkState::Exhausted => (
                "uplink.allowance",
                format!(
                    "uplink {name} has used up its allowance, and carries no services until {}",
                    self.tally.renews_at
                ),
                format!(
                    "To use it before then, raise the allowance with `arctic uplinks update {word} --allowance SIZE`."
                ),
            ),
        };
        Some(Finding::new(id, cause, fix))
    }

    /// Says how to give the uplink the default route or the address that it lacks.
    fn routing_advice(&self) -> String {
        let (device, slot) = (shell_word(self.device().unwrap_or(&self.named.name)), u32::from(self.named.slot));
        let lacks_only_address = |facts: &UplinkFacts| facts.link.mac.is_none() && !facts.default_routes.is_empty();
        // RFC 7335 reserves 192.0.0.0/29 for the inner end of such a line.
        match (&self.section, self.facts.as_ref().is_some_and(lacks_only_address)) {
            (Some(section), true) => format!(
                "Add a `config interface` with `option device '@{section}'`, `option proto 'static'` and `option ipaddr \
                 '192.0.0.{}/32'` to /etc/config/network, and run `service network reload`.",
                slot + 1
            ),
            (None, true) => format!("Give it an address: `ip address add 192.0.0.{}/32 dev {device}`.", slot + 1),
            (Some(section), false) => format!(
                "OpenWrt keeps only one default route for each metric, so give this line its own `option metric`: `uci set \
                 network.{section}.metric={} && uci commit network && service network reload`.",
                1000 + slot
            ),
            (None, false) => format!(
                "Give the interface an address and its own default route. Any metric will do: `ip route add default via \
                 GATEWAY dev {device} metric {}`.",
                1000 + slot
            ),
        }
    }

    /// Warns that the allowance is running out. The warning remains after it has run out, or it would be reported as resolved.
    pub(crate) fn allowance_warning(&self, largest_clients: impl FnOnce() -> Vec<String>) -> Option<Finding> {
        let allowance =
            self.named.allowance_bytes.filter(|bytes| self.tally.bytes >= bytes * ALLOWANCE_WARN_PERCENT / 100)?;
        let (name, size) = (&self.named.name, allowance_text(allowance));
        let mut cause = format!("uplink {name} has passed {ALLOWANCE_WARN_PERCENT} % of its allowance of {size}");
        cause.extend(
            Some(largest_clients())
                .filter(|found| !found.is_empty())
                .map(|found| format!("; its largest clients: {}", found.join(", "))),
        );
        let fix = format!(
            "If it will not last until {}, raise it with `arctic uplinks update {} --allowance SIZE`.",
            self.tally.renews_at,
            shell_word(name)
        );
        Some(Finding::new("uplink.allowance", cause, fix))
    }

    pub fn filter_problem(&self) -> Option<Finding> {
        let device = &self.facts.as_ref().filter(|facts| facts.has_strict_filter)?.link.name;
        let name = &self.named.name;
        let cause =
            format!("uplink {name} has a strict reverse-path filter, which drops replies unless it has the best route");
        let fix = match self.section {
            Some(_) => format!(
                "Set `option rpfilter 'loose'` in the `config device` of {device} in /etc/config/network, and run `service \
                 network reload`."
            ),
            None => format!("sysctl -w {}", shell_word(&format!("net/ipv4/conf/{device}/rp_filter=2"))),
        };
        Some(Finding::new("uplink.filter", cause, fix))
    }
}
