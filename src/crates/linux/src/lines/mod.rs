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
        let programs = self.line_programs.clone();
        run_with(self.main_table.clone(), "reading the tunnels of the host's lines", move |reader| {
            tunnels::outer_packets(reader.read()?.1, &mut lock(&programs))
        })
    }

    fn read_logical_interfaces(&self) -> BoxFuture<'_, Result<Vec<LogicalInterface>, KernelError>> {
        let attempted = "asking netifd for OpenWrt's interfaces";
        run_with(Arc::default(), attempted, move |()| netifd::interfaces().map_err(|e| failed(attempted, &e)))
    }
}
