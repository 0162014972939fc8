//! Decides when a change of another program's firewall starts a reconciler pass.
//!
//! A script that loads its rules one by one may allow the uplink before the tunnel. A route for everything would then leave
//! that network to plain routing, so the pass starts only once the rules have stayed the same from one check to the next. A pass
//! that has another cause does not wait for this.

/// Two readings of the kernel's count of firewall changes.
#[derive(Default)]
pub(super) struct FirewallChanges {
    /// The count when the last pass began.
    pub judged: u64,
    /// The count at the last check.
    checked: u64,
}

impl FirewallChanges {
    /// Notes the present count, and returns whether the rules are new to the reconcilers and have stopped changing.
    pub fn check(&mut self, count: u64) -> bool {
        std::mem::replace(&mut self.checked, count) == count && count != self.judged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firewall_is_judged_once_and_only_after_it_has_stopped_changing() {
        let mut changes = FirewallChanges::default();
        assert_eq!([0, 4, 9, 9].map(|count| changes.check(count)), [false, false, false, true]);
        changes.judged = 9;
        assert!(!changes.check(9));
    }
}
