//! The public types for nftables tables that earlier releases exposed. Adding variants to their enums would break compatibility,
//! so newer hooks, matches and actions exist only in `program`.

use super::{ChainKind, Family, Key, Ruleset, Set, Shape, TcpEntry, program};
use ipnet::IpNet;
use std::net::SocketAddr;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Output,
    Postrouting,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    pub base: Option<Base>,
    pub rules: Vec<Rule>,
}

/// The type, hook and priority of a base chain. Its policy is to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    pub kind: ChainKind,
    pub hook: Hook,
    pub priority: i32,
}

/// An nftables rule, which applies its action if all matches succeed. The matches are evaluated in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
    pub comment: String,
}

impl Rule {
    pub fn new<const N: usize>(matches: [Match; N], action: Action, comment: &str) -> Self {
        Self { matches: matches.into(), action, comment: comment.to_owned() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Match {
    Family(Family),
    Protocol(u8),
    ProtocolIsNot(u8),
    Mark { value: u32, mask: u32 },
    SocketMark { value: u32, mask: u32 },
    ConnectionMark { value: u32, mask: u32 },
    ConnectionMarkIsNot { value: u32, mask: u32 },
    Source(IpNet),
    SourceOutside(IpNet),
    Dest(IpNet),
    SourcePortBelow(u16),
    DestPort(u16),
    DestPortIsNot(u16),
    DestPortFrom(u16),
    DestPortTo(u16),
    DestPortIn(&'static str),
    DestNotForwarded,
    PeerSocket(Family),
    EnteredBy(String),
    EnteredByBridge,
    EnteredFromOutside,
    LeavesBy(String),
    NeighbourDiscovery,
    Reply,
    NotOpening,
    Answering,
    NotVouched(Family),
    Priority(u32),
    NotCaptured { mask: u32 },
    Captured { mask: u32 },
    Untracked,
    Invalid,
    MarkOfService { mask: u32 },
    Established,
    FirstSeen,
    TransparentSocket,
    Alive,
    NotAlive,
}

/// The action of an nftables rule. Every action ends the chain, except `MarkConnection` and `JumpBy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    SetMark { value: u32, mask: u32 },
    Capture { value: u32, mask: u32 },
    MarkConnection { value: u32, mask: u32 },
    Intercept { to: SocketAddr, value: u32, mask: u32 },
    Masquerade,
    KeepSource(Family),
    HandOver { group: u16 },
    Vouch(Family),
    JumpBy { map: String, key: Key },
}

impl Ruleset {
    /// Compiles the ruleset into both nftables tables, in which TProxy takes a client's SYN as it arrives.
    pub fn tables(&self) -> [Table; 2] {
        self.tables_in(Shape::default())
    }

    /// Like [`Self::tables`]. `shape` sets the number of routes above which maps are used instead of one rule per route.
    pub fn tables_in(&self, shape: Shape) -> [Table; 2] {
        self.program_in(TcpEntry::Input, shape).map(|program::Table { name, sets, chains }| Table {
            name,
            sets,
            chains: chains.into_iter().map(chain).collect(),
        })
    }
}

fn chain(program::Chain { name, base, rules }: program::Chain) -> Chain {
    let base = base.map(|base| Base { kind: base.kind, hook: hook(base.hook), priority: base.priority });
    let rule = |rule: program::Rule| Rule {
        matches: rule.matches.into_iter().map(condition).collect(),
        action: action(rule.action),
        comment: rule.comment,
    };
    Chain { name, base, rules: rules.into_iter().map(rule).collect() }
}

fn hook(hook: program::Hook) -> Hook {
    match hook {
        program::Hook::Prerouting => Hook::Prerouting,
        program::Hook::Input => Hook::Input,
        program::Hook::Output => Hook::Output,
        program::Hook::Postrouting => Hook::Postrouting,
        program::Hook::Forward => unreachable!("`TcpEntry::Input` has no forward chain"),
    }
}

fn condition(condition: program::Match) -> Match {
    use program::Match as Own;
    match condition {
        Own::Family(value) => Match::Family(value),
        Own::Protocol(value) => Match::Protocol(value),
        Own::ProtocolIsNot(value) => Match::ProtocolIsNot(value),
        Own::Mark { value, mask } => Match::Mark { value, mask },
        Own::SocketMark { value, mask } => Match::SocketMark { value, mask },
        Own::ConnectionMark { value, mask } => Match::ConnectionMark { value, mask },
        Own::ConnectionMarkIsNot { value, mask } => Match::ConnectionMarkIsNot { value, mask },
        Own::Source(value) => Match::Source(value),
        Own::SourceOutside(value) => Match::SourceOutside(value),
        Own::Dest(value) => Match::Dest(value),
        Own::SourcePortBelow(value) => Match::SourcePortBelow(value),
        Own::DestPort(value) => Match::DestPort(value),
        Own::DestPortIsNot(value) => Match::DestPortIsNot(value),
        Own::DestPortFrom(value) => Match::DestPortFrom(value),
        Own::DestPortTo(value) => Match::DestPortTo(value),
        Own::DestPortIn(value) => Match::DestPortIn(value),
        Own::DestNotForwarded => Match::DestNotForwarded,
        Own::PeerSocket(value) => Match::PeerSocket(value),
        Own::EnteredBy(value) => Match::EnteredBy(value),
        Own::EnteredByBridge => Match::EnteredByBridge,
        Own::EnteredFromOutside => Match::EnteredFromOutside,
        Own::LeavesBy(value) => Match::LeavesBy(value),
        Own::NeighbourDiscovery => Match::NeighbourDiscovery,
        Own::Reply => Match::Reply,
        Own::NotOpening => Match::NotOpening,
        Own::Answering => Match::Answering,
        Own::NotVouched(value) => Match::NotVouched(value),
        Own::Priority(value) => Match::Priority(value),
        Own::NotCaptured { mask } => Match::NotCaptured { mask },
        Own::Captured { mask } => Match::Captured { mask },
        Own::Untracked => Match::Untracked,
        Own::Invalid => Match::Invalid,
        Own::MarkOfService { mask } => Match::MarkOfService { mask },
        Own::Established => Match::Established,
        Own::FirstSeen => Match::FirstSeen,
        Own::TransparentSocket => Match::TransparentSocket,
        Own::Alive => Match::Alive,
        Own::NotAlive => Match::NotAlive,
        Own::SourceNotLocal
        | Own::LeavesByBridge
        | Own::Labelled
        | Own::OfLocalClient
        | Own::Original
        | Own::Related
        | Own::DestForwarded
        | Own::OpenedFrom(_)
        | Own::OpenedFromPort(_)
        | Own::SourcePort(_)
        | Own::SocketUser(_)
        | Own::OriginalPackets(_)
        | Own::OriginalBytesTo(_)
        | Own::LongerThan(_)
        | Own::Pushed
        | Own::NoSyn
        | Own::Judged(_)
        | Own::DestTranslated
        | Own::NotJudged(_)
        | Own::Unconfirmed => {
            unreachable!("`TcpEntry::Input` has no such rule")
        }
    }
}

fn action(action: program::Action) -> Action {
    use program::Action as Own;
    match action {
        Own::Accept => Action::Accept,
        Own::Drop => Action::Drop,
        Own::SetMark { value, mask } => Action::SetMark { value, mask },
        Own::Capture { value, mask } => Action::Capture { value, mask },
        Own::MarkConnection { value, mask } => Action::MarkConnection { value, mask },
        Own::Intercept { to, value, mask } => Action::Intercept { to, value, mask },
        Own::Masquerade => Action::Masquerade,
        Own::KeepSource(family) => Action::KeepSource(family),
        Own::HandOver { group } => Action::HandOver { group },
        Own::Vouch(family) => Action::Vouch(family),
        Own::JumpBy { map, key } => Action::JumpBy { map, key },
        Own::FollowTftp
        | Own::Label
        | Own::LabelLocalClient
        | Own::TranslateTo(_)
        | Own::Jump(_)
        | Own::Return
        | Own::Untrack
        | Own::SetPriority(_)
        | Own::Count(_)
        | Own::NoteJudged(_)
        | Own::Report { .. }
        | Own::LearnClient(_)
        | Own::SetSource(..)
        | Own::ReturnToOpener(_)
        | Own::Redirect { .. } => {
            unreachable!("`TcpEntry::Input` has no such rule")
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::kernel::{TcpEntry, sample_rulesets};

    #[test]
    fn the_released_tables_have_every_rule() {
        for ruleset in sample_rulesets() {
            assert_eq!(format!("{:?}", ruleset.tables()), format!("{:?}", ruleset.program(TcpEntry::Input)));
        }
    }
}
