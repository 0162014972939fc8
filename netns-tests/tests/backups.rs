//! A backup is enough to get a host back, and a restored host overwrites nothing newer.
