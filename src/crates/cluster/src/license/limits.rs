use super::{LicenseDocument, features_of};
use arctic_core::model::{Code, Refused, ServiceBody};

/// Checks of whether an API request is within the limits and features of the license (licensing.md §5).
impl LicenseDocument {
    /// Checks the license's limit on peers. `used_after` is the number of trusted peers, including the local peer, if
    /// the request is granted.
    pub fn check_nodes(&self, used_after: usize) -> Result<(), Refused> {
        check_limit("node", self.max_nodes(), used_after, Code::NodeLimitExceeded)
    }
    /// Checks the license's limit on services. `used_after` is the number of services in the cluster if the request is
    /// granted.
    pub fn check_services(&self, used_after: usize) -> Result<(), Refused> {
        check_limit("service", self.max_services(), used_after, Code::ServiceLimitExceeded)
    }
    pub fn check_feature(&self, feature: &str) -> Result<(), Refused> {
        if self.features().allows(feature) {
            return Ok(());
        }
        let text = format!("the license does not include the feature {feature}");
        Err(Refused::new(Code::LicenseFeatureDisabled, text))
    }
    /// Checks that the license includes every feature that the service needs.
    pub fn check_features_of(&self, service: &ServiceBody) -> Result<(), Refused> {
        features_of(service).try_for_each(|feature| self.check_feature(feature))
    }
}

fn check_limit(what: &str, max: u32, used_after: usize, code: Code) -> Result<(), Refused> {
    if used_after <= max as usize {
        return Ok(());
    }
    Err(Refused::new(code, format!("{what} limit exceeded: the license allows {max} {what}s")))
}
