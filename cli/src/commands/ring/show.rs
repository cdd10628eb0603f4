//! `torc ring show` and `torc ring owners`.

use std::process::ExitCode;
use std::time::Duration;

use torc_client::api::RingRegions;
use torc_client::{Admin, OwnersView, RingBucket, RingReport, plural};

use crate::support::args::AdminArgs;
use crate::support::{connect, output};

const DEADLINE: Duration = Duration::from_secs(5);

pub(super) async fn ring(args: &AdminArgs) -> anyhow::Result<ExitCode> {
    let ring = admin(args)?.ring_report().await?;
    args.output.print(&ring, show(&ring))?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn owners(args: &AdminArgs, bucket: &str, key: &[u8]) -> anyhow::Result<ExitCode> {
    let admin = admin(args)?;
    let owners = admin.owners(bucket, key).await?;
    let regions = admin.ring_report().await?.regions;
    args.output.print(&owners, show_owners(&owners, &regions))?;
    Ok(ExitCode::SUCCESS)
}

fn admin(args: &AdminArgs) -> anyhow::Result<Admin> {
    connect::admin(args.admin.clone(), DEADLINE)
}

fn state(alive: bool) -> String {
    if alive { "alive" } else { "dead" }.to_owned()
}

fn or_unknown(text: Option<&String>) -> String {
    text.map_or_else(|| "?".to_owned(), Clone::clone)
}

fn region(regions: &RingRegions, id: &str) -> String {
    regions.of_member(id).unwrap_or_default().to_owned()
}

fn show_bucket(bucket: &RingBucket, regions: &RingRegions) -> String {
    let counts = regions.regions.iter().filter_map(|region| {
        let count = region.buckets.get(&bucket.name)?;
        Some(format!("{}={count}", region.name))
    });
    let counts: Vec<String> = counts.collect();
    if counts.is_empty() {
        format!("{} (n = {})", bucket.name, bucket.n)
    } else {
        format!("{} ({})", bucket.name, counts.join(","))
    }
}

fn show(RingReport { ring, regions, .. }: &RingReport) -> String {
    let buckets: Vec<String> = ring
        .buckets
        .iter()
        .map(|it| show_bucket(it, regions))
        .collect();
    let mut members: Vec<_> = ring.members.iter().collect();
    members.sort_by_cached_key(|it| (regions.of_member(&it.id), it.name.clone()));
    let rows = members.into_iter().map(|member| {
        vec![
            member.name.clone(),
            if member.state == "member" {
                state(member.alive)
            } else {
                member.state.clone()
            },
            region(regions, &member.id),
            member.zone.clone(),
            member.weight.to_string(),
            output::percent(member.share),
            member.http.clone(),
            member.peer.clone(),
            member.id.clone(),
        ]
    });
    let header = [
        "NODE", "STATE", "REGION", "ZONE", "WEIGHT", "SHARE", "HTTP", "PEER", "ID",
    ];
    format!(
        "config version {}, ring version {}, {}, {}; buckets: {}\n\n{}",
        ring.config_version,
        ring.ring_version,
        plural(ring.members.len(), "member"),
        plural(1_u64 << ring.partition_bits.min(63), "partition"),
        buckets.join(", "),
        output::table_without_empty("REGION", &header, rows)
    )
}

fn show_owners(owners: &OwnersView, regions: &RingRegions) -> String {
    let rows = owners
        .owners
        .iter()
        .chain(&owners.stand_ins)
        .enumerate()
        .map(|(at, member)| {
            let (rank, role) = if at < owners.owners.len() {
                ((at + 1).to_string(), "replica")
            } else {
                ("-".to_owned(), "fallback")
            };
            vec![
                rank,
                or_unknown(member.name.as_ref()),
                role.to_owned(),
                state(member.alive),
                region(regions, &member.id),
                or_unknown(member.zone.as_ref()),
                or_unknown(member.http.as_ref()),
            ]
        });
    format!(
        "key `{}` of bucket `{}` is in partition {}\n\n{}",
        owners.key(),
        owners.bucket,
        owners.partition,
        output::table_without_empty(
            "REGION",
            &["#", "NODE", "ROLE", "STATE", "REGION", "ZONE", "HTTP"],
            rows
        )
    )
}
