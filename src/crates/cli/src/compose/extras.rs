//! The settings that travel beside the file and the live state, whose released types lack them.

use super::classes::FileClasses;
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
}

impl LiveExtras {
    /// Notes the options in a site of `GET /v1/sites`.
    pub fn add_site(&mut self, peer: PeerId, site: &Value) {
        let set =
            |(key, default): (String, Value)| site.get(&key).filter(|is| **is != default).map(|is| (key, is.clone()));
        self.sites.insert(peer, site_defaults().into_iter().filter_map(set).collect());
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
