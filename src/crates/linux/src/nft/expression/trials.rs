//! The expressions for the trials of forwarded flows (`kernel/ruleset/trials.rs` of `arctic-host`).

use super::{CMP_NEQ, DEST, Expressions, META_L4PROTO, REG_1, REG_2, REG32_01, REG32_02, SOURCE, TRANSPORT_HEADER};
use arctic_host::kernel::{Family, FlowKey};

const META_IIF: u32 = 4;
/// The conntrack keys of the source port and the destination port, each with its offset in the transport header.
const CT_PORTS: [(u32, u32); 2] = [(11, 0), (12, 2)];
const CT_DEST_V4: u32 = 20;
const CT_DEST_V6: u32 = 22;
/// The registers that follow two IPv6 addresses.
const REG_3: u32 = 3;
const REG32_09: u32 = 17;

impl Expressions {
    pub(super) fn forwarded(&mut self) {
        self.meta(META_IIF, REG_1);
        self.compare(CMP_NEQ, &[0; 4]);
    }

    pub(super) fn look_up_flow(&mut self, key: FlowKey, set: &str, inverted: bool) {
        self.flow_key(key);
        self.lookup(set, inverted);
    }

    pub(super) fn note_flow(&mut self, key: FlowKey, set: &str) {
        self.flow_key(key);
        self.update_set(set, None);
    }

    pub(super) fn restore_addresses(&mut self, family: Family) {
        self.family(family);
        self.opener(family);
        self.write_address(family, SOURCE);
        self.original(if family == Family::V4 { CT_DEST_V4 } else { CT_DEST_V6 });
        self.write_address(family, DEST);
    }

    pub(super) fn restore_ports(&mut self) {
        for (key, offset) in CT_PORTS {
            self.original(key);
            self.expression("payload", |w| {
                w.be32(5, REG_1);
                w.be32(2, TRANSPORT_HEADER);
                w.be32(3, offset);
                w.be32(4, 2);
                // The kernel lists the three attributes of the checksum even if it updates none.
                [6, 7, 8].into_iter().for_each(|kind| w.be32(kind, 0));
            });
        }
    }

    fn flow_key(&mut self, FlowKey { family, has_port }: FlowKey) {
        let [server, protocol, port] = match family {
            Family::V4 => [REG32_01, REG32_02, REG32_02 + 1],
            Family::V6 => [REG_2, REG_3, REG32_09],
        };

        self.family(family);
        self.opener(family);
        self.address(server, family, DEST);
        if has_port {
            self.meta(META_L4PROTO, protocol);
            self.payload(port, TRANSPORT_HEADER, 2, 2);
        }
    }
}
