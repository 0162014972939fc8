//! Reads and compares the options of services and routes, such as their classes.

use super::{
    fields::{Field, Kind, Table, service_options},
    live::LiveService,
    model::{Service, ServiceKeys},
    plan::{FieldChange, field},
    read::Reader,
    types::Row,
};
use arctic_core::model::{CollectMap, RouteKind, ServiceOptions, TrafficClass};
use serde_json::{Value, json};

/// The key in a compose file and in the API.
pub(super) const CLASS: &str = "class";
pub(super) const FAIL_OPEN: &str = "fail_open";
pub(super) const DIRECT: &str = "direct";
pub(super) const YIELDS: &str = "yields";

impl Reader<'_> {
    pub(super) fn class(&mut self, row: &Row<'_>) -> Option<TrafficClass> {
        self.word(row, CLASS, &TrafficClass::ALL.map(TrafficClass::text), TrafficClass::from_text)
    }

    pub(super) fn service_options(&mut self, row: &Row<'_>) -> ServiceKeys {
        options_from(|field| match field.kind {
            Kind::Flag => json!(self.flag(row, field.name)),
            _ => json!(self.class(row)),
        })
    }
}

/// Returns the options of a service in a response of the API. A class that this version does not know counts as none.
pub fn options_in(service: &Value) -> ServiceKeys {
    options_from(|field| match field.kind {
        Kind::Flag => service[field.name].clone(),
        _ => json!(service[field.name].as_str().and_then(TrafficClass::from_text)),
    })
}

fn options_from(mut value_of: impl FnMut(&'static Field) -> Value) -> ServiceKeys {
    let all = service_options().map(|field| (field.name.to_owned(), value_of(field)));
    all.filter(|(_, value)| !value.is_null() && *value != false).collect()
}

impl Service {
    /// Returns the options of the service and its routes. A file's routes have no ids, so their indices stand in.
    pub(super) fn all_options(&self) -> ServiceOptions {
        let routes = || (0..).zip(&self.routes);
        ServiceOptions {
            routes: routes().filter_map(|(index, route)| Some((index, route.class?))).collect_map(),
            kinds: routes()
                .filter(|(_, route)| route.direct)
                .map(|(index, _)| (index, RouteKind::Direct))
                .collect_map(),
            ..serde_json::from_value(json!(self.options)).unwrap_or_default()
        }
    }
}

/// Returns the options of a service and its routes that differ from the cluster's. `live` is `None` for a new service.
pub(super) fn option_changes(service: &Service, live: Option<&LiveService>) -> Vec<FieldChange> {
    let mut all = vec![];
    for &key in ServiceOptions::KEYS {
        let is_flag = Table::Service.field(key).is_some_and(|f| f.kind == Kind::Flag);
        let or_default = |value: Option<&Value>| value.cloned().unwrap_or(json!(is_flag.then_some(false)));
        let old = live.and_then(|live| live.options.get(key));
        all.push(field(key.to_owned(), or_default(old), or_default(service.options.get(key))));
    }
    for route in &service.routes {
        let old = live.and_then(|live| live.routes.iter().find(|l| l.is_like(route)));
        if let Some((old, yields)) =
            old.and_then(|old| Some((old.yields, old.changed_yielding(route, service.fail_closed)?)))
        {
            all.push(field(format!("{YIELDS} of route {}", route.words()), json!(old), json!(yields)));
        }
        let (class, direct) = old.map_or((None, false), |old| (old.class, old.direct));
        all.push(field(format!("{CLASS} of route {}", route.words()), json!(class), json!(route.class)));
        all.push(field(format!("{DIRECT} of route {}", route.words()), json!(direct), json!(route.direct)));
    }
    all.into_iter().filter(|change| change.old != change.new).collect()
}
