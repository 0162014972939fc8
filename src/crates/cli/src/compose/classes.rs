//! Reads and compares the classes of services and routes, and the flags `fail_open` and `direct`.

use super::{live::LiveService, model::Service, plan::FieldChange, read::Reader, types::Row};
use arctic_core::model::{RouteKind, ServiceOptions, TrafficClass};
use serde_json::{Value, json};

/// The key in a compose file and in the API.
pub(super) const CLASS: &str = "class";
pub(super) const FAIL_OPEN: &str = "fail_open";
pub(super) const DIRECT: &str = "direct";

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

/// Leaves out a flag that is off, for the same reason.
pub(super) fn with_flag(mut object: Value, key: &str, is_on: bool) -> Value {
    if is_on {
        object[key] = json!(true);
    }
    object
}

impl Service {
    /// The id of a route is its index in the file's list.
    pub(super) fn options(&self) -> ServiceOptions {
        let routes = || (0..).zip(&self.routes);
        ServiceOptions {
            service: self.class,
            routes: routes().filter_map(|(index, route)| Some((index, route.class?))).collect(),
            kinds: routes().filter(|(_, route)| route.direct).map(|(index, _)| (index, RouteKind::Direct)).collect(),
            fail_open: self.fail_open,
        }
    }
}

/// Returns the options of a service and its routes that differ from the cluster's. `live` is `None` for a new service.
pub(super) fn class_changes(service: &Service, live: Option<&LiveService>) -> Vec<FieldChange> {
    let mut all = vec![
        (CLASS.to_owned(), json!(live.and_then(|live| live.class)), json!(service.class)),
        (FAIL_OPEN.to_owned(), json!(live.is_some_and(|live| live.fail_open)), json!(service.fail_open)),
    ];
    for route in &service.routes {
        let old = live.and_then(|live| live.routes.iter().find(|l| l.is_like(route)));
        all.push((
            format!("{CLASS} of route {}", route.words()),
            json!(old.and_then(|old| old.class)),
            json!(route.class),
        ));
        all.push((
            format!("{DIRECT} of route {}", route.words()),
            json!(old.is_some_and(|old| old.direct)),
            json!(route.direct),
        ));
    }
    all.into_iter()
        .filter(|(_, old, new)| old != new)
        .map(|(field, old, new)| FieldChange { field, old, new })
        .collect()
}
