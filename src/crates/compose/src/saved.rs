//! A saved plan (`compose diff --out`): the desired state, and digests of the live state from which the plan was
//! computed.

use super::{
    live::{Contact, Live},
    model::ClusterFile,
    saved_settings::SavedSettings,
};
use arctic_core::model::CollectMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FORMAT: &str = "arctic-plan/v1";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedPlan {
    pub format: String,
    /// The directory against which the compose file's license path is resolved.
    pub directory: String,
    pub file: ClusterFile,
    pub prune: bool,
    /// The stored form of some fields of `file`, from which [`SavedPlan::parse`] restores them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extras: Option<SavedSettings>,
    /// The result of contacting each peer in the compose file when the plan was saved, keyed by peer name.
    pub contacts: BTreeMap<String, Contact>,
    pub digests: BTreeMap<String, String>,
}

impl SavedPlan {
    pub fn new(directory: String, file: &ClusterFile, live: &Live, contacts: &[Contact], prune: bool) -> Self {
        Self {
            format: FORMAT.to_owned(),
            directory,
            file: file.clone(),
            prune,
            extras: SavedSettings::of(file),
            contacts: by_name(file, contacts),
            digests: live.digests(),
        }
    }

    /// Returns whether `text` looks like a saved plan rather than a compose file.
    pub fn is_one(text: &str) -> bool {
        text.trim_start().starts_with('{') && text.contains("\"arctic-plan/")
    }

    /// Parses a saved plan, or returns the reason why it is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut plan: Self = serde_json::from_str(text).map_err(|e| format!("cannot parse the saved plan: {e}"))?;
        plan.extras.iter().for_each(|saved| saved.restore(&mut plan.file));
        let unknown = || format!("the plan has the format `{}`, which this version does not support", plan.format);
        if plan.format == FORMAT { Ok(plan) } else { Err(unknown()) }
    }

    /// Returns what has changed since the saved compose plan was computed: the ids of changed peers and services, and
    /// the names of peers whose reachability or bootstrap state differs. If the list is not empty, the plan is stale.
    pub fn moved(&self, live: &Live, contacts: &[Contact]) -> Vec<String> {
        let answers = by_name(&self.file, contacts);
        let mut moved = differing(&self.digests, &live.digests());
        moved.extend(differing(&self.contacts, &answers));
        moved
    }
}

fn by_name(file: &ClusterFile, contacts: &[Contact]) -> BTreeMap<String, Contact> {
    file.peers.iter().zip(contacts).map(|(peer, contact)| (peer.name.clone(), *contact)).collect_map()
}

fn differing<T: PartialEq>(then: &BTreeMap<String, T>, now: &BTreeMap<String, T>) -> Vec<String> {
    let gone_or_changed = then.iter().filter(|(key, value)| now.get(*key) != Some(value)).map(|(key, _)| key);
    let new = now.keys().filter(|key| !then.contains_key(*key));
    gone_or_changed.chain(new).cloned().collect()
}
