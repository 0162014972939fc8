//! Reads and compares the classes of services and routes.

use super::{live::LiveService, model::Service, plan::FieldChange, read::Reader, types::Row};
use arctic_core::model::TrafficClass;
use serde_json::{Value, json};

/// The key in a compose file and in the API.
pub(super) const CLASS: &str = "class";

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

/// Returns the classes of a service and its routes that differ from the cluster's. `live` is `None` for a new service.
pub(super) fn class_changes(service: &Service, live: Option<&LiveService>) -> Vec<FieldChange> {
    let mut classes = vec![(CLASS.to_owned(), live.and_then(|live| live.class), service.class)];
    for route in &service.routes {
        let old = live.and_then(|live| live.routes.iter().find(|l| l.is_like(route))?.class);
        classes.push((format!("{CLASS} of route {}", route.words()), old, route.class));
    }
    classes.retain(|(_, old, new)| old != new);
    classes.into_iter().map(|(field, old, new)| FieldChange { field, old: json!(old), new: json!(new) }).collect()
}
