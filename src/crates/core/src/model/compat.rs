//! The parts of the data model that exist only for compatibility with the old release 963e031.

/// Release 963e031 does not know the transport `auto`. Records therefore store it as `tcp` with the flag `any_transport`,
/// and an agent of that release carries such a service over TCP.
pub(super) mod recorded_transport {
    use crate::model::Transport;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Recorded {
        transport_type: Transport,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        any_transport: bool,
    }

    pub fn serialize<S: Serializer>(transport: &Transport, s: S) -> Result<S::Ok, S::Error> {
        let any_transport = *transport == Transport::Auto;
        let transport_type = if any_transport { Transport::Tcp } else { *transport };
        Recorded { transport_type, any_transport }.serialize(s)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Transport, D::Error> {
        let Recorded { transport_type, any_transport } = Recorded::deserialize(d)?;
        Ok(if any_transport { Transport::Auto } else { transport_type })
    }
}
