//! The one binary of torc: server, client, administration and demo.
//!
//! Parses, calls, prints. What it does stands in `torc-node` and `torc-client`; only the demo's handling of
//! processes is at home here.

mod args;
mod atomic;
mod autoscale;
mod backup;
mod bench;
mod bucket;
mod change;
mod compact;
mod config;
mod connect;
mod context;
mod demo;
mod escape;
mod exit;
mod generate;
mod health;
mod import;
mod keys;
mod lock;
mod output;
mod pki;
mod reconnect;
mod records;
mod recover;
mod repair;
mod ring;
mod scan;
mod serve;
mod serve_runtime;
mod siblings;
mod status;
mod token;
mod upgrade;
mod verify;
mod worker;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, FromArgMatches as _};
use tikv_jemallocator::Jemalloc;

use crate::args::{Cli, Command};

/// Serves RocksDB too. Requests make many small and short-lived pieces of memory on several threads, for which the
/// system's allocator takes locks and time (docs/performance.md).
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The release and the commit.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");

fn main() -> ExitCode {
    if lock::guard::is_this_process() {
        return block_on(lock::guard::run()).unwrap_or_else(|error| exit::report(&error));
    }
    torc_node::transport::Build::set_binary(VERSION);
    let matches = context::with_defaults(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    connect::set_flags(cli.access);
    let code = run(cli.command).unwrap_or_else(|error| exit::report(&error));
    torc_node::logs::flush();
    code
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Serve(args) => serve::run(&args),
        Command::Worker(args) => worker::run(args),
        Command::Autoscale(args) => autoscale::run(*args),
        Command::Demo(args) => demo::run(args),
        Command::Bench(args) => block_on(bench::run(args)),
        Command::Get(args) => block_on(keys::get(args)),
        Command::Put(args) => block_on(keys::put(args)),
        Command::Delete(args) => block_on(keys::delete(args)),
        Command::Incr(args) => block_on(atomic::incr(args)),
        Command::Expire(args) => block_on(atomic::expire(args)),
        Command::Lock(args) => block_on(lock::run(args)),
        Command::Ls(args) => block_on(scan::list(args)),
        Command::Watch(args) => block_on(scan::watch(args)),
        Command::Batch(args) => block_on(keys::batch(args)),
        Command::Status(args) => block_on(status::run(args)),
        Command::Ring(args) => block_on(ring::run(args.command)),
        Command::Upgrade(command) => block_on(upgrade::run(command)),
        Command::Verify(args) => block_on(verify::run(args)),
        Command::Repair(args) => block_on(repair::run(args)),
        Command::Compact(args) => block_on(compact::run(args)),
        Command::Bucket(args) => block_on(bucket::run(args.command)),
        Command::Health(args) => block_on(health::run(args)),
        Command::Import(args) => block_on(import::run(*args)),
        Command::Export(args) => backup::block_on(backup::export(args)),
        Command::Backup(command) => backup::block_on(backup::run(*command)),
        Command::Restore(args) => backup::block_on(backup::restore(*args)),
        Command::Config(args) => config::run(&args.command),
        Command::Token(command) => block_on(token::run(command)),
        Command::Auth(command) => block_on(token::auth(command)),
        Command::Context(command) => context::run(command),
        Command::Pki(args) => pki::run(args.command),
        Command::Completions { shell } => generate::completions(shell),
        Command::Man { out } => generate::man(&out),
    }
}

/// One request at a time needs one thread.
fn block_on(work: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(work)
}
