//! The admission mode and the hosts that wait for approval (api.md §4).

use crate::{
    answer::{ApiAnswer, ApiResult, clip, not_found, text, texts},
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, SetAdmission},
    responses::{self, Admission, WaitingHostList},
};
use arctic_cluster::{
    handshake::WaitingHost,
    membership::{self, LedgerView, ModeChange},
};
use arctic_core::{
    model::{PeerId, Refused},
    wire::record::{AdmissionBody, AdmissionMode},
};
use arctic_store::StoreError;

pub(crate) async fn get_mode(r: Request) -> ApiResult {
    ApiAnswer::ok(&shown(&r, r.node().store().read(|v| State::read(v))?)?)
}

pub(crate) async fn set_mode(r: Request) -> ApiResult {
    let SetAdmission { mode } = requests::parse(&r.body)?;
    let (author, now) = (r.identity()?, r.now());
    let state = transaction::write(&r, move |tx| {
        if mode == AdmissionMode::License && membership::has_restricted_members(&**tx)? {
            let text = "the admission mode must stay approval, because a restricted member could pass the license on";
            return Err(Refused::new(arctic_core::model::Code::Conflict, text)
                .with_hint("admit hosts with `arctic peers invite`"));
        }
        membership::set_admission_mode(tx, &author, mode, None, now)?;
        Ok(State::read(tx)?)
    });
    ApiAnswer::ok(&shown(&r, state.await?)?)
}

/// Returns the admission mode and its warnings, for `cluster status`.
pub(crate) fn summary(r: &Request) -> Result<(AdmissionMode, Vec<String>), Refused> {
    let state = r.node().store().read(|v| State::read(v))?;
    Ok((state.mode(), state.warnings(count_waiting(r)?)))
}

struct State {
    change: Option<ModeChange>,
    has_restricted_members: bool,
}

impl State {
    fn read(ledger: &impl LedgerView<Error = StoreError>) -> Result<Self, StoreError> {
        Ok(Self {
            change: membership::mode_change(ledger)?,
            has_restricted_members: membership::has_restricted_members(ledger)?,
        })
    }

    fn mode(&self) -> AdmissionMode {
        let chosen = self.change.as_ref().map_or(AdmissionMode::License, |change| change.body.mode);
        if self.has_restricted_members { AdmissionMode::Approval } else { chosen }
    }

    fn reason(&self) -> String {
        match self.change.as_ref().map(|change| &change.body) {
            _ if self.has_restricted_members => "the cluster has restricted members, which know the license".to_owned(),
            None => "this is the default".to_owned(),
            Some(AdmissionBody { removed_peer: None, .. }) => {
                "an operator chose this mode, or founded the cluster with `arctic up`".to_owned()
            }
            Some(AdmissionBody { removed_peer: Some(name), .. }) => {
                format!("peer {name} was deleted; it still has the license and could rejoin under a new identity")
            }
        }
    }

    fn warnings(&self, waiting: usize) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.mode() == AdmissionMode::License {
            return warnings;
        }
        if waiting > 0 {
            let hosts = if waiting == 1 { "1 host is".to_owned() } else { format!("{waiting} hosts are") };
            warnings.push(format!("{hosts} waiting for approval at this agent; see `arctic peers pending`"));
        }
        warnings
    }
}

fn shown(r: &Request, state: State) -> Result<Admission, Refused> {
    let waiting = count_waiting(r)?;
    Ok(Admission {
        mode: state.mode().to_string(),
        reason: state.reason(),
        changed_by: text(state.change.as_ref().map(|change| change.by)),
        changed_at: text(state.change.as_ref().map(|change| change.body.changed_at)),
        waiting,
        not_enforced_by: vec![],
        warnings: state.warnings(waiting),
    })
}

fn count_waiting(r: &Request) -> Result<usize, Refused> {
    Ok(r.node()
        .cluster()
        .handshakes
        .waiting_hosts()?
        .iter()
        .filter(|(host, is_approved)| !host.is_rejected && !is_approved)
        .count())
}

pub(crate) async fn list(r: Request) -> ApiResult {
    let shown = |(host, is_approved): (WaitingHost, bool)| match (is_approved, host.is_rejected) {
        (true, _) => host_view(&r, host, "approved"),
        (false, true) => host_view(&r, host, "rejected"),
        (false, false) => host_view(&r, host, "waiting"),
    };
    let hosts = r.node().cluster().handshakes.waiting_hosts()?.into_iter().map(shown).collect();
    ApiAnswer::ok(&WaitingHostList { hosts })
}

pub(crate) async fn approve(r: Request) -> ApiResult {
    let host = find(&r)?;
    if r.dry_run {
        return ApiAnswer::ok(&host_view(&r, host, "approved"));
    }
    let view = match r.node().cluster().handshakes.approve_host(&host).await? {
        Ok(()) => host_view(&r, host, "joined"),
        Err(refused) => {
            let warning = format!(
                "the host is approved, but this agent could not add it ({}). Repeat `arctic peers add` on that host \
                 within 24 hours.",
                refused.text
            );
            responses::WaitingHost { warnings: Some(vec![warning]), ..host_view(&r, host, "approved") }
        }
    };
    ApiAnswer::ok(&view)
}

pub(crate) async fn reject(r: Request) -> ApiResult {
    let host = find(&r)?;
    if !r.dry_run {
        r.node().cluster().handshakes.reject_host(&host).await?;
    }
    ApiAnswer::ok(&host_view(&r, host, "rejected"))
}

fn find(r: &Request) -> Result<WaitingHost, Refused> {
    let id = r.param("id").parse::<PeerId>().ok();
    let mut hosts = r.node().cluster().handshakes.waiting_hosts()?.into_iter().map(|(host, _)| host);
    hosts.find(|host| Some(host.peer_id) == id).ok_or_else(|| {
        not_found(format!("no host `{}` is waiting for approval at this agent", clip(r.param("id")))).with_hint(
            "a join request is listed only on the peer that received it; run `arctic peers pending --peer \
                 PEER` to check another peer",
        )
    })
}

fn host_view(r: &Request, host: WaitingHost, status: &'static str) -> responses::WaitingHost {
    let age = r.node().env().clock.mono().saturating_since(host.last_call);
    responses::WaitingHost {
        id: host.peer_id.to_string(),
        name: host.name,
        status: status.to_string(),
        source: host.source.to_canonical().to_string(),
        endpoints: texts(host.endpoints),
        public_key: host.public_key.to_string(),
        last_call: r.now().minus(age).to_string(),
        warnings: None,
    }
}
