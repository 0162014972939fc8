//! The rules that let the host's forward chains judge a client's connection again after its SYN (dataplane.md §7).
//!
//! A few later segments take the way of the SYN (`forward.rs`): those of the first request, which content filters look at, and
//! then one each second. Only a segment that passes renews its connection's verdict. Once a new rule drops one, all further
//! segments therefore go that way and are dropped too.

use super::{
    LOOPBACK, Ruleset,
    forward::{NEW_TCP, skip_diverted},
    saved_marks::{HAS_LISTENER, SAVED_MARKS},
};
use crate::kernel::{Action, Chain, Family, Match, Rule, Table};
use arctic_core::wire::ip::TCP;
use std::time::Duration;

/// How long a client's segments go straight to the proxy after one of them has passed the forward chains.
pub const JUDGED_FOR: Duration = Duration::from_secs(1);
/// The first request is taken to end within a client's initial window, which has ten segments after the handshake's two.
const FIRST_PACKETS: u64 = 12;
const FIRST_BYTES: u64 = 16 << 10;
/// No segment without data is longer, even with IPv6 and SACK blocks. A shorter one with data ends a write, and has the PSH flag.
const ACK_BYTES_MAX: u32 = 120;
const REJUDGE: &str = "rejudge";

impl Ruleset {
    /// Adds the rules to the table `arctic_iptun`.
    pub(super) fn rejudge_connections(&self, table: &mut Table) {
        // Open connections must outlast the loss of the device. A flowtable would offload a connection whose segment it saw, and
        // send all the others through the device too. With plain routing, its flows skip new rules as well.
        let is_possible = self.lost_device.is_none() && !self.has_flowtable;
        let Some(tunnel) = self.tcp_device().filter(|_| is_possible) else { return };
        let skipping = skip_diverted(self.mask, Match::Established);
        let with = |action, comment: &str| Rule { action, comment: comment.to_owned(), ..skipping.clone() };
        let uncaptured =
            vec![Match::ConnectionMark { value: 0, mask: self.mask.bits() }, Match::Established, Match::NotOpening];
        let selecting = [
            // Later rules would accept these segments too, but only after a dozen comparisons.
            Rule { matches: uncaptured, ..with(Action::Accept, "skip a connection that is not captured") },
            with(Action::Jump(REJUDGE.to_owned()), "skip a segment that the forward chains need not see"),
            with(Action::Return, "route any other segment like its SYN"),
        ];
        for chain in table.chains.iter_mut().filter(|chain| chain.name == NEW_TCP) {
            chain.rules.retain(|rule| *rule != skipping);
        }
        table.prepend(NEW_TCP, selecting);
        table.chains.push(Chain::regular(REJUDGE, self.skip_judged()));
        let renewing = Family::BOTH.map(|family| {
            Rule::new(
                [Match::LeavesBy(tunnel.device.clone()), Match::Protocol(TCP), Match::NotOpening],
                Action::NoteJudged(family),
                "remember that the forward chains accept this connection",
            )
        });
        table.prepend(SAVED_MARKS, renewing);
        if !self.bridged.is_empty() {
            // A connection whose route was deleted keeps its socket, and must not be taken for one that has ended.
            for chain in table.chains.iter_mut().filter(|chain| chain.name == "prerouting") {
                chain.rules.insert(chain.rules.len() - 1, skipping.clone());
            }
        }
    }

    /// Returns the rules that accept a segment, so that it goes straight to its socket, or return so that it is forwarded.
    fn skip_judged(&self) -> Vec<Rule> {
        let others = [
            Match::Reply,
            Match::EnteredBy(LOOPBACK.to_owned()),
            Match::ConnectionMark { value: 0, mask: self.mask.bits() },
            Match::Priority(HAS_LISTENER),
        ];
        // These rules come first only because most segments of a transfer match them.
        let mut rules = Vec::from(Family::BOTH.map(|family| {
            let matches =
                [Match::Protocol(TCP), Match::OriginalPackets(FIRST_PACKETS + 1..=u64::MAX), Match::Judged(family)];
            Rule::new(matches, Action::Accept, "skip a later segment of a connection with a recent verdict")
        }));
        rules.extend(others.map(|other| Rule::new([other], Action::Accept, "skip all but clients' segments")));
        rules.extend([Match::Pushed, Match::LongerThan(ACK_BYTES_MAX)].map(|has_data| {
            let (packets, bytes) = (Match::OriginalPackets(1..=FIRST_PACKETS), Match::OriginalBytesTo(FIRST_BYTES));
            Rule::new([packets, bytes, Match::Protocol(TCP), has_data], Action::Return, "forward the first request")
        }));
        // The SYN's verdict is noted only now, so that a flood of SYNs cannot fill the set.
        let ending = [Match::OriginalPackets(2..=2), Match::Protocol(TCP)];
        let actions = Family::BOTH.map(Action::NoteJudged).into_iter().chain([Action::Accept]);
        rules.extend(
            actions.map(|action| Rule::new(ending.clone(), action, "the forward chains have just accepted the SYN")),
        );
        rules.extend(Family::BOTH.map(|family| {
            let matches = [Match::Protocol(TCP), Match::NotJudged(family)];
            Rule::new(matches, Action::Return, "forward a segment whose connection has no recent verdict")
        }));
        rules.push(Rule::new([], Action::Accept, "skip a connection that the forward chains have just accepted"));
        rules
    }
}
