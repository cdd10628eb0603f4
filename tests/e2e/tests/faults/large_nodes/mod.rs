//! Nodes that store ten times their memory catch up at the cost of what they missed, while writes never pause.

#![allow(clippy::print_stdout, reason = "reports the measurements")]

mod data;
mod long;
mod reads;
mod replicas;
