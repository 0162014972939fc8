//! Checks the Linux capabilities of a process (capabilities(7)).

/// These capability numbers come from `linux/capability.h`.
pub const NET_ADMIN: u32 = 12;
pub const NET_RAW: u32 = 13;

/// Returns whether a process has an effective capability. `status` is the content of its `/proc/PID/status`.
pub fn has(status: &str, capability: u32) -> bool {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0);
    effective >> capability & 1 == 1
}
