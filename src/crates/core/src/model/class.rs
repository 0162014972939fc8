//! The classes by which a session shares its paths among its flows.

use super::text::json_words;

json_words! {
    /// The priority of a flow when the network path is saturated. The classes are listed with the most urgent first.
    #[derive(Default)]
    pub enum TrafficClass {
        Realtime, "realtime";
        #[default]
        Normal, "normal";
        Background, "background";
    }
}

impl TrafficClass {
    /// Returns the class that a DSCP value asks for (RFC 4594 and RFC 8622).
    pub fn of_dscp(dscp: u8) -> Self {
        match dscp {
            // CS4, AF41 to AF43, CS5, VOICE-ADMIT, EF, CS6 and CS7.
            32 | 34 | 36 | 38 | 40 | 44 | 46 | 48 | 56 => Self::Realtime,
            // LE and CS1.
            1 | 8 => Self::Background,
            _ => Self::Normal,
        }
    }
}
