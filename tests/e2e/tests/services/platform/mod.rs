//! The whole platform as real processes: Nginx, nodes, queue, worker and cache.

mod chain;
mod losses;
mod support;
