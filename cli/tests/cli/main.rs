//! The `torc` binary, run as a user runs it.

mod changes;
mod commands;
mod demo;
