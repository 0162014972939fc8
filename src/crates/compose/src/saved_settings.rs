//! The settings that the format `arctic-plan/v1` stores outside its key `file`.

use super::{
    model::{ClusterFile, SiteKeys},
    options_in,
};
use arctic_core::model::{RouteKind, ServiceOptions};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSettings {
    /// The options of each service by its name. A file's routes have no ids, so their indices stand in for those.
    classes: BTreeMap<String, ServiceOptions>,
    sites: BTreeMap<String, SiteKeys>,
    cluster_policy: Option<Vec<String>>,
    /// What each route of a service says about yielding, if any of them says something.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    yields: BTreeMap<String, Vec<Option<bool>>>,
}

impl SavedSettings {
    pub(super) fn of(file: &ClusterFile) -> Option<Self> {
        let mut saved = Self { cluster_policy: file.policy.clone(), ..Self::default() };
        let with_options = file.peers.iter().filter(|peer| !peer.options.is_empty());
        saved.sites.extend(with_options.map(|peer| (peer.name.clone(), peer.options.clone())));
        for service in &file.services {
            let yields = Vec::from_iter(service.routes.iter().map(|route| route.yields));
            saved.yields.extend(yields.iter().any(Option::is_some).then(|| (service.name.clone(), yields)));
            let classes = service.all_options();
            saved.classes.extend((!classes.is_empty()).then(|| (service.name.clone(), classes)));
        }
        (saved != Self::default()).then_some(saved)
    }

    pub(super) fn restore(&self, file: &mut ClusterFile) {
        file.policy.clone_from(&self.cluster_policy);
        file.peers.iter_mut().for_each(|peer| peer.options = self.sites.get(&peer.name).cloned().unwrap_or_default());
        for service in &mut file.services {
            let yields = self.yields.get(&service.name).into_iter().flatten();
            service.routes.iter_mut().zip(yields).for_each(|(route, yields)| route.yields = *yields);
            let Some(classes) = self.classes.get(&service.name) else { continue };
            service.options = options_in(&json!(classes));
            (0..).zip(&mut service.routes).for_each(|(index, route)| {
                (route.class, route.direct) = (classes.of_route(index), classes.is(index, RouteKind::Direct))
            });
        }
    }
}
