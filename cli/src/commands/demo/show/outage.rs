//! `torc demo region-outage`: every region serves its own clients while one is cut off, and afterwards each must hold
//! the writes of all.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::load::Load;
use super::{ProgressDisplay, Scenario, Until, Verdict, build_verdict, execute, run_on_cluster};
use crate::commands::demo::args::OutageArgs;
use crate::support::errors::Usage;
use crate::support::local::cluster::Cluster;
use crate::support::local::control::ControlRequest;
use crate::support::local::node::Node;
use crate::support::local::ports::address;

/// Time for the last writes to reach every region after the load has stopped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(args: &OutageArgs) -> anyhow::Result<ExitCode> {
    let show = &args.show;
    let regions = args.wan.region_of_each_node(show.nodes)?;
    let mut names = regions.clone();
    names.dedup();
    let [_, .., last] = &names[..] else {
        bail!(Usage("--regions needs at least two regions".to_owned()));
    };
    let victim = args.cut.as_ref().unwrap_or(last);
    if !names.contains(victim) {
        let names = names.join(", ");
        bail!(Usage(format!(
            "--cut {victim:?} is not one of the regions: {names}"
        )));
    }
    let mut cluster = Cluster::plan(regions.len() as u16, show.base_port, &show.durability, None)?;
    cluster.plan_regions(&regions, args.wan.link())?;
    let scenario = async |cluster: &mut Cluster| play(cluster, args, &names, victim).await;
    run_on_cluster(cluster, &[("default", "lww")], show.output, scenario).await
}

async fn play(
    cluster: &mut Cluster,
    args: &OutageArgs,
    regions: &[String],
    victim: &str,
) -> anyhow::Result<Verdict> {
    let began = Instant::now();
    let addresses_in = |region: &String| {
        let nodes = cluster
            .members()
            .filter(|node| node.region() == Some(region.as_str()));
        nodes
            .map(|node| address(node.ports.http).to_string())
            .collect()
    };
    let addresses: Vec<Vec<String>> = regions.iter().map(addresses_in).collect();
    let mut scenario = Scenario {
        load: Load::start(&addresses, args.show.keys, args.show.value_bytes)?,
        display: ProgressDisplay::new(args.show.output),
        steps: Vec::new(),
    };
    let pause = || Until::Time(Duration::from_secs(args.show.pause));
    scenario
        .step("all regions connected", cluster, pause())
        .await?;

    let side = |is_cut: bool| {
        let on_side = |node: &&Node| (node.region() == Some(victim)) == is_cut;
        let nodes = cluster.members().filter(on_side);
        nodes.map(|node| node.number as u16).collect()
    };
    let groups = vec![side(true), side(false)];
    execute(cluster, &ControlRequest::Partition { groups }).await?;
    scenario
        .step(&format!("{victim} is cut off"), cluster, Until::Split)
        .await?;
    scenario
        .step("both sides keep serving", cluster, pause())
        .await?;

    execute(cluster, &ControlRequest::Partition { groups: Vec::new() }).await?;
    scenario
        .step(&format!("{victim} reconnects"), cluster, Until::Connected)
        .await?;
    scenario.step("regions catch up", cluster, pause()).await?;
    scenario.display.finish();
    let counts = scenario.load.finish(CATCH_UP_TIMEOUT).await?;
    Ok(build_verdict(&counts, scenario.steps, began.elapsed()))
}
