//! `torc autoscale`: handles arguments, the runtime and signals. `torc_autoscale` does the scaling.

use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use torc_autoscale::decide::Rule;
use torc_autoscale::{Settings, Target};

use crate::support::args::time;
use crate::support::{connect, daemon, runtime};

/// Average CPU cores in use per node, from the recording rules.
const NODE_LOAD: &str = "avg(instance:process_cpu_seconds:rate1m)";
/// Queue depth, as reported by the nodes that are connected to a broker.
const QUEUE: &str =
    "max(torc_queue_depth{job=\"torc\"} and on (instance) torc_queue_connected == 1)";

/// How to scale.
#[derive(Debug, Args)]
#[command(
    after_help = "A threshold must be crossed for --sustain before it triggers a change; \
        --cooldown separates two changes.\n\
        A new node counts once it has joined the ring, and a node is decommissioned before its \
        container stops.\nOnly containers that an autoscaler added are ever removed. See \
        docs/guides/autoscaler.md."
)]
pub(crate) struct AutoscaleArgs {
    /// Prometheus server to query for the load
    #[arg(long, value_name = "URL", default_value = "127.0.0.1:9090")]
    prometheus: String,
    /// Admin addresses of the permanent nodes; a majority must respond
    #[arg(
        long,
        value_name = "URL[,...]",
        value_delimiter = ',',
        env = "TORC_ADMIN_URL",
        default_value = "127.0.0.1:9081"
    )]
    admin: Vec<String>,
    /// Docker engine socket
    #[arg(long, value_name = "PATH", default_value = "/var/run/docker.sock")]
    docker: String,
    /// Compose project [default: the project of this container]
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Compose service to use as the template for new nodes
    #[arg(long, value_name = "SERVICE", default_value = "node-1")]
    node_template: String,
    /// Compose service to use as the template for new workers
    #[arg(long, value_name = "SERVICE", default_value = "worker-1")]
    worker_template: String,
    /// Minimum and maximum number of nodes
    #[arg(long, value_name = "MIN..MAX", value_parser = bounds, default_value = "3..6")]
    nodes: (u32, u32),
    /// Minimum and maximum number of workers
    #[arg(long, value_name = "MIN..MAX", value_parser = bounds, default_value = "2..6")]
    workers: (u32, u32),
    /// PromQL query for the load per node
    #[arg(long, value_name = "PROMQL", default_value = NODE_LOAD)]
    node_load: String,
    /// Load per node below which to scale in, and at which to scale out
    #[arg(long, value_name = "LOW..HIGH", value_parser = band, default_value = "0.4..1.2")]
    node_band: (f64, f64),
    /// PromQL query for the queue depth
    #[arg(long, value_name = "PROMQL", default_value = QUEUE)]
    queue: String,
    /// Queued writes per worker below which to scale in, and at which to scale out
    #[arg(long, value_name = "LOW..HIGH", value_parser = band, default_value = "10..1000")]
    queue_band: (f64, f64),
    /// How long a threshold must be crossed before scaling
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "1m")]
    sustain: Duration,
    /// Minimum time between two changes
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "5m")]
    cooldown: Duration,
    /// Evaluation interval
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10s")]
    interval: Duration,
    /// Listen address for health checks and metrics
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9182")]
    http: SocketAddr,
    /// Print each decision without acting on it
    #[arg(long)]
    dry_run: bool,
    /// Evaluate once, print the decision and exit; requires --dry-run
    #[arg(long, requires = "dry_run")]
    once: bool,
}

pub(crate) fn run(args: AutoscaleArgs) -> anyhow::Result<ExitCode> {
    daemon::start_logs()?;

    let settings = settings(args);
    runtime::block_on(async {
        let credentials = connect::credentials(&settings.admin)?;
        torc_autoscale::run_with_credentials(settings, credentials, daemon::stop(None)?).await?;
        Ok(ExitCode::SUCCESS)
    })
}

fn settings(args: AutoscaleArgs) -> Settings {
    let target = |query, (min, max), (low, high)| Target {
        query,
        rule: Rule {
            min,
            max,
            high,
            low,
            sustain: args.sustain,
            cooldown: args.cooldown,
        },
    };
    // A dry run does not need the Docker engine.
    let is_socket = std::fs::metadata(&args.docker).is_ok_and(|file| file.file_type().is_socket());
    Settings {
        nodes: target(args.node_load, args.nodes, args.node_band),
        workers: target(args.queue, args.workers, args.queue_band),
        prometheus: args.prometheus,
        admin: args.admin,
        docker: (is_socket || !args.dry_run).then_some(args.docker),
        project: args.project,
        templates: (args.node_template, args.worker_template),
        interval: args.interval,
        http: args.http,
        dry_run: args.dry_run,
        once: args.once,
    }
}

fn bounds(text: &str) -> Result<(u32, u32), &'static str> {
    let both = text.split_once("..").and_then(|(min, max)| {
        let (min, max) = (min.parse().ok()?, max.parse().ok()?);
        (1..=max).contains(&min).then_some((min, max))
    });
    both.ok_or("expected MIN..MAX, such as 3..6")
}

fn band(text: &str) -> Result<(f64, f64), &'static str> {
    let both = text.split_once("..").and_then(|(low, high)| {
        let (low, high): (f64, f64) = (low.parse().ok()?, high.parse().ok()?);
        (low >= 0.0 && low < high && high.is_finite()).then_some((low, high))
    });
    both.ok_or("expected LOW..HIGH, such as 0.4..1.2")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_and_bands_parse_and_reject_invalid_input() {
        assert_eq!(bounds("3..6"), Ok((3, 6)));
        assert_eq!(bounds("3..3"), Ok((3, 3)));
        assert_eq!(band("0.4..1.2"), Ok((0.4, 1.2)));
        for bad in ["", "3", "6..3", "0..3", "a..b", "3..=6"] {
            assert!(bounds(bad).is_err(), "{bad}");
        }
        for bad in ["", "1", "2..1", "1..1", "-1..1", "1..inf", "NaN..1"] {
            assert!(band(bad).is_err(), "{bad}");
        }
    }
}
