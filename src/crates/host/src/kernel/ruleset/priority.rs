//! The hook priorities of Arctic's base chains, in the order in which they run.

/// Precedes the chains of every other program.
pub(crate) const EARLIEST: i32 = i32::MIN + 1;
/// Precedes conntrack, and the chains in which other programs filter, overwrite marks or offload flows.
pub(crate) const FIRST: i32 = -350;
pub(crate) const AFTER_CONNTRACK: i32 = -199;
pub(crate) const BEFORE_MANGLE: i32 = -160;
pub(crate) const BEFORE_DSTNAT: i32 = -100 - UNNAMED_DISTANCE;
pub(crate) const FILTER: i32 = 0;
/// Follows the chains in which other programs mark packets, and precedes the reverse-path check of firewalld at 10.
pub(crate) const BEFORE_REVERSE_PATH: i32 = 5;
/// Follows the filter and mangle chains of other programs, and precedes source NAT.
pub(crate) const DELIVERED: i32 = SRCNAT - UNNAMED_DISTANCE - 2;
pub(crate) const SRCNAT: i32 = 100;
pub(crate) const BEFORE_CAPTURE: i32 = CAPTURE - 1;
/// Capture must see the destination after NAT, and set the fwmark after other programs, which often overwrite all of it.
pub(crate) const CAPTURE: i32 = LAST - 4;
pub(crate) const AFTER_CAPTURE: i32 = CAPTURE + 2;
/// Precedes only the confirmation of conntrack's entry.
pub(crate) const LAST: i32 = i32::MAX - 1;

/// nft prints a priority that is closer than this to a standard one by that one's name. Version 1.1 does so for `srcnat` in the
/// input hook and for `dstnat` in the output hook, which version 1.0 cannot read, so chains in those hooks keep this distance.
pub(crate) const UNNAMED_DISTANCE: i32 = 11;
