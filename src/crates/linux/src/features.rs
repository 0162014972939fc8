//! Remembers which optional nftables features the kernel has.
//!
//! Trying one commits a transaction, which makes every running `nft` read the ruleset again. A missing feature is therefore tried
//! again only after a module was loaded, or after the agent has rewritten its tables anyway.

use arctic_host::kernel::KernelError;

pub(crate) enum Feature<T> {
    Unknown,
    Complete(T),
    Incomplete { found: T, modules: Vec<String> },
}

impl<T: Clone> Feature<T> {
    pub(crate) fn get(
        &mut self,
        try_it: impl FnOnce() -> Result<T, KernelError>,
        is_complete: fn(&T) -> bool,
    ) -> Result<T, KernelError> {
        match self {
            Self::Complete(found) => return Ok(found.clone()),
            Self::Incomplete { found, modules } if *modules == loaded_modules() => return Ok(found.clone()),
            _ => {}
        }

        let found = try_it()?;
        *self = if is_complete(&found) {
            Self::Complete(found.clone())
        } else {
            Self::Incomplete { found: found.clone(), modules: loaded_modules() }
        };
        Ok(found)
    }

    pub(crate) fn retry_if_incomplete(&mut self) {
        if matches!(self, Self::Incomplete { .. }) {
            *self = Self::Unknown;
        }
    }
}

fn loaded_modules() -> Vec<String> {
    // A kernel without loadable modules has no such file.
    let listed = std::fs::read_to_string("/proc/modules").unwrap_or_default();
    listed.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}
