//! `torc demo`: runs a local cluster, and injects faults into it from a second terminal.

pub(crate) mod args;
mod load;
mod remote;
mod show;
mod text;
mod undo;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::Builder;
use tokio::time::MissedTickBehavior;

use self::args::{DemoArgs, DemoCommand};
use crate::support::local::cluster::Cluster;
use crate::support::local::control::{Action, ControlRequest, ControlSocket, PendingRequest};
use crate::support::signals::StopSignals;
use crate::support::{connect, output, runtime};

/// Name and conflict mode of the buckets of a new demo. `default` exists already, so it comes first: a node that
/// has the others also has its change log.
const BUCKETS: &[(&str, &str)] = &[
    ("default", "lww"),
    ("atomic", "linearizable"),
    ("carts", "siblings"),
];
/// The buckets of the Redis databases 0 and 1.
const RESP_BUCKETS: &str = "atomic,default";
/// Interval between checks for nodes that have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    connect::use_no_credentials();
    let runtime = runtime::build(&mut Builder::new_current_thread())?;
    let code = runtime.block_on(async {
        match args.command {
            None => demo(&args).await,
            Some(DemoCommand::Ls(target)) => remote::list(&target).await,
            Some(DemoCommand::Kill(node)) => remote::act(Action::Kill, &node).await,
            Some(DemoCommand::Pause(node)) => remote::act(Action::Pause, &node).await,
            Some(DemoCommand::Resume(node)) => remote::act(Action::Resume, &node).await,
            Some(DemoCommand::Restart(node)) => remote::act(Action::Restart, &node).await,
            Some(DemoCommand::JoinLeave(args)) => show::run(&args).await,
            Some(DemoCommand::RegionOutage(args)) => show::outage::run(&args).await,
            Some(DemoCommand::Undo(args)) => undo::run(&args).await,
            Some(DemoCommand::Leave(node)) => remote::leave(&node).await,
            Some(DemoCommand::Add { region, target }) => remote::add(region, &target).await,
            Some(DemoCommand::Partition { groups, target }) => {
                remote::partition(&groups, &target).await
            }
            Some(DemoCommand::Heal(target)) => remote::heal(&target).await,
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    code
}

async fn demo(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let mut signals = StopSignals::new().context("cannot listen for signals")?;
    let keep = args.keep.as_deref();
    let regions = args.wan.region_of_each_node(args.nodes)?;
    let nodes = if regions.is_empty() {
        args.nodes
    } else {
        regions.len() as u16
    };
    let mut cluster = Cluster::plan(nodes, args.base_port, &args.durability, keep)?;
    cluster.plan_regions(&regions, args.wan.link())?;
    cluster.plan_resp(RESP_BUCKETS)?;
    let mut control = ControlSocket::open()?;
    cluster.start(BUCKETS, &mut signals).await?;
    cluster.save()?;
    output::raw(text::welcome(&cluster).as_bytes())?;
    let load = args
        .load
        .then(|| load::start(&cluster.data_addresses()))
        .transpose()?;
    let result = serve(&mut cluster, &mut control, &mut signals).await;
    if let Some(load) = load {
        load.stop().await;
    }
    output::line("stopping ...").ok();
    cluster.stop(&mut signals).await;
    drop(control);
    cluster.home.close()?;
    output::line(text::farewell(&cluster.home)).ok();
    result.map(|()| ExitCode::SUCCESS)
}

/// Executes requests from other terminals, and reports nodes that exit, until a stop signal arrives.
async fn serve(
    cluster: &mut Cluster,
    control: &mut ControlSocket,
    signals: &mut StopSignals,
) -> anyhow::Result<()> {
    let mut exit_poll = tokio::time::interval(EXIT_POLL_INTERVAL);
    exit_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = signals.wait() => return Ok(()),
            pending = control.next() => {
                let PendingRequest { request, reply } = pending;
                // The requester may have disconnected.
                let _ = reply.send(cluster.execute(&request).await);
                if matches!(request, ControlRequest::Add { .. }) {
                    cluster.save()?;
                }
            }
            _ = exit_poll.tick() => {
                for message in cluster.poll_exits() {
                    output::line(message)?;
                }
            }
        }
    }
}
