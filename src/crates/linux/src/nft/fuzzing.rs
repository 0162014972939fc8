//! Exposes the parsers of nftables responses to the fuzz target, without a netlink socket.

pub use crate::netlink::{Message, Writer, messages};

use super::{Batch, NFGENMSG_BYTES, add_table, content, firewall_check};
use crate::netlink::parse_error;
use arctic_host::kernel::{Barrier, Fingerprint, Table, Taken};

/// Returns the netlink messages that create an nftables table. The kernel lists the table with messages of the same
/// form.
pub fn encode(table: &Table) -> Vec<u8> {
    let mut batch = Batch::new();
    add_table(&mut batch, table);
    batch.writer.bytes
}

/// Parses a fuzzed netlink message both as an error and as a notification.
pub fn read_alone(message: &Message) {
    let _ = parse_error(message).map(|refusal| refusal.of(String::new()));
    let _ = (content::concerns_us(message), content::is_deletion_of_our_table(message));
}

/// Returns the hash (fingerprint) of the nftables tables that the given netlink messages list.
pub fn fingerprint(listed: &[Message]) -> Fingerprint {
    content::fingerprint(listed)
}

/// Checks the firewall of a simulated host whose kernel serves every dump request from these messages.
pub fn barriers(listed: &[Message], taken: &Taken) -> Vec<Barrier> {
    let dump = |request: u16, _family: u8, filter: &[u8]| {
        // The number of each NEW message is one below that of its GET request.
        let answers = |message: &&Message| {
            let attributes = message.payload.get(NFGENMSG_BYTES..).unwrap_or_default();
            message.kind & 0xff == request - 1 && attributes.starts_with(filter)
        };
        Ok(listed.iter().filter(answers).cloned().collect())
    };
    firewall_check::find_in(&dump, taken).expect("these dumps cannot fail")
}
