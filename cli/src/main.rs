//! The `torc` binary: parses the command line and dispatches. Names of commands and flags are an interface.

mod commands;
mod support;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::commands::{
    auth, autoscale, backup, batch, bench, bucket, changes, compact, completions, config, context,
    delete, demo, expire, export, get, health, import, incr, lock, ls, man, mirror, pki, put,
    rates, repair, restore, ring, serve, snapshot, status, token, top, txn, upgrade, verify, watch,
    worker,
};
use crate::support::connect::{self, AccessArgs};
use crate::support::runtime::block_on;
use crate::support::{VERSION, contexts, errors, help, target, transfer};

/// Also used by RocksDB. Requests make many small, short-lived allocations on several threads, for which the system
/// allocator takes locks and is slower.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const AFTER_HELP: &str = "Run `torc help COMMAND` for a command's options, or `torc demo` to try torc on this machine.\n\n\
    Exit codes: 0 success, 1 refused or not found, 2 usage error, 3 cluster unreachable or no quorum.";

#[derive(Debug, Parser)]
#[command(name = "torc", version = VERSION, about = "A leaderless, replicated key-value store", after_help = AFTER_HELP)]
#[command(arg_required_else_help = true, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    access: AccessArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local demo cluster; Ctrl-C stops it
    Demo(demo::args::DemoArgs),
    /// Benchmark the throughput, latency, availability and staleness of torc and other stores
    Bench(bench::args::BenchArgs),
    /// Run a node
    Serve(Box<serve::ServeArgs>),
    /// Consume queued writes from RabbitMQ and apply them to the cluster
    Worker(worker::WorkerArgs),
    /// Scale node and worker containers with the load
    Autoscale(Box<autoscale::AutoscaleArgs>),
    /// Print a key's value
    Get(get::GetArgs),
    /// Store a value from an argument, a file or standard input
    Put(put::PutArgs),
    /// Delete keys; missing keys are not an error
    #[command(visible_alias = "rm")]
    Delete(delete::DeleteArgs),
    /// Add to a counter and print the new value
    Incr(incr::IncrArgs),
    /// Change when a key expires, and keep its value
    Expire(expire::ExpireArgs),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// List keys; an ordered bucket lists them sorted
    Ls(ls::ListArgs),
    /// Print a key, or the keys with a prefix, and then each change
    Watch(watch::WatchArgs),
    /// Print a bucket's keys and then its changes, as JSON Lines that `torc batch` applies
    Changes(changes::ChangesArgs),
    /// Copy a bucket to another bucket or cluster, and keep the copy current
    Mirror(Box<mirror::MirrorArgs>),
    /// Run a batch of operations (JSON Lines or a JSON array) from a file or standard input
    Batch(batch::BatchArgs),
    /// Run operations on several keys of a linearizable bucket as one transaction
    Txn(txn::TxnArgs),
    /// Show cluster health, current problems and failure tolerance
    Status(status::StatusArgs),
    /// Show the busiest keys and partitions, and the slowest operations
    Top(top::TopArgs),
    /// Inspect and change the ring
    #[command(subcommand)]
    Ring(ring::RingCommand),
    /// Monitor and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Compare the replicas of a key
    Verify(verify::VerifyArgs),
    /// Run anti-entropy repair on a node now; it also runs continuously in the background
    Repair(repair::RepairArgs),
    /// Show and change the limits of repair, hint delivery and ring changes
    #[command(subcommand)]
    Rates(rates::RatesCommand),
    /// Compact now to free the disk space of deleted and overwritten data
    Compact(compact::CompactArgs),
    /// List, create, update and delete buckets
    #[command(subcommand)]
    Bucket(bucket::BucketCommand),
    /// Check whether a node is ready; for container health checks
    Health(health::HealthArgs),
    /// Import another store's export, then verify every key
    Import(Box<import::ImportArgs>),
    /// Export a bucket as JSON Lines, which `torc import` accepts
    Export(export::ExportArgs),
    /// Take, list and delete snapshots: the state of buckets at one instant
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Back up once or continuously, and list, verify and prune backups
    #[command(subcommand)]
    Backup(Box<backup::BackupCommand>),
    /// Restore a backup into a cluster of any size
    Restore(Box<restore::RestoreArgs>),
    /// Show or check configuration files
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Create a certificate authority and issue node certificates
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Create, list, rotate and revoke API tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Save the addresses and credentials of clusters, and switch between them
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Print shell completions
    Completions(completions::CompletionsArgs),
    /// Write man pages to a directory
    Man(man::ManArgs),
}

fn main() -> ExitCode {
    let report = |error| errors::report(&error, connect::context_in_use());
    if lock::guard::is_this_process() {
        return block_on(lock::guard::run()).unwrap_or_else(report);
    }
    torc_node::transport::Build::set_binary(VERSION);
    let command = || contexts::with_defaults(Cli::command());
    // Parsing also fails for `--help`. Only then is the grouped list of commands worth rendering.
    let mut definition = command();
    let matches = definition
        .try_get_matches_from_mut(std::env::args_os())
        .unwrap_or_else(|_| help::with_groups(command()).get_matches());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    connect::set_flags(cli.access);
    let checked = if target::set(&definition, &matches) {
        block_on(async { target::check().await.map(|()| ExitCode::SUCCESS) })
    } else {
        Ok(ExitCode::SUCCESS)
    };
    drop(definition);
    let code = checked
        .and_then(|_| run(cli.command))
        .unwrap_or_else(report);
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
        Command::Get(args) => block_on(get::run(args)),
        Command::Put(args) => block_on(put::run(args)),
        Command::Delete(args) => block_on(delete::run(args)),
        Command::Incr(args) => block_on(incr::run(args)),
        Command::Expire(args) => block_on(expire::run(args)),
        Command::Lock(args) => block_on(lock::run(args)),
        Command::Ls(args) => block_on(ls::run(args)),
        Command::Watch(args) => block_on(watch::run(args)),
        Command::Changes(args) => block_on(changes::run(args)),
        Command::Mirror(args) => block_on(mirror::run(*args)),
        Command::Batch(args) => block_on(batch::run(args)),
        Command::Txn(args) => block_on(txn::run(args)),
        Command::Status(args) => block_on(status::run(args)),
        Command::Top(args) => block_on(top::run(args)),
        Command::Ring(command) => block_on(ring::run(command)),
        Command::Upgrade(command) => block_on(upgrade::run(command)),
        Command::Verify(args) => block_on(verify::run(args)),
        Command::Repair(args) => block_on(repair::run(args)),
        Command::Rates(command) => block_on(rates::run(command)),
        Command::Compact(args) => block_on(compact::run(args)),
        Command::Bucket(command) => block_on(bucket::run(command)),
        Command::Health(args) => block_on(health::run(args, serve::container_http_address)),
        Command::Import(args) => block_on(import::run(*args)),
        Command::Export(args) => transfer::block_on(export::run(args)),
        Command::Snapshot(command) => block_on(snapshot::run(command)),
        Command::Backup(command) => transfer::block_on(backup::run(*command)),
        Command::Restore(args) => transfer::block_on(restore::run(*args)),
        Command::Config(command) => config::run(&command),
        Command::Token(command) => block_on(token::run(command)),
        Command::Auth(command) => block_on(auth::run(command)),
        Command::Context(command) => context::run(command),
        Command::Pki(command) => pki::run(command),
        Command::Completions(args) => completions::run(&args, Cli::command()),
        Command::Man(args) => man::run(&args, Cli::command()),
    }
}

#[cfg(test)]
mod tests {
    use torc_client::Quorum;

    use super::*;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn node_flag_accepts_a_list() {
        let cli = Cli::try_parse_from(["torc", "get", "k", "--node", "a:1,b:2", "-r", "2"])
            .expect("valid");
        let Command::Get(get) = cli.command else {
            panic!("not get")
        };
        assert_eq!(get.data.node, ["a:1", "b:2"]);
        assert_eq!(get.r, Some(Quorum::Count(2)));
    }

    #[test]
    fn conflicting_or_invalid_flags_are_rejected() {
        for bad in [
            &["torc", "serve", "--bootstrap", "--join", "a:1"][..],
            &["torc", "put", "k", "v", "--file", "f"],
            &["torc", "get", "k", "-r", "0"],
            &["torc", "put", "k", "v", "--ttl", "30x"],
            &["torc", "demo", "--nodes", "0"],
            &["torc", "demo", "--nodes", "3", "ls"],
        ] {
            assert!(Cli::try_parse_from(bad).is_err(), "{bad:?}");
        }
    }
}
