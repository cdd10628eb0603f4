//! The arguments of `torc demo`.

use clap::{Args, Subcommand};

use super::Output;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(
    after_help = "From a second terminal: torc demo ls, kill N, pause N, resume N, restart N,\n\
        add, leave N, partition '1,2|3', heal.\n\
        For a scripted scenario that checks for lost writes: torc demo join-leave."
)]
pub(crate) struct DemoArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DemoCommand>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) nodes: u16,
    /// Keep the data under this name for later runs
    #[arg(long, value_name = "NAME")]
    pub(crate) keep: Option<String>,
    /// When a write counts as durable: fsync, interval or os
    #[arg(long, value_name = "WHEN", default_value = "fsync")]
    pub(crate) durability: String,
    /// First data port; admin ports are 1000 higher, peer ports 1000 lower. Ports in use are skipped
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Run a light background load
    #[arg(long)]
    pub(crate) load: bool,
}

/// From a second terminal.
#[derive(Debug, Subcommand)]
pub(crate) enum DemoCommand {
    /// List the running demo's nodes
    Ls(DemoTarget),
    /// Kill a node (SIGKILL)
    Kill(DemoNode),
    /// Pause a node (SIGSTOP)
    Pause(DemoNode),
    /// Resume a paused node (SIGCONT)
    Resume(DemoNode),
    /// Restart a node, whatever its state
    Restart(DemoNode),
    /// Start another node and join it to the cluster
    Add(DemoTarget),
    /// Decommission a node: it transfers its data, leaves the ring and exits
    Leave(DemoNode),
    /// Run a scenario on a separate cluster: under load, join, kill, restart and decommission nodes, then check for
    /// lost writes
    JoinLeave(ShowArgs),
    /// Partition the network into groups of nodes, such as 1,2|3; `torc demo heal` undoes it
    Partition {
        /// Groups of node numbers; unlisted nodes keep all their links
        groups: String,
        #[command(flatten)]
        target: DemoTarget,
    },
    /// Heal all network partitions
    Heal(DemoTarget),
}

/// The show.
#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Initial number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=15))]
    pub(crate) nodes: u16,
    /// Number of keys to write and read
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(8..=10_000_000))]
    pub(crate) keys: u32,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1_024)]
    pub(crate) value_bytes: usize,
    /// Seconds to wait before, between and after the changes
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) pause: u64,
    /// When a write counts as durable: fsync, interval or os
    #[arg(long, value_name = "WHEN", default_value = "fsync", value_parser = ["fsync", "interval", "os"])]
    pub(crate) durability: String,
    /// First data port, as in `torc demo`
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Output format; json prints only the result
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// Which demo is meant.
#[derive(Debug, Args)]
pub(crate) struct DemoTarget {
    /// Process id of the demo, if several are running
    #[arg(long, value_name = "PID")]
    pub(crate) demo: Option<u32>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// Which node is meant.
#[derive(Debug, Args)]
pub(crate) struct DemoNode {
    /// Node number (from 1) or name, such as node-1
    #[arg(value_parser = demo_node)]
    pub(crate) node: u16,
    #[command(flatten)]
    pub(crate) target: DemoTarget,
}

/// The number of a demo's node, which may be given as its name.
fn demo_node(text: &str) -> Result<u16, &'static str> {
    let number = text.strip_prefix("node-").unwrap_or(text);
    number
        .parse()
        .map_err(|_| "expected a node number such as 2, or a name such as node-2")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demos_node_is_named_by_number_or_name() {
        assert_eq!((demo_node("3"), demo_node("node-3")), (Ok(3), Ok(3)));
        assert!(demo_node("nod3").is_err() && demo_node("").is_err());
    }
}
