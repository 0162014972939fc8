//! The option `--class` of services and routes.

use arctic_core::model::TrafficClass;
use clap::Args;
use serde_json::{Value, json};

#[derive(Args, Clone)]
pub struct ClassArg {
    /// Share of a full link that the traffic gets. A route's class wins over its service's, and that over DSCP. It has no
    /// effect on connections that use the transport tcp
    #[arg(long, value_name = "CLASS", value_parser = ["realtime", "normal", "background", "none"])]
    pub class: Option<String>,
}

impl ClassArg {
    /// Adds the class to a request body if it was given. `none` becomes null.
    pub fn added_to(&self, mut body: Value) -> Value {
        if let Some(class) = &self.class {
            body["class"] = json!(TrafficClass::from_text(class));
        }
        body
    }
}
