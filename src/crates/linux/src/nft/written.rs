//! Remembers the nftables tables that were last written, and their fingerprint.
//!
//! nf_tables counts the commits of all programs. If the count shows only this agent's commits, the tables need not be
//! read again.

use super::{content, generation, rewrite::rewrite};
use crate::netlink::Netlink;
use arctic_host::kernel::{Fingerprint, KernelError, Match, Table};

#[derive(Default)]
pub(crate) struct Written {
    /// The nftables tables that the agent last wrote. It is `None` before the first write and after their removal.
    tables: Option<[Table; 2]>,
    /// The value of the kernel's nftables commit counter at which Arctic's tables were last known to be unmodified.
    generation: u32,
    /// The hash (fingerprint) of the nftables tables that the agent wrote, once they have been read back from the
    /// kernel.
    reads_as: Option<Fingerprint>,
}

impl Written {
    pub(crate) fn replace(&mut self, netlink: &Netlink, tables: [Table; 2]) -> Result<(), KernelError> {
        let before = generation(netlink)?;
        rewrite(netlink, &tables)?;
        if self.tables.as_ref() != Some(&tables) {
            self.tables = Some(tables);
            self.reads_as = None;
        }
        // If another program committed in between, the kernel's generation will be higher than this.
        self.generation = following(before);
        Ok(())
    }

    /// Restores Arctic's nftables tables as they were last written, and returns whether that succeeded.
    pub(crate) fn put_back(&self, netlink: &Netlink) -> bool {
        self.tables.as_ref().is_some_and(|tables| rewrite(netlink, tables).is_ok())
    }

    /// Returns whether a rule reads conntrack's counters. The kernel turns those on whenever such a rule is written.
    pub(crate) fn needs_accounting(&self) -> bool {
        let rules = self.tables.iter().flatten().flat_map(|table| &table.chains).flat_map(|chain| &chain.rules);
        rules.flat_map(|rule| &rule.matches).any(|condition| matches!(condition, Match::OriginalPackets(_)))
    }

    pub(crate) fn tables(&self) -> Option<&[Table; 2]> {
        self.tables.as_ref()
    }

    pub(crate) fn remove(&mut self, netlink: &Netlink) -> Result<(), KernelError> {
        *self = Self::default();
        super::remove(netlink)
    }

    /// Returns the hash (fingerprint) of Arctic's two nftables tables in the kernel, or `None` if neither exists.
    pub(crate) fn read(&mut self, netlink: &Netlink) -> Result<Option<Fingerprint>, KernelError> {
        let before = generation(netlink)?;
        let is_ours = self.tables.is_some() && self.generation == before;
        if is_ours && self.reads_as.is_some() {
            return Ok(self.reads_as);
        }
        let found = content::read(netlink)?;
        if generation(netlink)? == before {
            if is_ours {
                self.reads_as = found;
            } else if self.reads_as.is_some() && self.reads_as == found {
                // Other programs changed only their own tables.
                self.generation = before;
            }
        }
        Ok(found)
    }
}

/// Returns the nftables generation after one more commit. The kernel skips 0 when the counter wraps.
fn following(generation: u32) -> u32 {
    generation.wrapping_add(1).max(1)
}
