//! The buckets of a sweep: one for each number of replicas, made where the nodes are ours.

use anyhow::{Context as _, bail};
use torc_client::{BucketWish, RingBucket, RingView};

use super::nodes::Nodes;
use crate::support::connect;
use crate::support::errors::Usage;
use crate::support::local::buckets::{DECIDE_MAX, create, create_of_mode, find, ring};

pub(crate) const DEFAULT_BUCKET: &str = "default";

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
            bail!(Usage(reason));
        }
        let mut buckets = Self {
            all: Vec::new(),
            made: Vec::new(),
        };
        for &n in wanted {
            let found = find(&ring, given, n).filter(|_| may_use_given);
            let found = match found.or_else(|| find(&ring, &own_name(n), n)) {
                Some(found) => found,
                None => match buckets.make(nodes, &ring, given, n).await {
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
        given: &str,
        n: u16,
    ) -> anyhow::Result<RingBucket> {
        let name = own_name(n);
        if let Some(other) = ring.buckets.iter().find(|bucket| bucket.name == name) {
            let reason = format!(
                "bucket `{name}` has n = {}; change it with `torc bucket update {name} -n {n}`",
                other.n
            );
            bail!(Usage(reason));
        }
        let Some(admins) = nodes.admins() else {
            let reason = format!(
                "neither `{given}` nor `{name}` is a bucket with n = {n}; create one with \
                 `torc bucket create {name} -n {n}`"
            );
            bail!(Usage(reason));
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
        let created = create_of_mode(admins, nodes.running_addresses(), &name, mode).await;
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
        let admin = connect::admin(admins, DECIDE_MAX)?;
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
