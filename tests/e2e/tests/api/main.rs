//! The HTTP API, the console and the peer port of running nodes.

mod adoption;
mod bad_input;
mod batch_memory;
mod cas;
mod changes;
mod console;
mod examples;
mod expiry;
mod fetch;
mod hot_counter;
mod locks;
mod logs;
mod memory;
mod monitor;
mod older_clients;
mod other_languages;
mod peers;
mod read_only;
mod reconnect;
mod regions;
mod scans;
mod security;
mod siblings;
mod tenants;
mod transactions;
mod value_conditions;
