//! The option `--class` of services and routes.

use arctic_core::model::TrafficClass;
use clap::Args;

#[derive(Args, Clone)]
pub struct ClassArg {
    /// Share of a full link that the traffic gets. A route's class wins over its service's, and that over DSCP. It has no
    /// effect on connections that use the transport tcp
    #[arg(long, value_name = "CLASS", value_parser = ["realtime", "normal", "background", "none"])]
    pub class: Option<String>,
}

impl ClassArg {
    /// Returns the class if the option was given. `none` is `Some(None)`, which removes a class.
    pub fn given(&self) -> Option<Option<TrafficClass>> {
        self.class.as_deref().map(TrafficClass::from_text)
    }
}
