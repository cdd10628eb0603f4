//! The server's async runtime, which must stay responsive while a hung disk blocks one of its threads.
//!
//! Shards read cached blocks, and write without an fsync, on the runtime's own threads.

use std::num::NonZero;
use std::time::Duration;
use std::{env, io, thread};

use tokio::runtime::{Builder, Runtime};
use torc_node::config::Durability;

/// Number of tasks that a busy thread runs before it polls sockets and timers again: enough for the node to process a
/// batch of requests before it reads the next. Tokio's default of 61 splits batches.
const EVENT_INTERVAL: u32 = 255;
const WAKE_INTERVAL: Duration = Duration::from_millis(200);
/// Scripts run on these threads. Without optimization, their deepest JSON document needs more than the default of 2 MiB.
const STACK_BYTES: usize = 8 << 20;

pub(crate) fn start(durability: Durability) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().event_interval(EVENT_INTERVAL);
    builder.thread_stack_size(STACK_BYTES);
    if durability != Durability::Fsync
        && env::var_os("TOKIO_WORKER_THREADS").is_none()
        && thread::available_parallelism().map_or(1, NonZero::get) == 1
    {
        builder.worker_threads(2);
    }
    let runtime = builder.build()?;
    // If the blocked thread was the one that polled sockets and timers, the idle ones sleep until a task arrives from
    // outside the runtime.
    let handle = runtime.handle().clone();
    let wake = move || {
        loop {
            thread::sleep(WAKE_INTERVAL);
            handle.spawn(async {});
        }
    };
    thread::Builder::new()
        .name("torc-wake".into())
        .spawn(wake)?;
    Ok(runtime)
}
