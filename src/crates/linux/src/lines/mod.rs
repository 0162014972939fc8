//! Implements `kernel::Lines` for Linux.

mod netifd;
mod programs;
mod tunnels;

pub use programs::Programs;

use super::{LinuxKernel, failed, lock, run_with};
use arctic_host::kernel::{BoxFuture, KernelError, Lines, LogicalInterface, OuterPackets};
use std::sync::Arc;

impl Lines for LinuxKernel {
    fn read_outer_packets(&self) -> BoxFuture<'_, Result<Vec<OuterPackets>, KernelError>> {
        let main_table = self.main_table.clone();
        run_with(self.line_programs.clone(), "reading the tunnels of the host's lines", move |programs| {
            // The search for programs may be slow, so it must not keep others from reading the table.
            let (mut found, served) = tunnels::outer_packets(lock(&main_table).read()?.1)?;
            found.extend(programs.outer_packets(&served));
            Ok(found.into_iter().collect())
        })
    }

    fn read_logical_interfaces(&self) -> BoxFuture<'_, Result<Vec<LogicalInterface>, KernelError>> {
        let attempted = "asking netifd for OpenWrt's interfaces";
        run_with(Arc::default(), attempted, move |()| netifd::interfaces().map_err(|e| failed(attempted, &e)))
    }
}
