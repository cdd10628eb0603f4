//! The buckets of a sweep: one for each number of replicas, made where the nodes are ours.

use std::time::Duration;

use anyhow::Context as _;
use torc_client::{BucketWish, ClientConfig, RingBucket, RingView};

use super::nodes::Nodes;
use crate::exit::Usage;

pub(crate) const DEFAULT_BUCKET: &str = "default";
pub(crate) const CONFLICT_MODES: [&str; 3] = ["lww", "siblings", "linearizable"];
/// Time for a node to take part in a decision.
const DECIDE_MAX: Duration = Duration::from_secs(20);
/// Time until all nodes have applied it, and the pause between two looks.
const APPLY_MAX: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// A bucket for each n, and which of them were made for the sweep.
#[derive(Debug)]
pub(crate) struct Buckets {
    pub(crate) all: Vec<RingBucket>,
    made: Vec<String>,
}

impl Buckets {
    /// Finds a bucket for each n: `given` if it has that n, else `bench-nN`, which is made if it is missing
    /// and the nodes are a cluster started here or a demo. Without `given` it tries `default`, except on a demo.
    pub(crate) async fn open(
        nodes: &Nodes,
        given: Option<&str>,
        wanted: &[u16],
    ) -> anyhow::Result<Self> {
        let may_use_given = given.is_some() || !matches!(nodes, Nodes::Demo(..));
        let given = given.unwrap_or(DEFAULT_BUCKET);
        let ring = ring(nodes.addresses()).await?;
        let members = ring.members.len();
        if let Some(n) = wanted.iter().find(|n| usize::from(**n) > members) {
            let reason = format!(
                "n = {n} needs {n} nodes, but the cluster has {members}. Add nodes, use `--start {n}` for a \
                 temporary cluster, or remove {n} from --n"
            );
            return Err(Usage(reason).into());
        }
        let mut buckets = Self {
            all: Vec::new(),
            made: Vec::new(),
        };
        for &n in wanted {
            let found = find(&ring, given, n).filter(|_| may_use_given);
            let found = match found.or_else(|| find(&ring, &own_name(n), n)) {
                Some(found) => found,
                None => match buckets.make(nodes, &ring, (given, n)).await {
                    Ok(made) => made,
                    Err(error) => {
                        buckets.close(nodes).await?;
                        return Err(error);
                    }
                },
            };
            buckets.all.push(found);
        }
        Ok(buckets)
    }

    async fn make(
        &mut self,
        nodes: &Nodes,
        ring: &RingView,
        (given, n): (&str, u16),
    ) -> anyhow::Result<RingBucket> {
        let name = own_name(n);
        if let Some(other) = ring.buckets.iter().find(|bucket| bucket.name == name) {
            let reason = format!(
                "bucket `{name}` has n = {}; change it with `torc bucket update {name} -n {n}`",
                other.n
            );
            return Err(Usage(reason).into());
        }
        let Some(admins) = nodes.admins() else {
            let reason = format!(
                "neither `{given}` nor `{name}` is a bucket with n = {n}; create one with \
                 `torc bucket create {name} -n {n}`"
            );
            return Err(Usage(reason).into());
        };
        let wish = BucketWish {
            n: u8::try_from(n).ok(),
            ..BucketWish::default()
        };
        // Before it is sent: a request whose answer is lost may have made it.
        self.made.push(name.clone());
        create(admins, nodes.running_addresses(), &name, &wish).await
    }

    /// Creates a temporary bucket of this conflict mode.
    pub(crate) async fn of_mode(nodes: &Nodes, mode: &str) -> anyhow::Result<Self> {
        let admins = nodes.admins().ok_or_else(|| {
            Usage(
                "--conflict needs --start or --demo; for other clusters, select a bucket with --bucket"
                    .to_owned(),
            )
        })?;
        let name = format!("bench-{mode}-{}", std::process::id());
        let wish = BucketWish {
            conflict: Some(mode.to_owned()),
            ..BucketWish::default()
        };
        let created = create(admins, nodes.running_addresses(), &name, &wish).await;
        let mut buckets = Self {
            all: Vec::new(),
            made: vec![name],
        };
        match created {
            Ok(bucket) => buckets.all.push(bucket),
            Err(error) => {
                // The bucket may exist all the same. If it does not, deleting it fails, which is of no interest.
                let _ = buckets.close(nodes).await;
                return Err(error);
            }
        }
        Ok(buckets)
    }

    /// Deletes those that were made.
    ///
    /// # Errors
    /// When one could not be deleted; says how to do it.
    pub(crate) async fn close(self, nodes: &Nodes) -> anyhow::Result<()> {
        // A cluster of the sweep's own is gone in a moment.
        let stays = !self.made.is_empty() && !matches!(nodes, Nodes::Own(..));
        let Some(admins) = nodes.admins().filter(|_| stays) else {
            return Ok(());
        };
        let admin = crate::connect::admin(admins, DECIDE_MAX)?;
        for name in self.made {
            admin.delete_bucket(&name).await.with_context(|| {
                format!("cannot delete the temporary bucket `{name}`; run `torc bucket delete {name} --yes`")
            })?;
        }
        Ok(())
    }
}

fn own_name(n: u16) -> String {
    format!("bench-n{n}")
}

fn find(ring: &RingView, name: &str, n: u16) -> Option<RingBucket> {
    let mut buckets = ring.buckets.iter();
    buckets
        .find(|bucket| bucket.name == name && u16::from(bucket.n) == n)
        .cloned()
}

async fn ring(addresses: Vec<String>) -> anyhow::Result<RingView> {
    Ok(crate::connect::client(ClientConfig::new(addresses))?
        .ring()
        .await?)
}

/// Creates a bucket and waits until every node serves it.
pub(crate) async fn create(
    admins: Vec<String>,
    addresses: Vec<String>,
    name: &str,
    wish: &BucketWish,
) -> anyhow::Result<RingBucket> {
    let created = crate::connect::admin(admins, DECIDE_MAX)?
        .put_bucket(name, wish)
        .await
        .with_context(|| format!("cannot create bucket `{name}`"))?;
    let everywhere = async {
        let mut found = None;
        for address in addresses {
            found = loop {
                if let Ok(ring) = ring(vec![address.clone()]).await
                    && let Some(bucket) = find(&ring, name, created.n.into())
                    && !ring.changing
                {
                    break Some(bucket);
                }
                tokio::time::sleep(PAUSE).await;
            };
        }
        found
    };
    tokio::time::timeout(APPLY_MAX, everywhere)
        .await
        .ok()
        .flatten()
        .with_context(|| {
            format!(
                "bucket `{name}` did not reach all nodes within {} s",
                APPLY_MAX.as_secs()
            )
        })
}
