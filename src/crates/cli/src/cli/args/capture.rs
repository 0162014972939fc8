//! The arguments of `arctic capture`.

use arctic_core::model::{DeliveryMode, TcpCapture};
use clap::{Subcommand, builder::PossibleValuesParser};

#[derive(Subcommand, Clone)]
pub enum CaptureCommand {
    /// Show the host's capture and delivery modes, and the rules that its firewall lacks
    Get,
    /// Set the host's capture mode, its delivery mode, or both
    ///
    /// With forward, the host's forward rules decide which clients may connect, as they do for UDP. With input, those
    /// rules do not apply to TCP, and the input chain must accept it. Use --dry-run first to see the missing rules.
    Set {
        /// Hook at which the firewall judges a client's new connection
        #[arg(value_name = "MODE", required_unless_present = "delivery")]
        #[arg(value_parser = PossibleValuesParser::new(TcpCapture::ALL.map(TcpCapture::text)))]
        mode: Option<String>,
        /// Hook at which the firewall judges the TCP that this host delivers for other sites
        ///
        /// With forward, the forward and input rules decide, and see the client's real address. With output, they do not
        /// apply to TCP, and see UDP under an alias.
        #[arg(long, value_name = "MODE")]
        #[arg(value_parser = PossibleValuesParser::new(DeliveryMode::ALL.map(DeliveryMode::text)))]
        delivery: Option<String>,
    },
}
