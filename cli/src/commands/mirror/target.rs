//! The bucket that `torc mirror` writes to.
//!
//! Invariant: the source's token is never sent to addresses that were given for the target.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use torc_client::bulk::{BucketIdentity, Entry};
use torc_client::collection::{Header, Upload};
use torc_client::{
    Admin, Client, Credentials, Error, Outcome, Problem, Quorum, ScanOptions, Scanned, read_token,
};

use super::revisions::Side;
use super::unconfirmed::Unconfirmed;
use crate::support::args::DataArgs;
use crate::support::contexts::{self, Context, Contexts, variable};
use crate::support::errors::{Unreachable, Usage};
use crate::support::retry::{RETRY_FOR, Retries};
use crate::support::{connect, output, transfer};

const NAME: &str = "the target";
/// Pauses before repeating a write that lost to a newer version. The target's clocks advance meanwhile.
const SUPERSEDED_PAUSES: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(4),
];
/// How often a running mirror checks that the bucket was not deleted and created again.
const IDENTITY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(next_help_heading = "Target")]
pub(super) struct TargetArgs {
    /// Data address of a node of the target cluster; separate several with commas [default: the source cluster]
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    to: Vec<String>,
    /// Take the target's addresses, token and CA from this context
    #[arg(long, value_name = "NAME", conflicts_with = "to")]
    to_context: Option<String>,
    /// Admin address of a node of the target cluster [default: that of --to-context, or of the source cluster]
    #[arg(long, value_name = "URL", value_delimiter = ',', requires_all = ["to", "admin"])]
    to_admin: Vec<String>,
    /// Name of the target bucket, which must exist [default: the source's name]
    #[arg(long, value_name = "NAME")]
    to_bucket: Option<String>,
    /// File with the token for the target [env: the token itself in TORC_TO_TOKEN]
    #[arg(long, value_name = "FILE")]
    to_token_file: Option<PathBuf>,
    /// CA certificate for verifying the target's nodes; enables TLS
    #[arg(long, value_name = "FILE")]
    to_ca: Option<PathBuf>,
    /// Replicas of the target that must acknowledge: one, quorum, all, local, each, or a number
    #[arg(short, value_name = "REPLICAS", default_value = "quorum")]
    w: Quorum,
}

impl TargetArgs {
    fn connect(&self, source: &DataArgs) -> anyhow::Result<Client> {
        let (target, credentials) = self.resolve(source)?;
        let config = transfer::client_config(&target.node, source.deadline);
        Ok(Client::with_credentials(config, credentials)?)
    }

    /// Connects to the target's admin API.
    pub(super) fn admin(
        &self,
        source: &DataArgs,
        source_admin: &[String],
    ) -> anyhow::Result<Admin> {
        let (target, credentials) = self.resolve(source)?;
        let is_source = self.to.is_empty() && self.to_context.is_none();
        let addresses = if is_source {
            source_admin.to_vec()
        } else {
            target.admin
        };
        if addresses.is_empty() {
            let reason = "--admin needs the target's admin address too: pass --to-admin, or save it in the target's context";
            return Err(Usage(reason.to_owned()).into());
        }
        Ok(Admin::with_credentials(
            addresses,
            connect::ADMIN_DEADLINE,
            credentials,
        )?)
    }

    /// Returns the target's addresses and credentials.
    fn resolve(&self, source: &DataArgs) -> anyhow::Result<(Addresses, Credentials)> {
        let mut saved = Context::default();
        if let Some(name) = &self.to_context {
            let found = Contexts::load()?.contexts.remove(name);
            saved = found.ok_or_else(|| Usage(contexts::unknown(name).to_string()))?;
        }
        let (nodes, mut credentials) = match (&self.to_context, &self.to[..]) {
            (Some(_), _) => (&saved.node, Credentials::default()),
            (None, []) => (&source.node, connect::credentials(&source.node)?),
            (None, _) => (&self.to, Credentials::default()),
        };
        let token = self.to_token_file.as_deref().map(read_token).transpose()?;
        if let Some(token) = token.or(variable("TORC_TO_TOKEN")).or(saved.token) {
            credentials = credentials.with_token(&token)?;
        }
        if let Some(ca) = self.to_ca.as_ref().or(saved.ca.as_ref()) {
            credentials = credentials.with_ca_file(ca)?;
        }
        let mut addresses = Addresses {
            node: nodes.clone(),
            admin: saved.admin,
        };
        addresses.admin.extend_from_slice(&self.to_admin);
        Ok((addresses, credentials))
    }
}

struct Addresses {
    node: Vec<String>,
    admin: Vec<String>,
}

pub(super) struct Target {
    /// It stays with one node, which gives the writes to a key increasing versions.
    client: Client,
    pub(super) bucket: BucketIdentity,
    w: Quorum,
    retry_for: Option<Duration>,
    identified_at: Instant,
}

pub(super) fn is_same_bucket(one: &BucketIdentity, other: &BucketIdentity) -> bool {
    (&one.cluster, one.id) == (&other.cluster, other.id)
}

/// Returns the states of keys, or the first error. A large collection has only its first items.
pub(super) async fn read_entries(
    client: &Client,
    bucket: &str,
    keys: &[Bytes],
    r: Quorum,
) -> Result<Vec<Entry>, Error> {
    let results = client.read_entries(bucket, keys, Some(r)).await?;
    let entries = results
        .into_iter()
        .zip(keys)
        .map(|(result, key)| match result {
            Ok(read) => Ok(read.entry),
            Err(problem) => Err(key_error(key, problem)),
        });
    entries.collect()
}

/// Returns the error of one line of a batch.
fn key_error(key: &[u8], mut problem: Box<Problem>) -> Error {
    problem.detail = format!("key `{}`: {}", key.escape_ascii(), problem.detail);
    let node = "a node".to_owned();
    Error::Refused { node, problem }
}

/// Names the target's flags, where the usual hint would name the source's.
fn explain(error: Error) -> anyhow::Error {
    match &error {
        Error::Refused { problem, .. } if problem.status == 401 => anyhow::anyhow!(
            "{error}; pass its token with --to-token-file, TORC_TO_TOKEN or --to-context"
        ),
        Error::Unreachable { .. } => Unreachable(format!("{error}; check --to and --to-ca")).into(),
        _ => error.into(),
    }
}

impl Target {
    pub(super) async fn open(
        args: &TargetArgs,
        source: &DataArgs,
        retry_for: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let client = args.connect(source).context("cannot use the target")?;
        let name = args.to_bucket.as_ref().unwrap_or(&source.bucket);
        let bucket = client.bucket_identity(name).await.map_err(explain);
        let Some(bucket) = bucket.context("cannot use the target")? else {
            bail!("the target has no bucket `{name}`; create it with `torc bucket create`");
        };
        if matches!(args.w, Quorum::One | Quorum::Count(_)) && bucket.conflict == "lww" {
            let warning = "if -w is below a majority and --to is a load balancer, clock skew can reorder the writes of a key";
            output::warnings(&[warning.to_owned()]);
        }
        Ok(Self {
            client: client.sticky(),
            bucket,
            w: args.w,
            retry_for,
            identified_at: Instant::now(),
        })
    }

    pub(super) fn side(&self, admin: Admin) -> Side {
        Side {
            name: NAME,
            client: self.client.clone(),
            admin,
            bucket: self.bucket.clone(),
        }
    }

    /// Returns a word that identifies the bucket, also against a later one of the same name.
    pub(super) fn id(&self) -> String {
        let cluster = self
            .bucket
            .cluster
            .replace(|c: char| !c.is_ascii_graphic(), "");
        format!("{cluster}/{}", self.bucket.id)
    }

    /// Fails if the name now belongs to another bucket. It asks the target only now and then, unless `is_due`.
    pub(super) async fn check_identity(&mut self, is_due: bool) -> anyhow::Result<()> {
        if !is_due && self.identified_at.elapsed() < IDENTITY_INTERVAL {
            return Ok(());
        }
        let name = &self.bucket.name;
        let mut retries = Retries::new(NAME, self.retry_for);
        let found = retries.run(|| self.client.bucket_identity(name)).await?;
        ensure!(
            found.is_some_and(|it| is_same_bucket(&it, &self.bucket)),
            "the target bucket `{name}` was deleted; remove the cursor file and start again"
        );
        self.identified_at = Instant::now();
        Ok(())
    }

    /// Returns the read quorum that sees the writes of this run, and of earlier ones with the same `w`.
    fn r(&self) -> Quorum {
        match self.w {
            Quorum::Quorum | Quorum::All => Quorum::Quorum,
            regional if regional.is_regional() => regional,
            _ => Quorum::All,
        }
    }

    /// Returns the states of keys.
    pub(super) async fn read(&self, keys: &[Bytes]) -> anyhow::Result<Vec<Entry>> {
        let read = || read_entries(&self.client, &self.bucket.name, keys, self.r());
        Retries::new(NAME, self.retry_for).run(read).await
    }

    pub(super) async fn etag(&self, key: &Bytes) -> Result<String, Error> {
        let mut results = self
            .client
            .read_entries(&self.bucket.name, std::slice::from_ref(key), None)
            .await?;
        results
            .remove(0)
            .map(|read| read.etag)
            .map_err(|problem| key_error(key, problem))
    }

    pub(super) fn upload(&self, entry: &Entry, header: Header) -> Upload {
        let mut upload = Upload::new(&self.client, &self.bucket.name, entry, header);
        upload.retry_for = RETRY_FOR;
        upload
    }

    pub(super) fn forget_node(&mut self) {
        self.client = self.client.sticky();
    }

    pub(super) async fn list(&self, scan: &ScanOptions) -> anyhow::Result<Scanned> {
        let mut scan = scan.clone();
        scan.r = Some(self.r());
        let list = || self.client.scan(&self.bucket.name, &scan);
        Retries::new(NAME, self.retry_for).run(list).await
    }

    /// Gives each key its state, and repeats the writes that fail. The keys must all differ.
    pub(super) async fn write(
        &mut self,
        mut entries: Vec<Entry>,
        unconfirmed: &mut Unconfirmed,
    ) -> anyhow::Result<()> {
        let has_siblings = self.bucket.conflict == "siblings";
        let mut retries = Retries::new(NAME, self.retry_for);
        let mut pauses = SUPERSEDED_PAUSES.iter();
        while !entries.is_empty() {
            let (client, name) = (&self.client, &self.bucket.name);
            let keys: Vec<_> = entries.iter().map(|entry| &entry.key[..]).collect();
            unconfirmed.begin_request(&keys)?;
            let results = client.replace_entries(name, &entries, has_siblings, Some(self.w));
            let results = match results.await {
                Ok(results) => results,
                Err(error) => {
                    let unknown = entries
                        .iter()
                        .filter(|_| error.outcome() == Outcome::Unknown);
                    unconfirmed.end_request(unknown.map(|entry| entry.key.clone()))?;
                    self.forget_node();
                    retries.pause(error).await?;
                    continue;
                }
            };
            let unknown = entries.iter().zip(&results).filter(|(_, result)| {
                matches!(result, Err(problem) if problem.outcome() == Outcome::Unknown)
            });
            unconfirmed.end_request(unknown.map(|(entry, _)| entry.key.clone()))?;
            let (mut failure, mut superseded) = (None::<Error>, None);
            for (entry, result) in std::mem::take(&mut entries).into_iter().zip(results) {
                match result {
                    Ok(stored) if !stored.superseded => {
                        retries.note_progress();
                        continue;
                    }
                    Ok(_) => superseded = Some(entry.key.clone()),
                    Err(problem) if failure.is_none() || !problem.is_clusters_fault() => {
                        failure = Some(key_error(&entry.key, problem));
                    }
                    Err(_) => {}
                }
                entries.push(entry);
            }
            if let Some(error) = failure {
                self.forget_node();
                retries.pause(error).await?;
            } else if let Some(key) = superseded {
                let Some(&pause) = pauses.next() else {
                    bail!(
                        "the target keeps a newer version of key `{}`; stop its other writers, and check its clocks",
                        key.escape_ascii()
                    );
                };
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    }
}
