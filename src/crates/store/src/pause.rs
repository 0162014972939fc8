//! What an operator has paused on this host. It is local, so that it needs no peer and outlasts a restart.

use super::{StoreError, Tx, View};
use arctic_core::model::ServiceId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const PAUSE: &str = "pause";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pause {
    /// Whether all routes of this host are paused, including those that are added later.
    pub host: bool,
    /// The services that were paused one by one. They stay paused when the host resumes.
    pub services: BTreeSet<ServiceId>,
}

impl Pause {
    /// Returns whether a service whose source is this host is paused.
    pub fn covers(&self, service: ServiceId) -> bool {
        self.host || self.services.contains(&service)
    }
}

impl View<'_> {
    pub fn pause(&self) -> Result<Pause, StoreError> {
        Ok(self.meta(PAUSE)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    pub fn set_pause(&self, pause: &Pause) -> Result<(), StoreError> {
        self.set_meta(PAUSE, pause)
    }
}
