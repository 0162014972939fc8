//! Routed traffic never leaves in clear by accident.
