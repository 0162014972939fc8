//! Errands are API requests that are injected as faults, such as abandoned locks, invalid licenses, and forged or
//! revoked tokens. Each errand checks the response that it gets.

use super::{
    memory::WriteOutcome,
    workload::{Workload, outcome_of},
};
use crate::{AgentResponse, Cluster, EPOCH};
use arctic_core::model::Rng;
use serde_json::{Value, json};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The shortest lease, in seconds, for which an errand (an API request injected as a fault) takes the cluster lock.
/// Leases are short so that the simulated operator still has time to write.
const LOCK_MIN_S: u64 = 5;
const LOCK_SPREAD_S: u64 = 15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Errand {
    /// Takes the cluster lock for `ttl_s` seconds and never releases it.
    Lock { ttl_s: u64 },
    /// Uploads a license that the agent must reject.
    WrongLicense(WrongLicense),
    /// Uploads a valid license that differs from the license with which the cluster was bootstrapped.
    RenewLicense,
    /// Sends an API write request with an access token whose signature was altered, or without any token.
    ForgedToken { signed: bool },
    /// Creates a credential, deletes it, and then uses its token.
    DeadCredential,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WrongLicense {
    OtherCustomer,
    Expired,
    Changed,
}

impl Errand {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        match rng.below(5) {
            0 => Self::Lock { ttl_s: LOCK_MIN_S + rng.below(LOCK_SPREAD_S) },
            1 => Self::WrongLicense(match rng.below(3) {
                0 => WrongLicense::OtherCustomer,
                1 => WrongLicense::Expired,
                _ => WrongLicense::Changed,
            }),
            2 => Self::RenewLicense,
            3 => Self::ForgedToken { signed: rng.below(2) == 0 },
            _ => Self::DeadCredential,
        }
    }

    /// Returns the name under which this injected API request is listed in `FAULT_NAMES`.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Lock { .. } => "abandoned lock",
            Self::WrongLicense(_) => "wrong license",
            Self::RenewLicense => "renewed license",
            Self::ForgedToken { .. } => "forged token",
            Self::DeadCredential => "dead credential",
        }
    }
}

/// The valid and invalid license documents that errands (API requests injected as faults) upload.
#[derive(Clone)]
pub(super) struct Licenses {
    renewed: Value,
    other_customer: Value,
    expired: Value,
    changed: Value,
}

impl Licenses {
    pub(crate) fn of(cluster: &Cluster, seed: u64) -> Self {
        let renewed = cluster.license(1, 60);
        let mut changed = renewed.clone();
        changed["max_nodes"] = json!(61 + seed % 100);
        Self {
            changed,
            renewed,
            other_customer: cluster.license(2, 50),
            expired: cluster.license_until(1, 51, EPOCH.minus(40 * DAY)),
        }
    }

    fn wrong(&self, kind: WrongLicense) -> Value {
        match kind {
            WrongLicense::OtherCustomer => &self.other_customer,
            WrongLicense::Expired => &self.expired,
            WrongLicense::Changed => &self.changed,
        }
        .clone()
    }
}

impl Workload {
    pub(crate) async fn run_an_errand(&mut self) {
        let Some((host, errand)) = self.memory.borrow_mut().errands.pop_front() else { return };
        let has_effect = match &errand {
            Errand::Lock { ttl_s } => {
                let request = json!({"purpose": "never to be given back", "ttl_s": ttl_s});
                self.op.post(&host, "/v1/cluster/lock", request).await.status == 201
            }
            Errand::RenewLicense => {
                self.op.put(&host, "/v1/license", json!({"license": self.licenses.renewed})).await.status == 200
            }
            Errand::WrongLicense(kind) => {
                let license = json!({"license": self.licenses.wrong(*kind)});
                let response = self.op.put(&host, "/v1/license", license).await;
                self.must_refuse(&host, &errand, &response)
            }
            Errand::ForgedToken { signed } => {
                let forged = self.forged(&host, *signed).await;
                let response = self.write_with(&host, forged.as_deref()).await;
                self.must_be_unauthorized(&host, &errand, &response)
            }
            Errand::DeadCredential => self.use_a_dead_credential(&host).await,
        };
        crate::record(format_args!("errand {host} {errand:?} {has_effect}"));
        if has_effect {
            *self.memory.borrow_mut().fired.entry(errand.name()).or_default() += 1;
        }
    }

    /// Returns whether an agent rejected a deliberately invalid API request with a 4xx status. If the agent accepted
    /// the request, that is recorded as an invariant violation.
    fn must_refuse(&self, host: &str, errand: &Errand, response: &AgentResponse) -> bool {
        if outcome_of(response) == WriteOutcome::Acknowledged {
            self.memory.borrow_mut().seen.push(format!("{} {host}: granted {errand:?}", errand.name()));
        }
        (400..500).contains(&response.status)
    }

    /// Returns whether an agent responded with 401 to a request without a valid access token. A status that shows that
    /// the request got past authentication is recorded as an invariant violation.
    fn must_be_unauthorized(&self, host: &str, errand: &Errand, response: &AgentResponse) -> bool {
        if matches!(response.status, 200..300 | 400 | 403 | 404 | 409 | 422)
            && response.body["code"] != "LICENSE_READ_ONLY"
        {
            let status = response.status;
            self.memory.borrow_mut().seen.push(format!("{} {host}: {status} for {errand:?}", errand.name()));
        }
        response.status == 401
    }

    /// Tries to create a service with an access token that the agent must reject, or without a token. If the agent
    /// creates the service anyway, the checks at the end of the run report it.
    async fn write_with(&self, host: &str, token: Option<&str>) -> AgentResponse {
        let body = json!({
            "name": "forged", "source_peer_id": self.peer_ids[host], "target_peer_id": self.peer_ids[host]
        });
        self.op.post_with(host, "/v1/services", body, token).await
    }

    /// Returns a forged access token, which is a real one with one character of its signature changed. Returns `None`,
    /// so that the request carries no token, if `signed` is false or the host issues no token.
    async fn forged(&self, host: &str, signed: bool) -> Option<String> {
        let mut token = self.op.token(host, host).await.filter(|_| signed)?;
        let last_of_claims = token.rfind('.')?;
        let at = last_of_claims + 10;
        let other = if token.get(at..=at)? == "A" { "B" } else { "A" };
        token.replace_range(at..=at, other);
        Some(token)
    }

    async fn use_a_dead_credential(&self, host: &str) -> bool {
        let request = json!({"scopes": ["services.write"], "description": "soon deleted"});
        let made = self.op.post(host, "/v1/credentials", request).await;
        let (Some(id), Some(secret)) = (made.body["client_id"].as_str(), made.body["client_secret"].as_str()) else {
            return false;
        };
        let Some(token) = self.op.token_of(host, id, secret).await else { return false };
        let deleted = self.op.delete(host, &format!("/v1/credentials/{id}")).await;
        if outcome_of(&deleted) != WriteOutcome::Acknowledged {
            return false;
        }
        let response = self.write_with(host, Some(&token)).await;
        self.memory.borrow_mut().dead_tokens.push(token);
        self.must_be_unauthorized(host, &Errand::DeadCredential, &response)
    }
}
