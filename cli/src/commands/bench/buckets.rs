//! The buckets of a sweep: one per replication factor, created on demand in a temporary cluster or a demo.

use anyhow::{Context as _, bail};
use torc_client::{BucketWish, RingBucket, RingView};

use super::nodes::Nodes;
use crate::support::connect;
use crate::support::errors::Usage;
use crate::support::local::buckets::{COMMIT_TIMEOUT, create, create_of_mode, find, ring};

pub(crate) const DEFAULT_BUCKET: &str = "default";

/// One bucket per n, and the names of those that the sweep created.
#[derive(Debug)]
pub(crate) struct Buckets {
    pub(crate) all: Vec<RingBucket>,
    created_names: Vec<String>,
}

impl Buckets {
    /// Finds a bucket for each n: `given` if it has that n, otherwise `bench-nN`, which is created if it is missing
    /// from a temporary cluster or a demo. Without `given` it tries `default`, except on a demo.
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
            created_names: Vec::new(),
        };
        for &n in wanted {
            let found = find(&ring, given, n).filter(|_| may_use_given);
            let found = match found.or_else(|| find(&ring, &sweep_bucket_name(n), n)) {
                Some(found) => found,
                None => match buckets.create_missing(nodes, &ring, given, n).await {
                    Ok(created) => created,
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

    async fn create_missing(
        &mut self,
        nodes: &Nodes,
        ring: &RingView,
        given: &str,
        n: u16,
    ) -> anyhow::Result<RingBucket> {
        let name = sweep_bucket_name(n);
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
        let settings = BucketWish {
            n: u8::try_from(n).ok(),
            ..BucketWish::default()
        };
        // Record the name first: the request may create the bucket even if its response is lost.
        self.created_names.push(name.clone());
        create(admins, nodes.running_addresses(), &name, &settings).await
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
            created_names: vec![name],
        };
        match created {
            Ok(bucket) => buckets.all.push(bucket),
            Err(error) => {
                // The bucket may exist despite the error. If it does not, the deletion fails, which is harmless.
                let _ = buckets.close(nodes).await;
                return Err(error);
            }
        }
        Ok(buckets)
    }

    /// Returns whether [`Self::close`] deletes this bucket.
    pub(crate) fn is_temporary(&self, bucket: &RingBucket) -> bool {
        self.created_names.contains(&bucket.name)
    }

    /// Deletes the buckets that were created.
    ///
    /// # Errors
    /// If one cannot be deleted. The message says how to delete it manually.
    pub(crate) async fn close(self, nodes: &Nodes) -> anyhow::Result<()> {
        // A temporary cluster is about to be removed anyway.
        let needs_cleanup =
            !self.created_names.is_empty() && !matches!(nodes, Nodes::Temporary(..));
        let Some(admins) = nodes.admins().filter(|_| needs_cleanup) else {
            return Ok(());
        };
        let admin = connect::admin(admins, COMMIT_TIMEOUT)?;
        for name in self.created_names {
            admin.delete_bucket(&name).await.with_context(|| {
                format!("cannot delete the temporary bucket `{name}`; run `torc bucket delete {name} --yes`")
            })?;
        }
        Ok(())
    }
}

fn sweep_bucket_name(n: u16) -> String {
    format!("bench-n{n}")
}
