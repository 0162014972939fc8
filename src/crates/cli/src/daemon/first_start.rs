//! Joins a cluster at the agent's first start, from settings, as `arctic up --join` would (operations.md §1).

use super::settings_file::{SettingsFile, is_setting};
use arctic_core::{
    model::{Code, Finding, Invitation, OFFERS_MAX, Refused, check_peer_name, nearest, parse_offer, without_quotes},
    wire::record::{SiteRecord, kind},
};
use arctic_node::{AddPeer, BootstrapRequest, ConfigError, Node};
use arctic_store::StoreError;
use sha2::{Digest, Sha256};
use std::{collections::BTreeSet, fs, time::Duration};

/// The variable name, the default and the description of each setting.
pub(crate) const JOIN_SETTINGS: [(&str, &str, &str); 6] = [
    ("JOIN", "none", "invitation with which a new agent joins its cluster"),
    ("JOIN_NAME", "the host name", "name under which it joins"),
    ("JOIN_ADVERTISE", "none", "networks that it offers at first"),
    ("JOIN_ACCEPT_ROUTES", "false", "whether it accepts offers at first"),
    ("JOIN_FAIL_CLOSED", "false", "whether those fail closed at first"),
    ("JOIN_KEEP_ADDRESSES", "false", "whether it keeps client addresses at first"),
];

/// The file in the data directory with the digest of the invitation that was used. It outlasts the membership, so that a
/// host which has left its cluster does not return at its next start.
const USED_FILE: &str = "joined";
/// What follows the digest while a host that has lost its database is on its way back.
const RETURNING: &[u8] = b"returning";
const CORRECT: &str = "Correct the setting, and restart the agent.";
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

pub(crate) struct FirstStart {
    invitation: Invitation,
    name: Option<String>,
    site: SiteRecord,
    /// A likely mistake in the settings. It prevents the join, because a correction after the first join would have no effect.
    fault: Option<String>,
}

impl FirstStart {
    /// Reads the settings. Returns `None` if they have no invitation.
    pub(crate) fn read(get: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, ConfigError> {
        let get = |variable| get(variable).map(|v| without_quotes(v.trim()).to_owned()).filter(|v| !v.is_empty());
        let invalid = |variable, reason: &dyn ToString| {
            let value = get(variable).filter(|_| variable != "JOIN").unwrap_or("…".to_owned());
            ConfigError { variable, value, reason: reason.to_string() }
        };
        let flag = |variable| match get(variable).unwrap_or_default().to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" | "" => Ok(false),
            _ => Err(invalid(variable, &"expected true or false")),
        };
        let (name, offers) = (get("JOIN_NAME"), get("JOIN_ADVERTISE").unwrap_or_default());
        name.as_deref().map(check_peer_name).transpose().map_err(|e| invalid("JOIN_NAME", &e))?;
        let offers = offers.split([',', ' ']).filter(|offer| !offer.is_empty()).map(parse_offer);
        let offers = offers.collect::<Result<BTreeSet<_>, _>>().map_err(|e| invalid("JOIN_ADVERTISE", &e))?;
        if offers.len() > OFFERS_MAX {
            return Err(invalid("JOIN_ADVERTISE", &format!("a host can offer at most {OFFERS_MAX} networks")));
        }
        let mut site = SiteRecord { keep_addresses: flag("JOIN_KEEP_ADDRESSES")?, ..SiteRecord::default() };
        (site.site.advertise, site.site.accept_routes) = (Vec::from_iter(offers), flag("JOIN_ACCEPT_ROUTES")?);
        site.options.fail_closed = flag("JOIN_FAIL_CLOSED")?;
        let invitation =
            get("JOIN").map(|text| text.parse::<Invitation>()).transpose().map_err(|e| invalid("JOIN", &e))?;
        Ok(invitation.map(|invitation| Self { invitation, name, site, fault: None }))
    }

    /// Continues from wherever an earlier attempt or process has stopped.
    async fn attempt(&self, node: &Node) -> Result<(), Refused> {
        let (used, digest) =
            (node.config().data_dir.join(USED_FILE), Sha256::digest(self.invitation.reveal().as_bytes()));
        let note = |content: &[u8]| {
            fs::write(&used, content)
                .map_err(|e| Refused::new(Code::Conflict, format!("cannot write {}: {e}", used.display())))
        };
        let is_alone = || node.store().read(|v| v.trusted_peers()).map(|members| members.len() == 1);
        let (mut known, returning) = (fs::read(&used).unwrap_or_default(), [&digest[..], RETURNING].concat());
        if let Some((name, license)) = node.lost_membership().filter(|_| known.starts_with(&digest)) {
            // A member needs no invitation, which may have expired. Its peers refuse it if it was removed.
            note(&returning)?;
            known.clone_from(&returning);
            bootstrap(node, name, license).await?;
        }
        if known[..] == digest[..] {
            return Ok(());
        }
        if known == returning {
            if is_alone()? {
                self.meet_inviter(node).await?;
            }
        } else if node.identity().is_none() {
            self.check()?;
            bootstrap(node, self.name.clone(), node.cluster().membership.license_by(&self.invitation).await?).await?;
            self.meet_inviter(node).await?;
        } else if is_alone()? {
            self.check()?;
            // The invitation may have been revoked or replaced since the license was fetched.
            node.present(&self.invitation).await?;
            self.meet_inviter(node).await?;
        }
        note(&digest)
    }

    fn check(&self) -> Result<(), Refused> {
        self.fault.as_ref().map_or(Ok(()), |fault| Err(Refused::new(Code::InvalidRequest, fault.clone())))
    }

    async fn meet_inviter(&self, node: &Node) -> Result<(), Refused> {
        let (author, site) = (node.identity().ok_or(StoreError::NotAMember)?, self.site.clone());
        let written = node.store().write_as_member(move |tx| {
            let id = author.peer_id.to_string();
            if site != SiteRecord::default() && tx.records_about(kind::SITE, &id)?.is_empty() {
                tx.put_own(&author, kind::SITE, &id, &site)?;
            }
            Ok::<_, StoreError>(())
        });
        written.await?;
        let Invitation { endpoints, public_key, .. } = &self.invitation;
        let _joining = node.joining();
        node.add_peer(AddPeer { endpoints: endpoints.clone(), name: None, public_key: Some(*public_key) }).await?;
        tracing::info!("joined the cluster with the invitation in the setting JOIN");
        Ok(())
    }
}

async fn bootstrap(node: &Node, name: Option<String>, license: serde_json::Value) -> Result<(), Refused> {
    let description = Some("created at the first start; nobody has its secret".to_owned());
    node.cluster()
        .membership
        .bootstrap(BootstrapRequest { license, name, description, endpoints: vec![], called_at: None, founder: None })
        .await
        .map(drop)
}

/// Looks for a setting that has not reached the agent as it was meant.
fn find_fault() -> Option<String> {
    let file =
        SettingsFile::read().ok().flatten().filter(|file| file.get("JOIN") == std::env::var("JOIN").ok().as_deref());
    file.and_then(|file| file.problem_for_join()).map(|problem| problem.to_string()).or_else(|| {
        let mut unknown = std::env::vars_os()
            .filter_map(|(name, _)| name.into_string().ok())
            .filter(|name| name.starts_with("JOIN_") && !is_setting(name));
        unknown.find_map(|name| {
            let meant = nearest(&name, JOIN_SETTINGS.map(|(known, ..)| known))?;
            Some(format!("the agent has no setting {name}; did you mean {meant}?"))
        })
    })
}

/// Joins if the environment has an invitation. This never gives up, because nobody may be there to start it again, and
/// the network, the clock or the inviting host can take any time to be ready.
pub(crate) async fn join(node: Node) {
    let report = |cause: String, fix: String| {
        let cause = format!("cannot join the cluster: {cause}");
        node.findings().set("first start", vec![Finding::new("config.settings", cause, fix)]);
    };
    let settings = match FirstStart::read(|variable| std::env::var(variable).ok()) {
        Ok(Some(settings)) => FirstStart { fault: find_fault(), ..settings },
        Err(e) if node.identity().is_none() => {
            return report(e.to_string(), CORRECT.to_owned());
        }
        _ => return,
    };
    let mut pause = FIRST_PAUSE;
    while let Err(Refused { text, hint, .. }) = settings.attempt(&node).await {
        if settings.fault.as_ref() == Some(&text) {
            return report(text, CORRECT.to_owned());
        }
        report(format!("{text}; the agent keeps trying"), hint.unwrap_or("Check the setting JOIN.".to_owned()));
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
    node.findings().set("first start", vec![]);
}
