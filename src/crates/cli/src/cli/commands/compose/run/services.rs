//! Executes the steps that change what the hosts capture (compose.md §4).

use super::{NotDone, POLL_INTERVAL, Run};
use crate::cli::{
    client::{ApiRequest, ResponseBody, given_options},
    commands::{
        compose::{id_of, survey::API_ACCESS_INTERNAL},
        sites,
    },
    errors::CliError,
};
use arctic_api_types::responses::Service;
use arctic_compose::{Scope, ServiceSteps, Step, Work, stages};
use arctic_core::model::{RouteId, ServiceId};
use arctic_host::env::{Clock, SystemClock};
use futures_util::{FutureExt, StreamExt, stream};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The longest time that compose waits for one of its API writes to reach the other peers.
const PROPAGATED_WITHIN: Duration = Duration::from_secs(20);
/// The number of services that `compose apply` changes concurrently. Agents commit concurrent writes to disk in one
/// batch.
const SERVICES_AT_ONCE: usize = 32;

impl Run<'_> {
    /// Executes the steps in stages. `has_new_offers` says whether this run has changed a site before.
    pub(super) async fn change_services(&mut self, steps: Vec<Step>, has_new_offers: bool) {
        if has_new_offers && steps.iter().any(|step| step.releases_traffic) {
            self.spread_offers(&steps).await;
        }
        for stage in stages(steps) {
            // `buffered` would keep the order too, but would let one slow service hold up those behind it.
            let changes =
                stage.iter().enumerate().map(|(at, steps)| self.change_service(steps).map(move |it| (at, it)));
            let ended: BTreeMap<_, _> = stream::iter(changes).buffer_unordered(SERVICES_AT_ONCE).collect().await;
            ended.into_values().flatten().for_each(|(step, result)| self.note(step, result));
        }
    }

    /// Makes the peers learn the new offers, because those may replace the offers and routes that `steps` remove.
    async fn spread_offers(&mut self, steps: &[Step]) {
        self.sync().await;
        let releasing = steps.iter().filter(|step| step.releases_traffic);
        for scope in BTreeSet::from_iter(releasing.filter_map(|step| step.scope.clone())) {
            let Scope::Source(source) = &scope else { continue };
            if let Err(e) = self.follow_offers(source).await {
                let title = format!("update the automatic services of {source}");
                self.incomplete.insert(scope, title.clone());
                self.outcome.failed.push((title, e));
            }
        }
    }

    /// Waits until the peer `source` has automatic services for all present offers, if it accepts them.
    async fn follow_offers(&self, source: &str) -> Result<(), CliError> {
        let (Ok(peer), Ok(id)) = (self.peer(source), self.peer_id(source)) else { return Ok(()) };
        if !peer.site.accept_routes.unwrap_or(self.accepting.contains(&id)) {
            return Ok(());
        }
        let followed = async {
            self.session.send::<Value>(self.at(ApiRequest::sync_with_optional(&self.optional_peers), id)).await?;
            // This request changes nothing, but the agent updates its automatic services before it answers any
            // `forget`.
            self.session.send::<Value>(self.at(ApiRequest::put("/v1/site", &json!({ "forget": [] })), id)).await
        };
        match followed.await {
            Err(e) if e.code == API_ACCESS_INTERNAL || e.text.starts_with("unknown field ") => {
                let text = format!("cannot check that peer {source} uses the new offers before its routes change");
                self.session.log.warn(&format!("{text}: {}", e.text));
                Ok(())
            }
            followed => followed.map(drop),
        }
    }

    /// Executes, in order, the steps of a compose plan that change one service.
    async fn change_service<'s>(&self, of_service: &'s ServiceSteps) -> Vec<(&'s Step, Result<(), NotDone>)> {
        let mut unmet = self.unmet.clone();
        let mut ended = Vec::with_capacity(of_service.len());
        for step in of_service {
            let result = match self.begin(step, &unmet).await {
                Ok(()) => self.write_service(&step.work).await.map_err(NotDone::Failed),
                Err(reason) => Err(NotDone::Skipped(reason)),
            };
            if result.is_err() {
                unmet.extend(step.makes.clone());
            }
            ended.push((step, result));
        }
        ended
    }

    pub(super) async fn write_service(&self, work: &Work) -> Result<(), CliError> {
        match work {
            Work::CreateService { name, source, target, body } => {
                let mut body = self.with_ids(body)?;
                body.insert("source_peer_id".to_owned(), json!(self.peer_id(source)?));
                body.insert("target_peer_id".to_owned(), json!(self.peer_id(target)?));
                let body = Value::Object(body);
                let made: Service = self.write_once_free(|| ApiRequest::post("/v1/services", &body)).await?;
                self.services.borrow_mut().insert(name.clone(), id_of(&made.id)?);
                Ok(())
            }
            Work::Update { id, route, version, body } => {
                let (path, body) = (path_of(*id, *route), Value::Object(self.with_ids(body)?));
                let version = self.expected(*id, *route, *version);
                let put = || version.into_iter().fold(ApiRequest::put(path.clone(), &body), ApiRequest::if_match);
                if self.outgoing.contains(id) {
                    self.session.send::<Value>(put()).await?;
                } else {
                    self.write_once_free::<Value>(put).await?;
                }
                self.written.borrow_mut().insert(*id);
                self.freed_any.set(self.freed_any.get() || body["name"].is_string());
                Ok(())
            }
            Work::Delete { id, route, version } => {
                let version = self.expected(*id, *route, *version);
                self.gone(version.into_iter().fold(ApiRequest::delete(path_of(*id, *route)), ApiRequest::if_match))
                    .await?;
                self.written.borrow_mut().insert(*id);
                self.freed_any.set(self.freed_any.get() || route.is_none());
                Ok(())
            }
            Work::AddRoutes { service, id, routes } => {
                let is_new = id.is_none();
                let id = id.or_else(|| self.services.borrow().get(service).copied());
                let id = id.ok_or_else(|| CliError::not_found(format!("service {service} was not created")))?;
                let (path, body) = (format!("/v1/services/{id}/routes"), json!({ "routes": routes }));
                let add = || ApiRequest::post(path.clone(), &body);
                // The source peer limits how many large request bodies it reads at once, so retry if it is busy.
                let is_early = |code: &str| code == "RATE_LIMITED" || (is_new && code == "NOT_FOUND");
                self.write_once_propagated::<Value>(add, is_early).await?;
                self.written.borrow_mut().insert(id);
                Ok(())
            }
            Work::Replace { source, steps } => self.replace(source, steps).await,
            Work::Site { peer, settings, options } => {
                let mut body = json!(settings);
                options.iter().for_each(|(key, value)| body[key] = value.clone());
                let request = self.at(ApiRequest::put("/v1/site", &body), self.peer_id(peer)?);
                let site = self.session.send(request).await;
                site.map(|site| sites::warn_of_grant(self.session, &site))
            }
            Work::Bootstrap { .. } | Work::Join { .. } | Work::Views { .. } | Work::Policy(_) | Work::Uplink { .. } => {
                Err(misplaced("a step on peers"))
            }
        }
    }

    /// Returns the version that a write expects. After this run's first write to a service, only the cluster lock keeps
    /// others out.
    fn expected(&self, id: ServiceId, route: Option<RouteId>, version: u64) -> Option<u64> {
        (route.is_some() || !self.written.borrow().contains(&id)).then_some(version)
    }

    /// Executes deletions and creations at the peer `source` in one request.
    async fn replace(&self, source: &str, steps: &[Step]) -> Result<(), CliError> {
        let (mut delete, mut create) = (vec![], Vec::<Value>::new());
        for step in steps {
            match (&step.work, create.last_mut()) {
                (Work::Delete { id, version, .. }, _) => {
                    delete.push(given_options(json!({ "id": id, "version": self.expected(*id, None, *version) })));
                }
                (Work::CreateService { target, body, .. }, _) => {
                    let mut body = self.with_ids(body)?;
                    body.insert("target_peer_id".to_owned(), json!(self.peer_id(target)?));
                    create.push(Value::Object(body));
                }
                (Work::AddRoutes { routes, .. }, Some(service)) => service["routes"] = json!(routes),
                _ => return Err(misplaced(step.title.as_str())),
            }
        }
        let body = json!({ "source_peer_id": self.peer_id(source)?, "delete": delete, "create": create });
        self.write_once_free::<Value>(|| ApiRequest::post("/v1/services/replace", &body)).await?;
        self.freed_any.set(true);
        Ok(())
    }

    /// Sends an API write request that may need the name or the license slot of a service that this compose run
    /// deleted or renamed. Retries for a limited time while the agent has not yet learned of that.
    async fn write_once_free<T: ResponseBody>(&self, request: impl Fn() -> ApiRequest) -> Result<T, CliError> {
        let is_taken = |code: &str| matches!(code, "ALREADY_EXISTS" | "SERVICE_LIMIT_EXCEEDED");
        self.write_once_propagated(request, |code| self.freed_any.get() && is_taken(code)).await
    }

    /// Sends an API write request that depends on an earlier write of this compose run, which may take a moment to
    /// reach the responsible agent. Retries while `is_early` returns true for the error code.
    async fn write_once_propagated<T: ResponseBody>(
        &self,
        request: impl Fn() -> ApiRequest,
        is_early: impl Fn(&str) -> bool,
    ) -> Result<T, CliError> {
        let clock = SystemClock::new();
        let started = clock.mono();
        loop {
            match self.write(request()).await {
                Err(e) if is_early(&e.code) && clock.mono() - started <= PROPAGATED_WITHIN => {}
                other => return other,
            }
            self.sync().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends an API DELETE request. It also succeeds if someone else has already deleted the object.
    async fn gone(&self, request: ApiRequest) -> Result<(), CliError> {
        match self.write::<Value>(request).await {
            Err(e) if e.code != "NOT_FOUND" => Err(e),
            _ => Ok(()),
        }
    }
}

fn misplaced(what: &str) -> CliError {
    CliError::internal(format!("{what} was scheduled among the wrong steps"))
}

fn path_of(service: ServiceId, route: Option<RouteId>) -> String {
    let route = route.map(|id| format!("/routes/{id}")).unwrap_or_default();
    format!("/v1/services/{service}{route}")
}
