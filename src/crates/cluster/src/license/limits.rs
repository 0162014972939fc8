use super::{LicenseDocument, features_of};
use arctic_core::model::{Code, Refused, ServiceBody};

/// Whether a request is within the terms of the license (licensing.md §5).
impl LicenseDocument {
    /// `used_after`: trusted peers that are not removed, the local one included, once the request is granted.
    pub fn check_nodes(&self, used_after: usize) -> Result<(), Refused> {
        check_limit("node", self.max_nodes(), used_after, Code::NodeLimitExceeded)
    }
    /// `used_after`: services in the cluster once the request is granted.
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
    /// Whether the license includes every feature that the service asks for.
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
