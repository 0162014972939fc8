//! Reads and compares the classes of services and routes.

use super::{
    live::LiveService,
    model::Service,
    plan::{FieldChange, RouteChange},
    read::Reader,
    types::Row,
};
use arctic_core::model::{ServiceClasses, TrafficClass};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The key in a compose file and in the API.
pub(super) const CLASS: &str = "class";

/// The classes in a compose file, by the name of the service. A route's ID is its index in the file's list.
pub type FileClasses = BTreeMap<String, ServiceClasses>;

impl Reader<'_> {
    pub(super) fn class(&mut self, row: &Row<'_>) -> Option<TrafficClass> {
        let text = self.text(row, CLASS)?;
        let class = TrafficClass::from_text(&text.value);
        if class.is_none() {
            self.word(text.place, CLASS, &text.value, &TrafficClass::ALL.map(TrafficClass::text));
        }
        class
    }
}

/// Leaves out the key if there is no class, because earlier releases reject it.
pub(super) fn with_class(mut object: Value, class: Option<TrafficClass>) -> Value {
    if let Some(class) = class {
        object[CLASS] = json!(class);
    }
    object
}

/// The classes of one service that differ between the file and the cluster.
#[derive(Default)]
pub(super) struct ClassChanges {
    pub fields: Vec<FieldChange>,
    /// The new class of the service, which is null if it loses its class.
    service: Option<Value>,
    /// The new classes of routes, by the description of the route.
    routes: BTreeMap<String, Option<TrafficClass>>,
}

impl ClassChanges {
    /// `live` is `None` if the service does not exist yet or has no classes.
    pub fn new(service: &Service, wanted: &FileClasses, live: Option<(&LiveService, &ServiceClasses)>) -> Self {
        let (wanted, mut changes) = (wanted.get(&service.name).cloned().unwrap_or_default(), Self::default());
        let old = live.and_then(|(_, classes)| classes.service);
        if old != wanted.service {
            changes.fields.push(FieldChange { field: CLASS.to_owned(), old: json!(old), new: json!(wanted.service) });
            changes.service = Some(json!(wanted.service));
        }
        for (index, route) in (0..).zip(&service.routes) {
            let old =
                live.and_then(|(live, classes)| classes.of_route(live.routes.iter().find(|l| l.is_like(route))?.id));
            let new = wanted.of_route(index);
            if old != new {
                let field = format!("{CLASS} of route {}", route.words());
                changes.fields.push(FieldChange { field, old: json!(old), new: json!(new) });
                changes.routes.insert(route.words(), new);
            }
        }
        changes
    }

    /// Returns the field to add to the request for the service.
    pub fn service_field(&self) -> Option<(String, Value)> {
        Some((CLASS.to_owned(), self.service.clone()?))
    }

    /// Returns the new class of a route, if it changes.
    pub fn of_route(&self, route: &RouteChange) -> Option<Option<TrafficClass>> {
        self.routes.get(&route.words()).copied()
    }
}
