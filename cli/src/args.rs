//! The command line. Names of commands and flags are an interface.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use torc_client::Quorum;

pub(crate) use self::demo::{DemoArgs, DemoCommand, DemoNode, DemoTarget, ShowArgs};
use crate::bench::args::BenchArgs;
use crate::status::StatusArgs;

mod demo;

pub(crate) const DATA_DEFAULT: &str = "127.0.0.1:8081";
const ADMIN_DEFAULT: &str = "127.0.0.1:9081";

const EXIT_CODES: &str = "Exit codes: 0 success, 1 refused or not found, 2 usage error, 3 cluster unreachable or no quorum.";

const COMPLETIONS: &str = "To install the completions:\n  \
    bash:  torc completions bash > ~/.local/share/bash-completion/completions/torc\n  \
    fish:  torc completions fish > ~/.config/fish/completions/torc.fish\n  \
    zsh:   torc completions zsh > DIR/_torc, where DIR is in $fpath";

#[derive(Debug, Parser)]
#[command(name = "torc", version = crate::VERSION, about = "A leaderless, replicated key-value store", after_help = EXIT_CODES)]
#[command(arg_required_else_help = true, propagate_version = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) access: crate::connect::AccessArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local demo cluster; Ctrl-C stops it
    Demo(DemoArgs),
    /// Benchmark the throughput, latency, availability and staleness of torc and other stores
    Bench(BenchArgs),
    /// Run a node
    Serve(Box<ServeArgs>),
    /// Consume queued writes from RabbitMQ and apply them to the cluster
    Worker(WorkerArgs),
    /// Scale node and worker containers with the load
    Autoscale(Box<crate::autoscale::AutoscaleArgs>),
    /// Print a key's value
    Get(GetArgs),
    /// Store a value from an argument, a file or standard input
    Put(PutArgs),
    /// Delete keys; missing keys are not an error
    #[command(visible_alias = "rm")]
    Delete(DeleteArgs),
    /// Add to a counter and print the new value
    Incr(crate::atomic::IncrArgs),
    /// Change when a key expires, and keep its value
    Expire(crate::atomic::ExpireArgs),
    /// Run a command while holding a lock
    Lock(crate::lock::LockArgs),
    /// List keys; an ordered bucket lists them sorted
    Ls(crate::scan::ListArgs),
    /// Print a key, or the keys with a prefix, and then each change
    Watch(crate::scan::WatchArgs),
    /// Run a batch of operations (JSON Lines or a JSON array) from a file or standard input
    Batch(BatchArgs),
    /// Show cluster health, current problems and failure tolerance
    Status(StatusArgs),
    /// Inspect and change the ring
    Ring(RingArgs),
    /// Monitor and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(crate::upgrade::UpgradeCommand),
    /// Compare the replicas of a key
    Verify(VerifyArgs),
    /// Run anti-entropy repair on a node now; it also runs continuously in the background
    Repair(RepairArgs),
    /// Compact now to free the disk space of deleted and overwritten data
    Compact(crate::compact::CompactArgs),
    /// List, create, update and delete buckets
    Bucket(BucketArgs),
    /// Check whether a node is ready; for container health checks
    Health(HealthArgs),
    /// Import another store's export, then verify every key
    Import(Box<crate::import::ImportArgs>),
    /// Export a bucket as JSON Lines, which `torc import` accepts
    Export(crate::backup::ExportArgs),
    /// Create, list, verify and prune backups
    #[command(subcommand)]
    Backup(Box<crate::backup::BackupCommand>),
    /// Restore a backup into a cluster of any size
    Restore(Box<crate::backup::RestoreArgs>),
    /// Show or check configuration files
    Config(ConfigArgs),
    /// Create a certificate authority and issue node certificates
    Pki(crate::pki::PkiArgs),
    /// Create, list and revoke API tokens
    #[command(subcommand)]
    Token(crate::token::TokenCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(crate::token::AuthCommand),
    /// Save the addresses and credentials of clusters, and switch between them
    #[command(subcommand)]
    Context(crate::context::ContextCommand),
    /// Print shell completions
    #[command(after_help = COMPLETIONS)]
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Write man pages to a directory
    Man {
        /// Output directory; created if missing
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

/// How results are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// Machine-readable JSON
    Json,
}

/// Where keys are asked for.
#[derive(Debug, Args)]
pub(crate) struct DataArgs {
    /// Data address of a node; separate several with commas to use them in turn
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    pub(crate) node: Vec<String>,
    /// Bucket name
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
    /// Timeout of each request, such as 500ms or 5s [default: 2s; 10s for import and export]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) deadline: Option<Duration>,
}

/// Where the cluster is asked for.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Admin address of a node; separate several with commas to use the first that responds
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_ADMIN_URL", default_value = ADMIN_DEFAULT)]
    pub(crate) admin: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// What a write may ask for.
#[derive(Debug, Args)]
pub(crate) struct WriteArgs {
    /// Replicas to wait for: one, quorum, all, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) w: Option<Quorum>,
    /// Use a sloppy quorum: the next nodes on the ring substitute for replicas that are down
    #[arg(long)]
    pub(crate) sloppy: bool,
    /// Wait for fsync, regardless of the nodes' durability setting
    #[arg(long)]
    pub(crate) fsync: bool,
    /// Context from an earlier read or write; this write is ordered after it and replaces the siblings that it read
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) context: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Key (arbitrary bytes)
    pub(crate) key: OsString,
    /// Replicas to wait for: one, quorum, all, or a number [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) r: Option<Quorum>,
    /// Write the value to this file instead of standard output
    #[arg(long, short, value_name = "FILE", conflicts_with = "output")]
    pub(crate) file: Option<PathBuf>,
    /// Output format; json adds the version and the context
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// Key (arbitrary bytes)
    pub(crate) key: OsString,
    /// Value; read from standard input if omitted or `-`
    pub(crate) value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, short, value_name = "FILE", conflicts_with = "value")]
    pub(crate) file: Option<PathBuf>,
    /// Time to live, such as 30s, 10m or 7d [default: the bucket's]
    #[arg(long, value_name = "TIME", value_parser = time_to_live)]
    pub(crate) ttl: Option<Duration>,
    /// Apply --ttl only to a new key; an existing one keeps its expiry (linearizable buckets)
    #[arg(long)]
    pub(crate) keep_ttl: bool,
    /// Content type to store with the value
    #[arg(long, value_name = "TYPE")]
    pub(crate) content_type: Option<String>,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    #[command(flatten)]
    pub(crate) atomic: crate::atomic::AtomicArgs,
    /// Output format; json prints the version and the context, text prints nothing
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// Keys (arbitrary bytes)
    #[arg(required = true)]
    pub(crate) keys: Vec<OsString>,
    /// Delete all keys that begin with each KEY, in an ordered bucket
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Do not ask for confirmation of --prefix
    #[arg(long, short, requires = "prefix")]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
    #[command(flatten)]
    pub(crate) atomic: crate::atomic::AtomicArgs,
    #[command(flatten)]
    pub(crate) data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BatchArgs {
    /// File of operations, such as {"op":"put","key":"k","value":"v"} [default: standard input]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) data: DataArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RingArgs {
    #[command(subcommand)]
    pub(crate) command: RingCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// Show the members and their shares of the ring
    Show(AdminArgs),
    /// Preview the data movement of ring changes without applying them
    Plan(PlanArgs),
    /// Apply several ring changes at once
    Commit {
        /// Changes, such as leave:node-3 reweigh:node-1=200; see `torc ring plan --help`
        #[arg(required = true, value_name = "CHANGE")]
        changes: Vec<String>,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Abort the running ring change
    Abort {
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Show the progress of the running ring change until it ends
    Follow(AdminArgs),
    /// Decommission a node: it transfers its data, leaves the ring and exits
    Leave {
        /// Name or id of the node
        node: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Remove a node that is permanently down
    Remove {
        /// Name or id of the node
        node: String,
        /// Accept the loss of data that only this node holds
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Continue with the surviving members after a majority is permanently lost
    Recover(crate::recover::RecoverArgs),
    /// Replace a dead node with one that is waiting to join
    Replace {
        /// Name or id of the dead node
        dead: String,
        /// Name or id of the new node, started with --join
        by: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change a node's weight (its share of the ring)
    Reweigh {
        /// Name or id of the node
        node: String,
        /// Relative share, 1 to 10,000; nodes default to 100
        weight: u32,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Move a node to another zone (failure domain)
    Rezone {
        /// Name or id of the node
        node: String,
        /// New zone
        zone: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// List the replicas of a key, in order of preference
    Owners {
        /// Key (arbitrary bytes)
        key: OsString,
        /// Bucket name
        #[arg(long, short, value_name = "NAME", default_value = "default")]
        bucket: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Key (arbitrary bytes)
    pub(crate) key: OsString,
    /// Bucket name
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    /// Start the repair without waiting
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10m")]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Changes: join:NODE, leave:NODE, remove:NODE, replace:DEAD=NEW, \
        reweigh:NODE=WEIGHT,\n\
        rezone:NODE=ZONE, replicas:BUCKET=N. Several changes are applied together, so data moves \
        only once."
)]
pub(crate) struct PlanArgs {
    /// Changes, such as leave:node-3 reweigh:node-1=200
    #[arg(required = true, value_name = "CHANGE")]
    pub(crate) changes: Vec<String>,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

/// How a change of the ring is made.
#[derive(Debug, Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Do not wait for the data transfer to finish
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BucketArgs {
    #[command(subcommand)]
    pub(crate) command: BucketCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BucketCommand {
    /// List the buckets and their settings
    List(AdminArgs),
    /// Create a bucket
    Create {
        /// Bucket name: 1-64 bytes of a-z 0-9 _ -
        name: String,
        #[command(flatten)]
        settings: BucketSettings,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Change a bucket's settings; omitted ones keep their values. Changing n moves data and must be done alone
    Update {
        /// Bucket name
        name: String,
        #[command(flatten)]
        settings: BucketSettings,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Delete a bucket and all of its keys
    Delete {
        /// Bucket name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// What a bucket is like.
#[derive(Debug, Args)]
pub(crate) struct BucketSettings {
    /// Replicas of each key, 1 to 16 [default for a new bucket: 3]
    #[arg(short)]
    pub(crate) n: Option<u8>,
    /// Replicas that a read waits for: one, quorum, all, or a number [default for a new bucket: quorum]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) r: Option<Quorum>,
    /// Replicas that a write waits for [default for a new bucket: quorum]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) w: Option<Quorum>,
    /// How concurrent writes are resolved: lww, siblings or linearizable
    #[arg(long, value_name = "MODE")]
    pub(crate) conflict: Option<String>,
    /// Default time to live, such as 7d; `none` removes it
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<String>,
    /// Read repair mode: blocking, async or off [default for a new bucket: blocking]
    #[arg(long, value_name = "WHEN")]
    pub(crate) read_repair: Option<String>,
    /// Use sloppy quorums, in which the next nodes on the ring substitute for replicas that are down: true or false
    /// [default for a new bucket: false]
    #[arg(long, value_name = "BOOL")]
    pub(crate) sloppy: Option<bool>,
    /// Keep an index for sorted scans; an existing bucket's is built online [default for a new bucket]
    #[arg(long)]
    pub(crate) ordered: bool,
    /// Keep no index, which makes writes slightly cheaper
    #[arg(long, conflicts_with = "ordered")]
    pub(crate) no_ordered: bool,
    /// Store the keys that share their first N /-separated segments in one partition; fixed at creation
    #[arg(long, value_name = "N")]
    pub(crate) colocate: Option<u8>,
}

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Data address of the node
    #[arg(long, value_name = "URL", env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    pub(crate) node: String,
    /// Request timeout
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2s")]
    pub(crate) deadline: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print every setting with its default and description
    Default,
    /// Validate a configuration file
    Check {
        /// Configuration file
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = "A restart needs neither --bootstrap nor --join: the data directory records the \
        cluster.\n`torc config default` lists all settings. Each is also an environment variable, \
        such as TORC_NAME.\nFor verbose logs, set TORC_LOG=debug or TORC_LOG=torc_node=debug,info."
)]
pub(crate) struct ServeArgs {
    /// Node name, unique in the cluster
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<String>,
    /// Listen address of the data API
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) http: Option<String>,
    /// Listen address of the admin API
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) admin: Option<String>,
    /// Listen address for other nodes (QUIC over UDP)
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) peer: Option<String>,
    /// Address of --http to advertise to clients
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_http: Option<String>,
    /// Address of --peer to advertise to other nodes
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_peer: Option<String>,
    /// Create a new cluster with this node as its first member
    #[arg(long, conflicts_with = "join")]
    pub(crate) bootstrap: bool,
    /// Join an existing cluster through these peer addresses
    #[arg(long, value_name = "HOST:PORT[,...]")]
    pub(crate) join: Option<String>,
    /// Replace this dead member (name or id); requires --join
    #[arg(long, value_name = "NODE", conflicts_with = "bootstrap")]
    pub(crate) replace: Option<String>,
    /// Failure domain
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Relative share of the ring
    #[arg(long)]
    pub(crate) weight: Option<String>,
    /// Directory with the cluster's CA certificate and this node's certificate and key
    #[arg(long, value_name = "DIR")]
    pub(crate) pki: Option<String>,
    /// When a write counts as durable: fsync, interval or os
    #[arg(long, value_name = "WHEN")]
    pub(crate) durability: Option<String>,
    /// File with the secret of an admin token; at bootstrap it enables authentication
    #[arg(long, value_name = "FILE")]
    pub(crate) admin_token_file: Option<String>,
    /// Certificate chain for TLS on both HTTP listeners; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_cert: Option<String>,
    /// Private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_key: Option<String>,
    /// Allow non-loopback listeners while authentication is disabled
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Serve the legacy API's responses; this allows web pages of any origin
    #[arg(long)]
    pub(crate) legacy_api: bool,
    /// Configuration file
    #[arg(long, value_name = "FILE", env = "TORC_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// Any other setting, such as limits.value_bytes=4MiB
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Exit when standard input closes, which means that the parent process has exited
    #[arg(long, hide = true)]
    pub(crate) parent_pipe: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WorkerArgs {
    /// Data address of a node; separate several with commas for failover
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    pub(crate) node: Vec<String>,
    /// Listen address for health checks and metrics
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9181")]
    pub(crate) http: SocketAddr,
    /// Maximum number of messages in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) prefetch: u16,
    /// Attempts before a message that the nodes refuse moves to the dead-letter queue
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) tries: u32,
    /// Move the dead letters back to the write queue, then exit
    #[arg(long)]
    pub(crate) redrive: bool,
    /// Configuration file; its `queue` section names the brokers
    #[arg(long, value_name = "FILE", env = "TORC_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// A setting, such as queue.brokers=127.0.0.1:5672
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}

pub(crate) fn time_to_live(text: &str) -> Result<Duration, &'static str> {
    torc_node::config::parse_ttl(text)
        .ok_or("expected a positive duration, such as 60 (seconds), 1h30m or 7d")
}

/// A time above zero.
pub(crate) fn time(text: &str) -> Result<Duration, &'static str> {
    torc_node::config::parse_duration(text)
        .filter(|time| !time.is_zero())
        .ok_or("expected a positive duration with a unit, such as 250ms, 30s, 10m, 12h or 7d")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn several_nodes_are_one_argument() {
        let cli = Cli::try_parse_from(["torc", "get", "k", "--node", "a:1,b:2", "-r", "2"])
            .expect("valid");
        let Command::Get(get) = cli.command else {
            panic!("not get")
        };
        assert_eq!(get.data.node, ["a:1", "b:2"]);
        assert_eq!(get.r, Some(Quorum::Count(2)));
    }

    #[test]
    fn what_excludes_each_other_is_refused() {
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
