//! The settings that travel beside the file and the live state, whose released types lack them.

use super::{classes::FileClasses, rule_key};
use arctic_core::model::{ClassesByService, PeerId, SiteOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Options of a site, under the keys that both the file and the API use.
pub type SiteKeys = Map<String, Value>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileExtras {
    pub classes: FileClasses,
    /// The options that the file gives, by the name of the peer.
    pub sites: BTreeMap<String, SiteKeys>,
    pub cluster_policy: Option<Vec<String>>,
}

impl FileExtras {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Default)]
pub struct LiveExtras {
    pub classes: ClassesByService,
    /// The options that do not have their defaults.
    pub sites: BTreeMap<PeerId, SiteKeys>,
    /// The rules, with the agent's warnings as comments.
    pub cluster_policy: Option<Vec<String>>,
    /// The same rules with the ids of their peers, which stay true when peers are renamed.
    pub rules_with_ids: Vec<String>,
}

impl LiveExtras {
    /// Notes the options in a site of `GET /v1/sites`.
    pub fn add_site(&mut self, peer: PeerId, site: &Value) {
        let set =
            |(key, default): (String, Value)| site.get(&key).filter(|is| **is != default).map(|is| (key, is.clone()));
        self.sites.insert(peer, site_defaults().into_iter().filter_map(set).collect());
    }

    /// Rewrites each of `rules` that the cluster already has, either with the ids or with the names of its peers.
    pub(super) fn respelled(&self, rules: &Option<Vec<String>>, with_ids: bool) -> Option<Vec<String>> {
        let pairs = self.cluster_policy.iter().flatten().zip(&self.rules_with_ids);
        let pairs = pairs.map(|(names, ids)| if with_ids { (rule_key(names), ids) } else { (rule_key(ids), names) });
        let known = BTreeMap::from_iter(pairs);
        Some(rules.as_ref()?.iter().map(|rule| known.get(&rule_key(rule)).copied().unwrap_or(rule).clone()).collect())
    }

    /// Adds to [`super::Live::digests`]. A class needs none, because it changes the version of its service.
    pub(super) fn digests(&self) -> impl Iterator<Item = (String, String)> {
        let sites = self.sites.iter().filter(|(_, options)| !options.is_empty());
        let sites = sites.map(|(peer, options)| (format!("site of {peer}"), super::live::digest(options)));
        sites.chain(
            self.cluster_policy.iter().map(|rules| ("policy of the cluster".to_owned(), super::live::digest(rules))),
        )
    }
}

pub(super) fn site_defaults() -> SiteKeys {
    let mut defaults = json!(SiteOptions::default()).as_object().cloned().unwrap_or_default();
    defaults.insert("keep_addresses".to_owned(), json!(false));
    defaults
}
