//! The real `arctic` program against an agent of canned answers: every command, its output, exit codes and files.

mod access;
mod agents;
mod applying;
mod commands;
mod compose;
mod failures;
mod fake;
mod files;
mod host;
mod inputs;
mod own_license;
mod table;
mod top;
mod up;
mod verbs;
