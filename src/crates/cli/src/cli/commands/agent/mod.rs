//! `arctic agent …` (operations.md §5): checks, installs, reloads and removes the agent on this host.

pub(super) mod boot_guard;
pub(super) mod check;
pub(crate) mod install;
pub(super) mod running;
mod saved_data;
mod service_user;
pub(crate) mod systemd;
