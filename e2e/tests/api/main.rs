//! The HTTP API, the console and the peer port of running nodes.

mod adoption;
mod bad_input;
mod batch_memory;
mod cas;
mod console;
mod console_tasks;
mod examples;
mod expiry;
mod logs;
mod memory;
mod older_clients;
mod peers;
mod scans;
mod security;
mod siblings;
