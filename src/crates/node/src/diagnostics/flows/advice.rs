//! Puts the verdict on a flow into words, and says what would help.

use super::{limits::Limit, paths::PathFacts, reports::Missing};
use arctic_core::model::{FlowCarrier, ServiceBody, Transport, bytes_text, rate_text, shell_word};
use arctic_waits::{Cause, End, Evidence, Observation, Silence, Verdict};
use std::time::Duration;

/// A cause with a smaller share of the time is not presented as the only one.
const MAIN_SHARE_MIN: f64 = 0.5;

/// The names and facts that the explanation of one flow uses.
pub(super) struct Wording<'a> {
    pub source: &'a str,
    pub target: &'a str,
    /// The flow's service, unless it has been deleted.
    pub service: Option<&'a ServiceBody>,
    pub carrier: FlowCarrier,
    /// The name of the relay in `path`.
    pub relay: Option<&'a str>,
    /// The name of the member through which the flow would have a much better way.
    pub hub: Option<&'a str>,
    pub path: PathFacts,
}

impl Wording<'_> {
    /// Returns a few words that complete "The flow waits for".
    pub(crate) fn name(&self, cause: Cause, observation: Option<Observation>) -> String {
        match cause {
            Cause::Client | Cause::Server | Cause::Path => format!("the {cause}"),
            Cause::Limit => "the bandwidth limit".to_owned(),
            Cause::SourceProcessor => format!("{}'s processor", self.source),
            Cause::TargetProcessor => format!("{}'s processor", self.target),
            Cause::RoundTrips => "round trips".to_owned(),
            Cause::Idle => "nothing (idle)".to_owned(),
            Cause::Unsure => match observation {
                Some(Observation::InFlight(bytes)) => format!("unsure ({}/RTT)", bytes_text(bytes)),
                Some(Observation::Silence(silence)) => format!("unsure (silent {})", time_text(silence.length)),
                None => "unsure".to_owned(),
            },
        }
    }

    /// Returns the beginning of the command that changes the flow's service. An automatic one follows its site's settings.
    fn update_command(&self) -> String {
        match self.service {
            Some(service) if service.automatic => format!("arctic sites update --peer {}", shell_word(self.source)),
            service => format!("arctic services update {}", service.map_or("SERVICE", |service| &service.name)),
        }
    }

    pub(crate) fn advice(&self, verdict: &Verdict) -> String {
        let (cause, share) = verdict.shares[0];
        let advice = match cause {
            Cause::Client => on_end(End::Client, self.source, verdict.evidence),
            Cause::Server => on_end(End::Server, self.target, verdict.evidence),
            Cause::Path => verdict.stuck_for.map_or_else(|| self.on_path(), |time| self.on_outage(time)),
            Cause::Limit => self.on_limit(),
            Cause::SourceProcessor => self.on_processor(self.source),
            Cause::TargetProcessor => self.on_processor(self.target),
            Cause::RoundTrips => self.on_round_trips(),
            Cause::Idle => "Neither the client nor the server has sent anything.".to_owned(),
            Cause::Unsure => return self.on_observation(verdict.observation),
        };

        if share < MAIN_SHARE_MIN {
            return format!("Several causes share the time, and the largest need not be the limit. {advice}");
        }
        advice
    }

    fn on_path(&self) -> String {
        let Self { source, target, path, .. } = *self;
        if let Some(text) = path.limit.filter(|_| self.relay.is_none()).and_then(|limit| self.on_flow_limit(limit)) {
            return text;
        }
        let mut text = format!("The path between {source} and {target} is full.");

        let rate = rate_text(path.other_bps);
        match path.other_flows {
            0 => {}
            1 => text += &format!(" Another flow takes {rate} of it, which `arctic top` shows."),
            count => text += &format!(" It carries {count} other flows with {rate} in all, which `arctic top` shows."),
        }
        if path.is_giving_way {
            text += " The line is shared with other traffic, and Arctic leaves part of it to that traffic.";
        }

        text += &match (self.relay, self.hub) {
            (Some(relay), _) => format!(
                " The path now leads through the relay {relay}, whose line may be the limit. For a direct path, let \
                 {source} or {target} accept inbound connections."
            ),
            (None, Some(hub)) => {
                format!(" The way through {hub} may be faster, unless the line of {source} or {target} is the limit.")
            }
            (None, None) => self.on_full_line(),
        };

        let may_take_kcp = path.limit.is_none() && self.service.is_none_or(|service| !service.fully_transparent);
        if self.carrier == FlowCarrier::Tcp && may_take_kcp {
            let update = self.update_command();
            text += &format!(" If the path loses packets, kcp may be faster: `{update} --transport kcp`.");
        }
        text
    }

    fn on_full_line(&self) -> String {
        let remedy = if self.path.other_flows > 0 || self.path.is_giving_way {
            "Less other traffic would help, and so would a faster line or a second uplink"
        } else {
            "A faster line or a second uplink would help"
        };

        // Only `auto` looks for a limit with test data, and its test may not have ended yet.
        match self.carrier {
            FlowCarrier::Kcp if self.is_auto() => format!(
                " {remedy}, unless the network limits UDP or each flow. `auto` looks for such a limit during a long transfer."
            ),
            FlowCarrier::Kcp => {
                format!(" {remedy}, unless the network limits UDP or each flow.{}", self.on_trying_tcp())
            }
            _ => format!(" {remedy}, unless the network limits each flow."),
        }
    }

    /// Names a limit on a flow. Returns `None` if this flow has escaped it, so that the path is simply full.
    fn on_flow_limit(&self, limit: Limit) -> Option<String> {
        let (from, to) = if self.path.is_upload { (self.source, self.target) } else { (self.target, self.source) };
        Some(match limit {
            Limit::Throttled { bps } => {
                let remedy = if self.is_auto() {
                    " The service therefore uses tcp wherever it can.".to_owned()
                } else {
                    self.on_trying_tcp()
                };
                format!(
                    "Arctic's UDP flow from {from} to {to} is throttled to about {}, although the line has room. A \
                     firewall or a provider limits UDP or each flow, and all connections by kcp share this one.{remedy}",
                    rate_text(bps)
                )
            }
            Limit::Avoided { is_as_slow: false, .. } => return None,
            Limit::Avoided { bps, is_as_slow: true } if self.path.other_flows > 0 => format!(
                "This TCP flow is as slow as Arctic's throttled UDP flow from {from} to {to}. Either the network limits each \
                 flow to about {}, or the {} flows fill the line.",
                rate_text(bps),
                self.path.other_flows + 1
            ),
            Limit::Avoided { bps, is_as_slow: true } => format!(
                "The network from {from} to {to} seems to limit each flow to about {}, because this TCP flow is as slow \
                 as Arctic's throttled UDP flow. More connections at once would help, until they fill the line.",
                rate_text(bps)
            ),
            Limit::Policed { bps, loss } => format!(
                "The path from {from} to {to} seems to be throttled to about {}: it drops {:.0}% of the packets without \
                 queueing them. The limit may be for the whole line, for UDP or for each flow, and all connections by kcp \
                 share one UDP flow.{}",
                rate_text(bps),
                100.0 * loss,
                self.on_trying_tcp()
            ),
            Limit::Collapsed { bps, best_bps } => format!(
                "The path from {from} to {to} is full at {}, although it has carried {} in the last hour. Either Arctic's \
                 UDP flow is throttled, or the path has lost capacity to a fault or to other traffic.{}",
                rate_text(bps),
                rate_text(best_bps),
                self.on_trying_tcp()
            ),
        })
    }

    fn on_trying_tcp(&self) -> String {
        if self.service.is_some_and(|service| service.avoid_metered) {
            return " The service cannot try tcp, because it avoids metered uplinks.".to_owned();
        }
        format!(
            " To let new connections use TCP where that is faster, run `{} --transport auto`.",
            self.update_command()
        )
    }

    fn is_auto(&self) -> bool {
        self.service.is_some_and(|service| service.transport_type == Transport::Auto)
    }

    fn on_outage(&self, time: Duration) -> String {
        let Self { source, target, .. } = *self;
        format!(
            "Data has been waiting for the path between {source} and {target}, and this flow has not moved for {}. The \
             path may be down, which `arctic doctor` checks.",
            time_text(time)
        )
    }

    fn on_limit(&self) -> String {
        let service = self.service.map_or("its service", |service| &service.name);
        let update = self.update_command();
        format!(
            "The flows of {service} use up its bandwidth limit. To raise the limit, run `{update} --bandwidth-limit \
             MBPS`; 0 removes it."
        )
    }

    fn on_processor(&self, gateway: &str) -> String {
        let mut text = format!(
            "The agent on {gateway} does not get enough processor time. A faster processor, a higher priority or a \
             higher CPU quota would help, and so would less other work on that host."
        );
        if self.carrier == FlowCarrier::Kcp {
            text += &format!(" On a path without loss, tcp needs less: `{} --transport tcp`.", self.update_command());
        }
        text
    }

    fn on_round_trips(&self) -> String {
        let Self { source, target, .. } = *self;
        let bandwidth = if self.path.other_flows > 0 || self.path.is_giving_way {
            "More bandwidth would help only if other traffic on the path has raised the RTT"
        } else {
            "More bandwidth would not help"
        };
        let distance = if self.hub.is_none() { ", and Arctic cannot shorten the distance" } else { "" };
        format!(
            "The client and the server take turns, and each turn crosses the path between {source} and {target}. \
             {bandwidth}{distance}. Let the program send more at once, or move the server \
             closer.{}",
            self.on_detour()
        )
    }

    fn on_observation(&self, observation: Option<Observation>) -> String {
        match observation {
            Some(Observation::InFlight(_)) => {
                let is_shared = self.path.other_flows > 0 || self.path.is_giving_way;
                let condition = if is_shared { ", unless the other traffic on the path takes that room" } else { "" };
                format!(
                    "If the programs' window is the limit, a larger one or more requests at once would help{condition}. \
                     Otherwise one of the programs sets the pace, and Arctic cannot see which.{}",
                    self.on_detour()
                )
            }
            Some(Observation::Silence(Silence { last_sender: End::Client, .. })) => {
                "Arctic cannot see whether the server is working on a response, or whether none is due.".to_owned()
            }
            Some(Observation::Silence(_)) => {
                "Arctic cannot see whether the connection is unused, or whether one end is still working.".to_owned()
            }
            None => "The observations show no cause.".to_owned(),
        }
    }

    fn on_detour(&self) -> String {
        let detour = |relay| format!(" The path now leads through the relay {relay}, and a direct one may be shorter.");
        let shortcut = |hub| format!(" The way through {hub} is shorter.");
        self.relay.map(detour).or(self.hub.map(shortcut)).unwrap_or_default()
    }
}

/// An end that takes its time need not be at fault, so only a full socket is called slow.
fn on_end(end: End, gateway: &str, evidence: Evidence) -> String {
    let seen = match (evidence, end) {
        (Evidence::FullSocket, _) => "reads data more slowly than it arrives",
        (Evidence::OwnPace, _) => "sets its own pace, as it also does with an option that limits the rate",
        (Evidence::Turn, End::Client) => "pauses before each request, as it also does between keepalives",
        (Evidence::Turn, End::Server) => "takes time to respond",
    };
    format!(
        "The {end} {seen}. Arctic cannot speed that up. If you expect more, look at the {end}'s program, its disk and \
         the network between it and {gateway}."
    )
}

pub(super) fn describe(observation: Observation, is_open: bool) -> String {
    match observation {
        Observation::InFlight(bytes) => {
            let state = if is_open { "has room, and the programs keep" } else { "had room, and the programs kept" };
            format!("The path {state} {} under way in each round trip.", bytes_text(bytes))
        }
        Observation::Silence(Silence { last_sender, length }) => {
            let when = if is_open { "ago" } else { "before the end" };
            format!("The {last_sender} sent last, {} {when}.", time_text(length))
        }
    }
}

fn time_text(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{}ms", time.as_millis()),
        seconds @ 1..120 => format!("{seconds}s"),
        seconds @ 120..7200 => format!("{}m", seconds / 60),
        seconds => format!("{}h", seconds / 3600),
    }
}

/// Explains why a verdict rests on the observations of one agent.
pub(super) fn caveat(missing: Missing, peer: &str) -> String {
    let reason = match missing {
        Missing::NoResponse => "has not responded in time",
        Missing::Forgotten => "no longer remembers this flow",
    };
    format!(
        "Only this agent has contributed, because {peer} {reason}. A cause at that end shows as unsure or as the path."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(cause: Cause, share: f64) -> Verdict {
        Verdict {
            shares: vec![(cause, share)],
            evidence: Evidence::Turn,
            observation: None,
            stuck_for: None,
            main_sender: End::Server,
            server_response: None,
        }
    }

    fn wording(relay: Option<&str>, path: PathFacts) -> Wording<'_> {
        Wording { source: "london", target: "tokyo", service: None, carrier: FlowCarrier::Kcp, relay, hub: None, path }
    }

    fn advice(cause: Cause, share: f64, relay: Option<&str>, path: PathFacts) -> String {
        wording(relay, path).advice(&verdict(cause, share))
    }

    #[test]
    fn an_outage_is_not_told_to_buy_a_line() {
        let stuck = Verdict { stuck_for: Some(Duration::from_secs(20)), ..verdict(Cause::Path, 1.0) };
        let text = wording(None, PathFacts::default()).advice(&stuck);
        assert!(text.contains("not moved for 20s") && !text.contains("faster line"), "{text}");
    }

    #[test]
    fn a_relay_is_named_instead_of_a_faster_line() {
        for cause in [Cause::Path, Cause::RoundTrips] {
            let text = advice(cause, 1.0, Some("oslo"), PathFacts::default());
            assert!(text.contains("the relay oslo") && !text.contains("faster line"), "{text}");
        }
    }

    fn limited(limit: Limit) -> PathFacts {
        PathFacts { limit: Some(limit), ..PathFacts::default() }
    }

    #[test]
    fn flows_that_may_fill_the_line_prove_no_limit_for_each() {
        let limit = Limit::Avoided { bps: 5_000_000, is_as_slow: true };
        let text = advice(Cause::Path, 1.0, None, PathFacts { other_flows: 7, ..limited(limit) });
        assert!(text.contains("limits each flow to about 5.0Mbit, or the 8 flows fill the line"), "{text}");
    }

    // accepts: 118-4
    #[test]
    fn a_limit_is_named_with_its_direction_instead_of_a_faster_line() {
        let bps = 2_000_000;
        let limits = [
            Limit::Throttled { bps },
            Limit::Avoided { bps, is_as_slow: true },
            Limit::Policed { bps, loss: 0.08 },
            Limit::Collapsed { bps, best_bps: 38_000_000 },
        ];
        for limit in limits {
            let text = advice(Cause::Path, 1.0, None, limited(limit));
            let is_named = ["from tokyo to london", "throttled", "2.0Mbit"].iter().all(|words| text.contains(words));
            assert!(is_named && !text.contains("faster line"), "{text}");
        }
    }

    #[test]
    fn a_flow_that_has_escaped_throttled_udp_is_not_sent_back_to_kcp() {
        let path = limited(Limit::Avoided { bps: 2_000_000, is_as_slow: false });
        let text = Wording { carrier: FlowCarrier::Tcp, ..wording(None, path) }.advice(&verdict(Cause::Path, 1.0));
        assert!(text.contains("is full") && !text.contains("kcp"), "{text}");
    }

    #[test]
    fn a_hub_is_named_instead_of_a_faster_line_or_a_fixed_distance() {
        for cause in [Cause::Path, Cause::RoundTrips] {
            let text =
                Wording { hub: Some("oslo"), ..wording(None, PathFacts::default()) }.advice(&verdict(cause, 1.0));
            assert!(
                text.contains("through oslo") && !text.contains("faster line") && !text.contains("cannot"),
                "{text}"
            );
        }
    }

    #[test]
    fn the_advice_says_what_shares_the_path() {
        let path = PathFacts { other_flows: 3, other_bps: 12_000_000, is_giving_way: true, ..PathFacts::default() };
        let text = advice(Cause::Path, 1.0, None, path);
        assert!(text.contains("3 other flows with 12.0Mbit") && text.contains("The line is shared"), "{text}");
    }

    #[test]
    fn an_end_that_only_has_the_turn_is_not_called_slow() {
        for evidence in [Evidence::Turn, Evidence::OwnPace] {
            assert!(End::ALL.iter().all(|end| !on_end(*end, "london", evidence).contains("slow")));
        }
    }

    #[test]
    fn a_small_share_is_not_stated_as_the_cause() {
        let is_qualified = |share| advice(Cause::Path, share, None, PathFacts::default()).starts_with("Several causes");
        assert_eq!([0.32, 0.9].map(is_qualified), [true, false]);
    }
}
