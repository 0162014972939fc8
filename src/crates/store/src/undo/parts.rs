//! Splits this host's services, site and uplinks into parts, so that one change can be undone without touching another.

use crate::{Author, StoreError, Tx};
use arctic_cluster::membership::{self, KeptService};
use arctic_core::{
    model::{
        CollectMap, NamedUplink, OrderBy, Route, RouteId, ServiceBody, ServiceId, ServiceOptions, ServiceSettings,
        UPLINKS_MAX, UnixTime,
    },
    wire::record::{SiteRecord, kind},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Object {
    Uplinks,
    Site,
    Service(ServiceId),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Part {
    /// A setting or an uplink.
    Named(String),
    Route(RouteId),
    Offer(IpNet),
}

pub(super) fn fail_closed() -> Part {
    Part::Named("fail_closed".into())
}

/// The JSON value of each part of an object. A part that is missing from the map is treated as null.
pub(super) type Parts = BTreeMap<Part, Value>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Difference {
    pub object: Object,
    pub part: Part,
    before: Value,
    after: Value,
}

impl Difference {
    /// Returns whether the difference could make this host unreachable. A withdrawn offer only ends what others capture.
    pub(crate) fn can_cut_off(&self) -> bool {
        !(matches!(self.part, Part::Offer(_)) && self.after.is_null())
    }
}

pub(super) fn differences(object: Object, before: &Parts, after: &Parts) -> Vec<Difference> {
    let difference = |part: &Part| {
        let [before, after] = [before, after].map(|parts| parts.get(part).cloned().unwrap_or_default());
        (before != after).then(|| Difference { object, part: part.clone(), before, after })
    };
    BTreeSet::from_iter(before.keys().chain(after.keys())).into_iter().filter_map(difference).collect()
}

fn settings(object: Value, except: &[&str]) -> Parts {
    let fields = object
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, value)| !value.is_null() && !except.contains(&key.as_str()));
    fields.map(|(key, value)| (Part::Named(key.clone()), value.clone())).collect_map()
}

fn named(parts: &Parts) -> Value {
    parts
        .iter()
        .filter_map(|(part, value)| if let Part::Named(key) = part { Some((key.clone(), value.clone())) } else { None })
        .collect()
}

pub(super) fn of_service(body: &ServiceBody, options: &ServiceOptions) -> Parts {
    let (mut object, all) = (json!(body), json!(ServiceSettings::of(body, options)));
    // Take these fields from the full settings, because a record omits default options and may name the transport differently.
    for &key in ServiceOptions::KEYS.iter().chain(&["transport_type"]) {
        object[key] = all[key].clone();
    }
    let mut parts = settings(object, &["routes", "updated_at", "any_transport"]);
    parts.extend(body.routes.iter().map(|route| {
        (Part::Route(route.id), json!([route, options.routes.get(&route.id), options.kinds.get(&route.id)]))
    }));
    parts
}

fn to_service(parts: &Parts, now: UnixTime) -> Option<(ServiceBody, ServiceOptions)> {
    let mut object = named(parts);
    (object["routes"], object["updated_at"]) = (json!([]), json!(now));
    let (mut body, mut options): (ServiceBody, ServiceOptions) =
        (from_value(object.clone()).ok()?, from_value(object).ok()?);
    for (_, value) in parts.iter().filter(|(part, _)| matches!(part, Part::Route(_))) {
        let (route, class, kind): (Route, Option<_>, _) = from_value(value.clone()).ok()?;
        options.set_kind(route.id, kind);
        options.routes.extend(class.map(|class| (route.id, class)));
        body.routes.push(route);
    }
    Some((body, options))
}

pub(super) fn of_site(record: &SiteRecord) -> Parts {
    let offers = record.site.advertise.iter().map(|network| (Part::Offer(*network), json!(network)));
    settings(json!(record), &["advertise", "inside", "addresses"]).into_iter().chain(offers).collect_map()
}

pub(super) fn of_uplinks(uplinks: &[NamedUplink]) -> Parts {
    uplinks.iter().map(|uplink| (Part::Named(uplink.name.clone()), json!(uplink))).collect_map()
}

impl Tx<'_> {
    pub(super) fn parts_of(&self, author: &Author, object: Object) -> Result<Parts, StoreError> {
        Ok(match object {
            Object::Uplinks => of_uplinks(&self.uplinks()?),
            Object::Site => of_site(&membership::site_record(&**self, author.peer_id)?),
            Object::Service(id) => {
                self.service_record(id)?.map(|s| of_service(&s.body, &s.options)).unwrap_or_default()
            }
        })
    }

    /// Restores each part that has not been modified since `change`, and returns the names of the objects written. In objects for
    /// which `keeps_guards` is true, it skips any part whose restoration would let fail-closed traffic out by plain routing.
    pub(super) fn undo(
        &self,
        author: &Author,
        change: &[Difference],
        keeps_guards: impl Fn(Object) -> bool,
        now: UnixTime,
    ) -> Result<Vec<String>, StoreError> {
        let others_fail_closed = self
            .records_of(kind::SITE)?
            .iter()
            .any(|site| site.key.owner != author.peer_id && site.body["fail_closed"] == true);
        let mut written = vec![];
        for of_object in change.chunk_by(|a, b| a.object == b.object) {
            let object = of_object[0].object;
            let current = self.parts_of(author, object)?;
            let (mut parts, fails_closed) = (current.clone(), current.get(&fail_closed()) == Some(&json!(true)));
            for Difference { part, before, after, .. } in of_object {
                let is_guard = match part {
                    Part::Offer(_) => others_fail_closed && before.is_null(),
                    Part::Route(_) => fails_closed && !after.is_null(),
                    Part::Named(key) if key == "requires_interface" => fails_closed,
                    Part::Named(key) => {
                        fails_closed && *after == true && ["fail_closed", "accept_routes"].contains(&key.as_str())
                    }
                };
                if current.get(part).unwrap_or(&Value::Null) == after && !(is_guard && keeps_guards(object)) {
                    parts.insert(part.clone(), before.clone());
                }
            }
            parts.retain(|_, value| !value.is_null());
            written.extend(match object {
                _ if parts == current => None,
                Object::Uplinks => self.restore_uplinks(&parts)?,
                Object::Site => self.restore_site(author, &parts)?,
                Object::Service(id) => self.restore_service(author, id, &parts, now)?,
            });
        }
        Ok(written)
    }

    fn restore_uplinks(&self, parts: &Parts) -> Result<Option<String>, StoreError> {
        let mut wanted: Vec<NamedUplink> = parts.values().filter_map(|value| from_value(value.clone()).ok()).collect();
        let (current, mut uplinks) = (self.uplinks()?, Vec::<NamedUplink>::new());
        wanted.order_by_key(|uplink| {
            (current.iter().position(|other| other.name == uplink.name).unwrap_or(UPLINKS_MAX), uplink.slot)
        });
        for uplink in wanted {
            // Another uplink may have taken the slot of a deleted one.
            let free = [uplink.slot]
                .into_iter()
                .chain(0..UPLINKS_MAX as u8)
                .find(|slot| uplinks.iter().all(|other| other.slot != *slot));
            uplinks.extend(free.map(|slot| NamedUplink { slot, ..uplink }));
        }
        self.set_uplinks(&uplinks).map(|()| Some("its uplinks".into()))
    }

    fn restore_site(&self, author: &Author, parts: &Parts) -> Result<Option<String>, StoreError> {
        let mut object = named(parts);
        object["advertise"] = parts
            .iter()
            .filter(|(part, _)| matches!(part, Part::Offer(_)))
            .map(|(_, network)| network.clone())
            .collect();
        let SiteRecord { inside, addresses, .. } = membership::site_record(&**self, author.peer_id)?;
        let record = from_value(object).map_err(|e| StoreError::corrupt("saved site", e))?;
        self.put_site(author, &SiteRecord { inside, addresses, ..record }).map(|()| Some("its site".into()))
    }

    fn restore_service(
        &self,
        author: &Author,
        id: ServiceId,
        parts: &Parts,
        now: UnixTime,
    ) -> Result<Option<String>, StoreError> {
        // If only the route id counter is left, the undone change created the service, so it is deleted. The counter is ignored
        // because it never decreases, even when routes are removed again.
        if parts.keys().all(|part| *part == Part::Named("next_route_id".into())) {
            let Some(service) = self.service(id)? else { return Ok(None) };
            self.delete_own(author, kind::SERVICE, &id.to_string())?;
            return Ok(Some(format!("the service {}", service.body.name)));
        }
        // The parts form no complete service if the change created it and only some parts could be undone, or if somebody else
        // has deleted it. The service is then left as it is.
        let Some((body, options)) = to_service(parts, now) else { return Ok(None) };
        let (name, was) = (format!("the service {}", body.name), KeptService { id, body });
        let is_written = membership::restore_service(self, author, &was, Some(&options), now)?;
        Ok(is_written.then_some(name))
    }
}
