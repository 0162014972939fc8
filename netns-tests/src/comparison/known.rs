//! The differences that docs/guide/limits.md lists. Each is recognised as narrowly as possible, so that it hides no other.

use crate::topology::is_alias;

use super::{
    client::Kind,
    flow::{
        Outcome::{self, Answered, Dropped, Failed, OpenedThenReset},
        Probe,
    },
    generator::Settings,
    plan::{DualStack, FAR_LAN, FAR_WAN, GATEWAY_WAN, GUEST, MISPLACED, REROUTED, port},
};

/// What has happened before a probe, as far as a known difference depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Situation {
    Ordinary,
    /// The running agent has not tried this destination yet.
    FirstAttempt,
    /// A forward rule drops the server's data of an open flow, from which conntrack would learn the flow again.
    ReplyBlocked,
}

pub(crate) struct Difference<'a> {
    pub settings: &'a Settings,
    pub situation: Situation,
    pub probe: Probe,
    pub plain: &'a Outcome,
    pub arctic: &'a Outcome,
}

impl Difference<'_> {
    fn is_tcp(&self) -> bool {
        self.probe.kind == Kind::Tcp
    }

    /// Returns whether the answer by plain routing has come through the far end.
    fn takes_the_tunnel(&self) -> bool {
        self.plain.is_answered_by("servers")
            || matches!(self.plain, Answered { source, .. } if *source == FAR_WAN.ip(self.probe.family))
    }

    fn only_arctic_delivers(&self) -> bool {
        matches!(self.plain, Dropped | Failed(_)) && self.arctic.is_answered_by("servers")
    }
}

pub struct Known {
    /// The first cell of the row in the guide's table.
    pub row: &'static str,
    pub(super) explains: fn(&Difference) -> bool,
}

impl Known {
    /// Returns whether the difference is not the proxy's, so that it remains if TCP is carried as packets.
    pub fn remains_with_packets(&self) -> bool {
        const BEGINNINGS: [&str; 6] = [
            "The server sees",
            "`output` rules",
            "A rule that compares",
            "Arctic's routes come",
            "With `src_valid_mark`",
            "The gateway's own datagrams",
        ];
        BEGINNINGS.iter().any(|beginning| self.row.starts_with(beginning))
    }
}

pub const KNOWN: &[Known] = &[
    Known {
        row: "The server sees the target peer's address.",
        explains: |d| {
            matches!(d.arctic, Answered { by, source }
                if by != "far" && d.plain.is_answered_by(by) && *source == FAR_LAN.ip(d.probe.family))
        },
    },
    Known {
        row: "The server sees an alias if it runs on the target peer.",
        explains: |d| matches!(d.arctic, Answered { by, source } if by == "far" && d.plain.is_answered_by(by) && is_alias(*source)),
    },
    Known {
        row: "The source peer's `forward` rules see only a few segments of a TCP connection.",
        explains: |d| {
            (d.situation == Situation::ReplyBlocked || d.probe.port == port::WITH_QUOTA)
                && d.is_tcp()
                && d.only_arctic_delivers()
        },
    },
    Known {
        row: "A TCP connection that the target peer's firewall stops can get another error.",
        explains: |d| {
            [port::BLOCKED_AT_FAR_END, port::FILTERED_AT_FAR_END].contains(&d.probe.port)
                && d.is_tcp()
                && matches!((d.plain, d.arctic), (Failed(_), Failed(_)))
        },
    },
    Known {
        row: "TCP also passes the `input` and `output` rules of both peers.",
        explains: |d| {
            [port::BLOCKED_AT_PROXY, port::BLOCKED_IN_FAR_OUTPUT].contains(&d.probe.port)
                && d.is_tcp()
                && d.plain.is_answered_by("servers")
                && matches!(d.arctic, Dropped | Failed(_) | OpenedThenReset)
        },
    },
    Known {
        row: "`prerouting` rules see a client's SYN a second time, from `lo`.",
        explains: |d| {
            d.settings.spoofing_rule_covers_lo
                && d.probe.from == GUEST
                && d.is_tcp()
                && d.takes_the_tunnel()
                && *d.arctic == Dropped
        },
    },
    Known {
        row: "`output` rules do not see the tunnel as the outgoing interface.",
        explains: |d| {
            d.probe.port == port::BLOCKED_IN_OUTPUT && d.probe.from == GATEWAY_WAN && d.only_arctic_delivers()
        },
    },
    Known {
        row: "A rule that compares the whole fwmark does not match.",
        explains: |d| {
            d.settings.unmasked_mark_rule && d.probe.port == port::BLOCKED_BY_MARK && d.only_arctic_delivers()
        },
    },
    Known {
        row: "Arctic's routes come before the host's static and policy routes.",
        explains: |d| {
            (!d.settings.routes_everything || d.settings.fails_closed)
                && d.probe.to == REROUTED
                && d.plain.is_answered_by("provider")
                && d.arctic.is_answered_by("servers")
        },
    },
    Known {
        row: "With `src_valid_mark` or a fail-closed route, a strict `rp_filter` becomes loose.",
        explains: |d| {
            (d.settings.src_valid_mark || d.settings.fails_closed)
                && d.probe.from == MISPLACED
                && *d.plain == Dropped
                && d.arctic.is_answered_by("provider")
        },
    },
    Known {
        row: "A TCP connection keeps only the DSCP of its SYN.",
        explains: |d| {
            d.probe.port == port::WITH_DSCP
                && d.is_tcp()
                && d.plain.is_answered_by("servers")
                && matches!(d.arctic, Dropped | Failed(_))
        },
    },
    Known {
        row: "The gateway's own datagrams must fit its uplink's MTU, unless they may be fragmented.",
        explains: |d| {
            (d.probe.kind, d.probe.from) == (Kind::UnfragmentedUdp, GATEWAY_WAN)
                && d.probe.padding_bytes > d.settings.wan_mtu.into()
                && matches!(d.arctic, Failed(why) if why.contains("too long"))
        },
    },
];
