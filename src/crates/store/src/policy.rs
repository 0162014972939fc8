//! This host's own policy, and the members that the rules of a policy can name.

use super::{StoreError, View};
use arctic_core::model::{CollectMap, PeerId, Policy, PolicyPeer, clip};
use std::collections::BTreeMap;

impl View<'_> {
    /// Returns the current name and key of each member, in the form in which a policy stores the peers that its rules name.
    pub fn policy_peers(&self) -> Result<BTreeMap<PeerId, PolicyPeer>, StoreError> {
        let members = self.trusted_peers()?.into_iter().map(|peer| {
            let name = clip(&peer.display_name().replace(char::is_control, ""));
            (peer.peer_id, PolicyPeer { name, public_key: peer.public_key })
        });
        Ok(members.collect_map())
    }

    /// Returns this host's policy, with its `deny` rules extended to every member that has taken a denied peer's name.
    pub fn policy_in_force(&self, own: PeerId) -> Result<Option<Policy>, StoreError> {
        let Some(mut policy) = self.policy(own)? else { return Ok(None) };
        policy.deny_namesakes(&self.policy_peers()?);
        Ok(Some(policy))
    }
}
