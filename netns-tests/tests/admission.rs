//! Only hosts that were let in become members.
