//! Settings and reloads do what they say.
