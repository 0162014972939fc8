//! What Arctic has acknowledged is delivered.
