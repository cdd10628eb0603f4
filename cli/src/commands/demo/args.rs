//! The arguments of `torc demo`.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use torc_client::Replicas;

use crate::support::errors::Usage;
use crate::support::local::cluster::{DURABILITIES, NODES_MAX};
use crate::support::local::wan::LinkSettings;
use crate::support::output::Output;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(group(ArgGroup::new("link").args(["rtt", "loss", "bandwidth"]).multiple(true).requires("regions")))]
#[command(
    after_help = "From a second terminal: torc demo ls, kill N, pause N, resume N, restart N,\n\
        add, leave N, partition '1,2|3', heal.\n\
        For scripted scenarios that check for lost writes: torc demo join-leave, region-outage, undo."
)]
pub(crate) struct DemoArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DemoCommand>,
    /// Number of nodes; with --regions, in each region
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) nodes: u16,
    /// Keep the data under this name for later runs
    #[arg(long, value_name = "NAME")]
    pub(crate) keep: Option<String>,
    /// When a write counts as durable: fsync, interval or os
    #[arg(long, value_name = "WHEN", default_value = "fsync")]
    pub(crate) durability: String,
    /// First data port; admin ports are 1000 higher, peer ports 1000 lower, and Redis ports 2000 higher (from 6379 by
    /// default). Ports in use are skipped
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Run a light background load
    #[arg(long)]
    pub(crate) load: bool,
    #[command(flatten)]
    pub(crate) wan: WanArgs,
}

/// Regions, and the links between them.
#[derive(Debug, Args)]
pub(crate) struct WanArgs {
    /// Regions, each optionally with its number of nodes, such as eu,us,ap=1
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = region_with_size)]
    regions: Vec<(String, Option<u16>)>,
    /// Round trip between regions, up to 1s
    #[arg(long, value_name = "TIME", default_value = "80ms", value_parser = round_trip)]
    rtt: Duration,
    /// Share of packets lost between regions, up to 20%
    #[arg(long, value_name = "PERCENT", default_value = "0%", value_parser = loss)]
    loss: f64,
    /// Bandwidth between two regions in each direction, such as 100Mbit or 1Gbit [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bandwidth: Option<f64>,
}

impl WanArgs {
    /// Returns each node's region, with `nodes` in a region that names no size. Empty without regions.
    pub(crate) fn region_of_each_node(&self, nodes: u16) -> Result<Vec<String>, Usage> {
        let mut all = Vec::new();
        for (name, size) in &self.regions {
            if all.contains(name) {
                return Err(Usage(format!("--regions names `{name}` twice")));
            }
            all.extend(std::iter::repeat_n(
                name.clone(),
                size.unwrap_or(nodes).into(),
            ));
        }
        if all.len() > NODES_MAX {
            return Err(Usage(format!(
                "these regions have {} nodes, and a demo has at most {NODES_MAX}; give sizes, as in eu=3,us=3,ap=1",
                all.len()
            )));
        }
        Ok(all)
    }

    pub(crate) fn link(&self) -> LinkSettings {
        LinkSettings {
            rtt: self.rtt,
            loss: self.loss,
            bits_per_second: self.bandwidth,
        }
    }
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
    Add {
        /// Its region, which may be a new one [default: the first]
        #[arg(long, value_name = "NAME", value_parser = region)]
        region: Option<String>,
        #[command(flatten)]
        target: DemoTarget,
    },
    /// Decommission a node: it transfers its data, leaves the ring and exits
    Leave(DemoNode),
    /// Run a scenario on a separate cluster: under load, join, kill, restart and decommission nodes, then check for
    /// lost writes
    JoinLeave(ScenarioArgs),
    /// Run a scenario on a separate cluster: under load, cut off a region and reconnect it, then check every region
    /// for lost writes
    RegionOutage(OutageArgs),
    /// Run a scenario on a separate cluster: under load, delete a prefix by mistake, restore it from a continuous
    /// backup, and check the result
    Undo(UndoArgs),
    /// Partition the network into groups of nodes, such as 1,2|3 or eu|us,ap; `torc demo heal` undoes it
    Partition {
        /// Groups of node numbers or regions; unlisted nodes keep all their links
        groups: String,
        #[command(flatten)]
        target: DemoTarget,
    },
    /// Heal all network partitions
    Heal(DemoTarget),
}

#[derive(Debug, Args)]
pub(crate) struct UndoArgs {
    /// Number of keys that are deleted and restored
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=200_000))]
    pub(crate) keys: u32,
    /// First data port; admin ports are 1000 higher, and peer ports 1000 lower. Ports in use are skipped
    #[arg(long, value_name = "PORT", default_value_t = 8181, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// The show.
#[derive(Debug, Args)]
pub(crate) struct ScenarioArgs {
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
    #[arg(long, value_name = "WHEN", default_value = "fsync", ignore_case = true, value_parser = DURABILITIES)]
    pub(crate) durability: String,
    /// First data port, as in `torc demo`
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Output format; json prints only the result
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// The arguments of `torc demo region-outage`.
#[derive(Debug, Args)]
#[command(mut_arg("regions", |arg| arg.default_values(["eu", "us"])))]
#[command(mut_arg("nodes", |arg| arg.help("Number of nodes in each region")))]
pub(crate) struct OutageArgs {
    #[command(flatten)]
    pub(crate) wan: WanArgs,
    /// The region to cut off [default: the last]
    #[arg(long, value_name = "REGION")]
    pub(crate) cut: Option<String>,
    #[command(flatten)]
    pub(crate) show: ScenarioArgs,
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

/// Parses a demo node's number or name.
fn demo_node(text: &str) -> Result<u16, &'static str> {
    let number = text.strip_prefix("node-").unwrap_or(text);
    number
        .parse()
        .map_err(|_| "expected a node number such as 2, or a name such as node-2")
}

fn region(text: &str) -> Result<String, String> {
    let checked = Replicas::from_iter([(text, 1)]).validate();
    checked
        .map(|()| text.to_owned())
        .map_err(|error| error.to_string())
}

fn region_with_size(text: &str) -> Result<(String, Option<u16>), String> {
    let Some((name, size)) = text.split_once('=') else {
        return Ok((region(text)?, None));
    };
    let size = size.parse().ok().filter(|size| *size > 0);
    let size = size.ok_or("expected a number of nodes after `=`, such as eu=3")?;
    Ok((region(name)?, Some(size)))
}

fn round_trip(text: &str) -> Result<Duration, &'static str> {
    torc_node::config::parse_duration(text)
        .filter(|time| *time <= Duration::from_secs(1))
        .ok_or("expected a time from 0ms to 1s, such as 80ms")
}

fn loss(text: &str) -> Result<f64, &'static str> {
    let percent: Option<f64> = text
        .strip_suffix('%')
        .and_then(|number| number.parse().ok());
    percent
        .filter(|percent| (0.0..=20.0).contains(percent))
        .map(|percent| percent / 100.0)
        .ok_or("expected a percentage from 0% to 20%, such as 1%")
}

/// Returns bits per second.
fn bandwidth(text: &str) -> Result<f64, &'static str> {
    let in_unit =
        |(unit, bits): (&str, f64)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * bits);
    [("Mbit", 1e6), ("Gbit", 1e9)]
        .into_iter()
        .find_map(in_unit)
        .filter(|bits| (1e6..=1e12).contains(bits))
        .ok_or("expected a rate of at least 1Mbit, such as 100Mbit or 1Gbit")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_settings_need_a_unit_and_a_sane_range() {
        assert_eq!((loss("2.5%"), bandwidth("0.5Gbit")), (Ok(0.025), Ok(5e8)));
        assert_eq!(round_trip("0ms"), Ok(Duration::ZERO));
        assert!(
            ["1", "-1%", "NaN%", "50%"]
                .iter()
                .all(|bad| loss(bad).is_err())
        );
        assert!(
            ["100", "0Mbit", "infGbit"]
                .iter()
                .all(|bad| bandwidth(bad).is_err())
        );
        assert!(
            ["", "eu=0", "eu=", "e u"]
                .iter()
                .all(|bad| region_with_size(bad).is_err())
        );
    }

    #[test]
    fn demo_node_accepts_number_or_name() {
        assert_eq!((demo_node("3"), demo_node("node-3")), (Ok(3), Ok(3)));
        assert!(demo_node("nod3").is_err() && demo_node("").is_err());
    }
}
