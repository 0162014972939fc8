//! The tables as they were written last, and how they read.
//!
//! nf_tables counts what anybody commits. Where it has counted our own commits alone, nothing needs to be read again.

use super::{content, generation};
use crate::netlink::Netlink;
use arctic_host::kernel::{Fingerprint, KernelError, Table};

#[derive(Default)]
pub struct Written {
    /// None before the first time, and after they were removed.
    tables: Option<[Table; 2]>,
    /// The count with which they were as written.
    generation: u32,
    /// Known once they were read.
    reads_as: Option<Fingerprint>,
}

impl Written {
    pub fn replace(&mut self, netlink: &Netlink, tables: [Table; 2]) -> Result<(), KernelError> {
        let before = generation(netlink)?;
        super::replace(netlink, &tables)?;
        if self.tables.as_ref() != Some(&tables) {
            (self.tables, self.reads_as) = (Some(tables), None);
        }
        // Of others that came in between the count tells, as it is higher then.
        self.generation = following(before);
        Ok(())
    }

    /// Whether the tables are there again as they were written last.
    pub fn put_back(&self, netlink: &Netlink) -> bool {
        self.tables.as_ref().is_some_and(|tables| super::replace(netlink, tables).is_ok())
    }

    pub fn feed_liveness(&mut self, netlink: &Netlink) -> Result<(), KernelError> {
        super::feed_liveness(netlink)?;
        self.generation = following(self.generation);
        Ok(())
    }

    pub fn remove(&mut self, netlink: &Netlink) -> Result<(), KernelError> {
        *self = Self::default();
        super::remove(netlink)
    }

    /// What both tables hold; absent when neither exists.
    pub fn read(&mut self, netlink: &Netlink) -> Result<Option<Fingerprint>, KernelError> {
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
                // Others wrote tables of their own.
                self.generation = before;
            }
        }
        Ok(found)
    }
}

/// The count after one more commit; it is never 0.
fn following(generation: u32) -> u32 {
    generation.wrapping_add(1).max(1)
}
