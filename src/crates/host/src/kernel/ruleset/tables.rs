//! Lists the sets and chains of both tables. docs/internals/kernel-state.md follows three packets through them.
//!
//! A ruleset that was saved beside any release must load on top of these tables. A chain whose hook, priority or type differs from
//! that of a release therefore needs a new name, and so does a set whose type differs. `saved_ruleset.rs` of the tests checks that.

use super::{
    Ruleset, TABLE_TCP, TABLE_TUNNEL, dispatch,
    draft::{Draft, rule},
    marks::to_loopback,
    sets,
};
use crate::kernel::{Action, Elements, Family, Match, Rule, Shape, Table};

/// The socket priority of the datagram with which the agent renews the liveness elements. Only a process with CAP_NET_ADMIN or
/// CAP_NET_RAW can set it.
pub const RENEWING_PRIORITY: u32 = 0xa7cd_0000;

impl Ruleset {
    /// Compiles the ruleset into the two nftables tables that are installed.
    pub fn program(&self) -> [Table; 2] {
        self.program_in(Shape::default())
    }

    /// Like [`Self::program`]. `shape` sets the number of routes above which maps are used instead of one rule per route. Both
    /// forms treat packets identically.
    pub fn program_in(&self, shape: Shape) -> [Table; 2] {
        if let (None, Some(lost)) = (&self.tunnel, &self.lost_device) {
            return Self { tunnel: Some(lost.clone()), ..self.clone() }.program_in(shape);
        }
        [self.tcp_table(shape), self.tunnel_table(shape)]
    }

    fn tcp_table(&self, shape: Shape) -> Table {
        let mut table = self.table_with_sets(TABLE_TCP);
        let routed = if self.is_source() { dispatch::conditions(&mut table, "routed", &self.captures) } else { vec![] };
        let guarded = dispatch::conditions(&mut table, "guarded", &self.guards);

        self.write_arriving_tcp(&mut table, &routed, shape);
        self.write_tcp_output(&mut table, &routed, shape);
        self.write_tcp_packets(&mut table);
        self.write_other_proxy(&mut table, shape);
        self.write_own_mark(&mut table);
        self.write_holds(&mut table, shape);
        self.write_unrouted(&mut table);
        self.write_postrouting(&mut table, &guarded, shape);
        self.write_guard(&mut table, shape);
        self.write_uplinks(&mut table);
        table.finish(&self.lacks)
    }

    fn tunnel_table(&self, shape: Shape) -> Table {
        let mut table = self.table_with_sets(TABLE_TUNNEL);

        self.write_outer_packets(&mut table, shape);
        self.write_tunnel(&mut table, shape);
        self.write_other_proxy(&mut table, shape);
        self.write_own_mark(&mut table);
        self.write_holds(&mut table, shape);
        self.write_unrouted(&mut table);
        self.write_lock(&mut table, shape);
        self.drop_held(&mut table);
        self.write_forward(&mut table);
        self.write_delivery(&mut table);
        self.write_nat(&mut table);
        self.write_trials(&mut table);
        self.write_mark_repair(&mut table);
        table.finish(&self.lacks)
    }

    fn table_with_sets(&self, name: &'static str) -> Draft {
        let peers = |family| self.peers.iter().filter(|peer| Family::of(peer.ip) == family).copied().collect();

        let mut table = Draft::new(name);
        table.set(sets::LIVENESS, Elements::Liveness);
        table.set(sets::NOT_FORWARDED, Elements::NotForwarded);
        table.set(sets::ICMP_ERRORS, Elements::IcmpErrors);
        table.set(sets::RELEASED, Elements::Released);
        table.set(sets::MARKS, self.connection_marks());
        table.set(sets::PEERS_V4, Elements::PeersV4(peers(Family::V4)));
        table.set(sets::PEERS_V6, Elements::PeersV6(peers(Family::V6)));
        for family in Family::BOTH {
            table.set(sets::vouched(family), Elements::Vouched(family));
            table.set(sets::judged(family), Elements::Judged(family));
            table.set(sets::clients(family), Elements::Clients(family));
        }
        table
    }

    /// Returns the rule for the agent's renewing datagram. It belongs before every chain of another program, and the second
    /// table's rule drops the datagram, so no firewall sees it.
    pub(super) fn renew_liveness(&self, then: Action) -> Rule {
        let renewing = [Match::Priority(RENEWING_PRIORITY), to_loopback()];
        rule(renewing, [Action::RenewLiveness, then], "note that the agent is running")
    }
}
