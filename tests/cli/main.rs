//! Runs the real `arctic` program against a fake agent, and tests every command's output, exit codes and files.

mod access;
mod agents;
mod applying;
mod commands;
mod compose;
mod dashboard;
mod failures;
mod fake;
mod files;
mod host;
mod inputs;
mod own_license;
mod restricted;
mod table;
mod top;
mod up;
mod verbs;
