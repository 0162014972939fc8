//! The arguments of `arctic capture`.

use arctic_core::model::TcpCapture;
use clap::{Subcommand, builder::PossibleValuesParser};

#[derive(Subcommand, Clone)]
pub enum CaptureCommand {
    /// Show the host's capture mode, and the rules that its firewall lacks
    Get,
    /// Set the host's capture mode
    ///
    /// With forward, the host's forward rules decide which clients may connect, as they do for UDP. With input, those
    /// rules do not apply to TCP, and the input chain must accept it. Use --dry-run first to see the missing rules.
    Set {
        /// Hook at which the firewall judges a client's new connection
        #[arg(value_name = "MODE", value_parser = PossibleValuesParser::new(TcpCapture::ALL.map(TcpCapture::text)))]
        mode: String,
    },
}
