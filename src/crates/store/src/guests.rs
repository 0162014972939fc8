//! The guest networks that stay outside this host's routes for everything. They are local, and no part of any route.

use super::{StoreError, Tx, View};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

const GUESTS: &str = "guests";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestList {
    /// The sources of the routes for everything whose guests have been decided. A route without a source has its whole family.
    pub decided: Vec<IpNet>,
    pub guests: Vec<Guest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guest {
    pub interface: String,
    /// The exempt addresses. This is a whole address family, unless the interface also has networks that are no guests.
    pub within: IpNet,
}

impl View<'_> {
    pub fn guests(&self) -> Result<GuestList, StoreError> {
        Ok(self.meta(GUESTS)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    pub fn set_guests(&self, guests: &GuestList) -> Result<(), StoreError> {
        self.set_meta(GUESTS, guests)
    }
}
