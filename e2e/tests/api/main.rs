//! The HTTP API, the console and the peer port of running nodes.

mod adoption;
mod bad_input;
mod batch_memory;
mod cas;
mod console;
mod console_tasks;
mod examples;
mod expiry;
mod locks;
mod logs;
mod memory;
mod older_clients;
mod other_languages;
mod peers;
mod reconnect;
mod scans;
mod security;
mod siblings;
