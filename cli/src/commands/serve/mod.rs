//! `torc serve`: runs a node with the settings of its file, environment and flags.

mod runtime;

use std::collections::BTreeSet;
use std::io::{self, BufRead as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{self, ExitCode};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::Context as _;
use clap::{Args, Command, FromArgMatches as _};
use tokio::sync::{oneshot, watch};
use torc_node::config::{Layers, SettingsError};
use torc_node::node::{Cuts, NodeError};

use crate::support::daemon;

/// Time allowed for graceful shutdown after the parent exits; the process then exits regardless.
const ORPHAN_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Debug, Args)]
#[command(
    after_help = "A restart needs neither --bootstrap nor --join: the data directory records the \
        cluster.\n`torc config default` lists all settings. Each is also an environment variable, \
        such as TORC_NAME.\nFor verbose logs, set TORC_LOG=debug or TORC_LOG=torc_node=debug,info."
)]
pub(crate) struct ServeArgs {
    /// Node name, unique in the cluster
    #[arg(long)]
    name: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Listen address of the data API
    #[arg(long, value_name = "IP:PORT")]
    http: Option<String>,
    /// Listen address of the admin API
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<String>,
    /// Listen address for other nodes (QUIC over UDP)
    #[arg(long, value_name = "IP:PORT")]
    peer: Option<String>,
    /// Listen address for Redis clients; off by default
    #[arg(long, value_name = "IP:PORT")]
    resp: Option<String>,
    /// Buckets of the Redis database numbers 0, 1 and so on; --bootstrap creates them as linearizable [default: default]
    #[arg(long, value_name = "BUCKET[,...]")]
    resp_buckets: Option<String>,
    /// Address of --http to advertise to clients
    #[arg(long, value_name = "HOST:PORT")]
    advertise_http: Option<String>,
    /// Address of --peer to advertise to other nodes
    #[arg(long, value_name = "HOST:PORT")]
    advertise_peer: Option<String>,
    /// Create a new cluster with this node as its first member
    #[arg(long, conflicts_with = "join")]
    bootstrap: bool,
    /// Run a cluster of one node: like --bootstrap, but also allowed on a restart
    #[arg(long, conflicts_with_all = ["bootstrap", "join", "replace"])]
    single_node: bool,
    /// Join an existing cluster through these peer addresses
    #[arg(long, value_name = "HOST:PORT[,...]")]
    join: Option<String>,
    /// Replace this dead member (name or id); requires --join
    #[arg(long, value_name = "NODE", conflicts_with = "bootstrap")]
    replace: Option<String>,
    /// The site that this node runs in; fixed when it joins [default: default]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Failure domain
    #[arg(long)]
    zone: Option<String>,
    /// Relative share of the ring
    #[arg(long)]
    weight: Option<String>,
    /// Directory with the cluster's CA certificate and this node's certificate and key
    #[arg(long, value_name = "DIR")]
    pki: Option<String>,
    /// When a write counts as durable: fsync, interval or os
    #[arg(long, value_name = "WHEN")]
    durability: Option<String>,
    /// File with the secret of an admin token; at bootstrap it enables authentication
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<String>,
    /// Certificate chain for TLS on the HTTP and Redis listeners; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<String>,
    /// Private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_key: Option<String>,
    /// Allow non-loopback listeners while authentication is disabled
    #[arg(long)]
    insecure: bool,
    /// Serve the legacy API's responses; this allows web pages of any origin
    #[arg(long)]
    legacy_api: bool,
    /// Configuration file
    #[arg(long, value_name = "FILE", env = "TORC_CONFIG")]
    config: Option<PathBuf>,
    /// Any other setting, such as limits.value_bytes=4MiB
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Exit when standard input closes, which means that the parent process has exited
    #[arg(long, hide = true)]
    parent_pipe: bool,
}

pub(crate) fn run(args: &ServeArgs) -> anyhow::Result<ExitCode> {
    let layers = layers(args)?;
    let settings = layers.settings()?;
    daemon::start_logs()?;
    torc_node::logs::settings_passed_by(layers.warnings());
    let (parent, cuts) = match args.parent_pipe.then(watch_parent).transpose()? {
        Some((parent, cuts)) => (Some(parent), Some(cuts)),
        None => (None, None),
    };
    let runtime = runtime::start(settings.durability).context("cannot start the runtime")?;
    let ended = runtime.block_on(async {
        let stop = daemon::stop(parent)?;
        anyhow::Ok(torc_node::node::run(settings, stop, cuts).await)
    })?;
    if matches!(ended, Err(NodeError::MustRestart)) {
        return Err(restart()).context(NodeError::MustRestart);
    }
    ended?;
    // Do not wait long for tasks that still block a thread: graceful shutdown is over.
    runtime.shutdown_timeout(Duration::from_secs(1));
    Ok(ExitCode::SUCCESS)
}

/// Replaces this process with a new run of its command, under the same process id. Returns only if that fails.
fn restart() -> io::Error {
    torc_node::logs::flush();
    // The binary's path names the process, but an upgrade may have replaced that file.
    let binary = env::current_exe().ok().filter(|path| path.exists());
    let mut command = process::Command::new(binary.unwrap_or_else(|| "/proc/self/exe".into()));
    if let Ok(seed) = env::var("TORC_TEST_SEED") {
        // Two runs of a node must not draw the same numbers.
        command.env("TORC_TEST_SEED", seed + "+");
    }
    let mut args = env::args_os();
    command
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .exec()
}

/// Returns the address of the data API, if the container's main process is a node.
pub(crate) fn container_http_address() -> Option<SocketAddr> {
    let command = fs::read_to_string("/proc/1/cmdline").ok()?;
    // An init process, as of `docker run --init`, has the node's command among its arguments.
    let words = command.split_terminator('\0');
    let mut words = words.skip_while(|word| *word != "serve").peekable();
    words.peek()?;
    let matches = ServeArgs::augment_args(Command::new("serve")).try_get_matches_from(words);
    let args = ServeArgs::from_arg_matches(&matches.ok()?).ok()?;
    Some(layers(&args).ok()?.settings().ok()?.http)
}

fn layers(args: &ServeArgs) -> anyhow::Result<Layers> {
    let mut layers = daemon::layers(args.config.as_deref())?;
    layers.flags(flags(args)?)?;
    if args.single_node {
        layers.single_node();
    }
    Ok(layers)
}

fn flags(args: &ServeArgs) -> Result<Vec<(&str, String, String)>, SettingsError> {
    let yes = |given: bool| given.then(|| "true".to_owned());
    let named = [
        ("name", args.name.clone()),
        ("data", args.data.clone()),
        ("http", args.http.clone()),
        ("admin", args.admin.clone()),
        ("peer", args.peer.clone()),
        ("resp", args.resp.clone()),
        ("resp_buckets", args.resp_buckets.clone()),
        ("advertise_http", args.advertise_http.clone()),
        ("advertise_peer", args.advertise_peer.clone()),
        ("bootstrap", yes(args.bootstrap)),
        ("join", args.join.clone()),
        ("replace", args.replace.clone()),
        ("region", args.region.clone()),
        ("zone", args.zone.clone()),
        ("weight", args.weight.clone()),
        ("pki", args.pki.clone()),
        ("durability", args.durability.clone()),
        ("admin_token_file", args.admin_token_file.clone()),
        ("tls.cert", args.tls_cert.clone()),
        ("tls.key", args.tls_key.clone()),
        ("insecure", yes(args.insecure)),
        ("legacy_api", yes(args.legacy_api)),
    ];
    let mut flags: Vec<_> = named
        .into_iter()
        .filter_map(|(key, value)| {
            Some((key, value?, format!("--{}", key.replace(['_', '.'], "-"))))
        })
        .collect();
    flags.extend(daemon::assignments(&args.set)?);
    Ok(flags)
}

/// Watches standard input, which the parent holds open for its lifetime. Reports when it closes, and forwards its
/// commands: `cut NAME...` disconnects this node from exactly those nodes.
fn watch_parent() -> anyhow::Result<(oneshot::Receiver<()>, Cuts)> {
    let (parent_exited, parent) = oneshot::channel();
    let (cut, cuts) = watch::channel(BTreeSet::new());
    thread::Builder::new()
        .name("parent".to_owned())
        .spawn(move || {
            // Other lines are ignored. A read error counts as end of input.
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                let mut words = line.split_ascii_whitespace().map(str::to_owned);
                if words.next().as_deref() == Some("cut") {
                    cut.send_replace(words.collect());
                }
            }
            let _ = parent_exited.send(());
            thread::sleep(ORPHAN_SHUTDOWN_TIMEOUT);
            process::exit(1);
        })
        .context("cannot start a thread")?;
    Ok((parent, cuts))
}
