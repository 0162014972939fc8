//! A connection is accepted only if it can be carried.
