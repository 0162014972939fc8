//! `arctic agent …` (operations.md §5): checks, installs, reloads and removes the agent on this host.

pub mod boot_guard;
pub mod check;
pub mod install;
pub mod running;
mod service_user;
pub mod systemd;
