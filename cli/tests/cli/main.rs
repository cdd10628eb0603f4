//! The `torc` binary, run as a user runs it.

mod commands;
mod demo;
