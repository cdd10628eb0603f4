//! Reads every file of a restore before it changes the cluster, and checks that the cluster accepts the values.

use torc_client::bulk::Entry;
use torc_client::plural;

use super::{EXAMPLES_MAX, Restore, remove_expired};
use crate::chunks::{Catalog, Head};
use crate::verify::Verifier;
use crate::{Error, Progress, target};

pub(super) struct Checked {
    /// One for each bucket.
    pub(super) catalogs: Vec<Catalog>,
    /// The damaged data files that the restore skips.
    pub(super) lost: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) async fn run(
    restore: &Restore<'_>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Checked, Error> {
    let Restore {
        manifest, options, ..
    } = restore;
    let limit = target::value_limit(&restore.cluster.client)
        .await?
        .map_or(usize::MAX, |it| it as usize);
    let mut catalogs: Vec<_> = manifest
        .buckets
        .iter()
        .map(|_| Catalog::default())
        .collect();
    let (prefix, mut has_keys, mut largest) = (&options.prefix, false, (limit, None));
    let mut inspect = |(bucket, chunks_at): (usize, Option<usize>), mut entries: Vec<Entry>| {
        entries.retain(|entry| entry.key.starts_with(prefix));
        has_keys |= !entries.is_empty();
        remove_expired(&mut entries, restore.clock);
        for entry in &entries {
            let size = match chunks_at {
                Some(at) => catalogs[bucket].add(at, entry, largest.0),
                None if Head::of(entry).is_some() => 0,
                None => entry.largest_part(),
            };
            if size > largest.0 {
                let name = format!(
                    "{}/{}",
                    manifest.buckets[bucket].name,
                    entry.key.escape_ascii()
                );
                largest = (size, Some(name));
            }
        }
    };
    let mut verifier = Verifier::new(restore.repository, &options.identities);
    let found = verifier.inspect(manifest, &mut inspect, progress).await?;
    let skips_damage = has_keys && (options.skip_damaged || !prefix.is_empty());
    let problem = if !found.damage.is_empty() && !skips_damage {
        format!(
            "found {}: {}{}",
            plural(found.damage.len(), "unusable file"),
            found.damage[..found.damage.len().min(EXAMPLES_MAX)].join("; "),
            if has_keys {
                "; --skip-damaged restores what the other files hold"
            } else {
                ""
            }
        )
    } else if found.has_wrong_key {
        Error::WrongKey.to_string()
    } else if !has_keys
        && !prefix.is_empty()
        && restore.restored.damaged_keys.is_empty()
        && restore.restored.busy_keys.is_empty()
    {
        format!(
            "the backup has no key with the prefix `{}`",
            prefix.escape_ascii()
        )
    } else if let (size, Some(key)) = largest {
        format!(
            "the value of `{key}` has {size} bytes, but the cluster accepts {limit}; raise `limits.value_bytes` on every node"
        )
    } else {
        return Ok(Checked {
            catalogs,
            lost: found.lost,
            warnings: found.damage,
        });
    };
    Err(Error::Refused(format!("nothing was restored: {problem}")))
}
