//! Matches the services of a compose file to those of the cluster.

use super::Planning;
use crate::{LiveService, Service, order::is_retired_as};
use arctic_core::model::ServiceId;
use std::collections::BTreeSet;

/// A predicate that decides whether a service in the compose file corresponds to a service that exists in the cluster.
type Fits<'f> = &'f dyn Fn(&Service, &LiveService) -> bool;

fn by_name(service: &Service, live: &LiveService) -> bool {
    live.name.eq_ignore_ascii_case(&service.name)
}

impl Planning<'_> {
    /// Matches each service in the compose file to an existing service, first by name and then by source peer, primary
    /// target and transport. The second rule detects a renamed service. A retired service counts under its old name.
    pub(super) fn pair_services(&self) -> Vec<Option<&LiveService>> {
        let mut taken: BTreeSet<ServiceId> = BTreeSet::new();
        let mut pairs: Vec<Option<&LiveService>> = vec![None; self.file.services.len()];
        let ends = |s: &Service| (self.peer_id(&s.source_peer), self.peer_id(&s.target_peer));
        let same_ends = |s: &Service, l: &LiveService| ends(s) == (Some(l.source), Some(l.target));
        let is_retired = |s: &Service, l: &LiveService| self.is_predecessor(s, l);
        let named_anywhere = |l: &LiveService| self.file.services.iter().any(|s| by_name(s, l) || is_retired(s, l));
        let rules: [Fits<'_>; 5] = [
            &|s, l| is_retired(s, l) && same_ends(s, l),
            &|s, l| by_name(s, l) && same_ends(s, l),
            &by_name,
            &is_retired,
            &|s, l| same_ends(s, l) && s.transport == l.transport && !named_anywhere(l),
        ];
        for rule in rules {
            for (service, pair) in self.file.services.iter().zip(&mut pairs) {
                if pair.is_some() {
                    continue;
                }
                *pair = self.live.services.iter().find(|l| !taken.contains(&l.id) && rule(service, l));
                taken.extend(pair.map(|l| l.id));
            }
        }
        pairs
    }

    /// Returns whether an unfinished run has retired `live` in favour of `service`. A backup may list both.
    fn is_predecessor(&self, service: &Service, live: &LiveService) -> bool {
        is_retired_as(live, &service.name) && !self.file.services.iter().any(|other| by_name(other, live))
    }

    /// Returns whether an unmatched service is the unwanted half of an unfinished replacement.
    pub(super) fn is_superseded(&self, live: &LiveService, pairs: &[Option<&LiveService>]) -> bool {
        self.file.services.iter().zip(pairs).any(|(service, pair)| {
            self.is_predecessor(service, live)
                || by_name(service, live) && pair.is_some_and(|pair| self.is_predecessor(service, pair))
        })
    }
}
