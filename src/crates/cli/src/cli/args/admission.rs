//! The arguments of the commands that decide which hosts may join the cluster.

use arctic_core::wire::record::AdmissionMode;
use clap::{Args, builder::PossibleValuesParser};

#[derive(Args, Clone)]
pub struct AdmissionArgs {
    /// Admission mode to set: "license" admits every host that has the license, and "approval" requires an operator's
    /// consent
    #[arg(value_name = "MODE", value_parser = PossibleValuesParser::new(AdmissionMode::ALL.map(AdmissionMode::text)))]
    pub mode: Option<String>,
}

#[derive(Args, Clone)]
pub struct WaitingHostArgument {
    /// Id or name of the host that is waiting for approval, as `arctic peers pending` shows it
    #[arg(value_name = "HOST")]
    pub host: String,
}
