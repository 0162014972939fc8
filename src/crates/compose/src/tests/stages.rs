//! Checks that the result of concurrent steps does not depend on which of them finishes first.

use super::world::{carry_out, contacts, file_of, live_state};
use crate::*;
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Simulates concurrent execution: within each stage of a plan, interleaves the services' steps one at a time, with
    /// the services in reverse order.
    #[test]
    fn the_services_of_a_stage_can_change_in_any_order(from in live_state(), to in live_state(), prune in any::<bool>(), full in any::<bool>()) {
        let file = file_of(&export(&to, &[], false).text);
        let planned = plan(&file, &from, &contacts(&file, &from), prune);
        let (on_peers, on_services): (Vec<Step>, Vec<Step>) =
            steps(&file, &from, &planned, full.then_some(0)).into_iter().partition(Step::is_on_peers);
        let mut live = from;
        on_peers.iter().for_each(|step| carry_out(&mut live, &file, step));
        let all = on_services.len();
        let mut done = 0;
        for stage in stages(on_services) {
            for nth in 0..stage.iter().map(Vec::len).max().unwrap_or(0) {
                for step in stage.iter().rev().filter_map(|of_service| of_service.get(nth)) {
                    carry_out(&mut live, &file, step);
                    done += 1;
                }
            }
        }
        prop_assert_eq!(done, all);
        let again = plan(&file, &live, &contacts(&file, &live), prune);
        prop_assert!(again.is_empty(), "{:#?}", again);
    }
}
