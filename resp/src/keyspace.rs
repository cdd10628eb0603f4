//! Commands on whole buckets: `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.
//!
//! Tools send these to every database, so only `FLUSHDB` creates the bucket of an unused one.

use bytes::Bytes;
use torc_redis::args::{cursor, glob, integer, is};
use torc_redis::glob::Glob;
use torc_redis::{Error, Kind, Reply};
use torc_ring::auth::Role;
use torc_shell::memory_budget::{BATCH_BYTES_MAX, SMALL, Share};
use torc_shell::service::keys::{Access, BulkError, OpenBucket};

use super::commands::Keyspace;
use super::request::ARG_BYTES;
use super::session::Session;

/// Ten times Redis's, because each page asks most nodes.
const SCAN_COUNT: usize = 100;
/// Maximum keys in the reply of `KEYS`.
const KEYS_MAX: usize = 100_000;

impl Session {
    pub(super) async fn keyspace(&self, which: Keyspace, args: &[Bytes]) -> Result<Reply, Error> {
        match which {
            Keyspace::Scan => self.scan(args).await,
            Keyspace::Keys => self.matching_keys(&args[0]).await,
            Keyspace::Size => self.size().await,
            Keyspace::Flush | Keyspace::FlushAll => self.flush(which, args).await,
        }
    }

    /// Returns `None` if no node has used the selected database.
    async fn selected_bucket(&self) -> Result<Option<OpenBucket>, Error> {
        if let bucket @ Some(_) = self.bucket_if_used(self.database).await? {
            return Ok(bucket);
        }
        self.shared.state.channels.confirm_config().await?;
        self.bucket_if_used(self.database).await
    }

    async fn scan(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let cursor = cursor(&args[0])?;
        let (mut pattern, mut count, mut kind) = (&b"*"[..], SCAN_COUNT, None);
        for option in args[1..].chunks(2) {
            match option {
                [name, value] if is(name, "match") => pattern = value,
                [name, value] if is(name, "type") => kind = Some(value),
                [name, value] if is(name, "count") => {
                    let given = usize::try_from(integer(value)?).ok();
                    count = given.filter(|count| *count > 0).ok_or(Error::SYNTAX)?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        let (glob, _table) = self.compile(pattern)?;
        let _slot = self.admit(Access::Read)?;
        let Some(bucket) = self.selected_bucket().await? else {
            return Ok(Reply::Array(vec![
                Reply::bulk("0"),
                Reply::Array(Vec::new()),
            ]));
        };
        let walk = self.keys().walk(self.request(), &bucket, &glob.prefix())?;
        let (keys, next) = walk.page(cursor, count).await?;
        let mut keys = self.filter(&glob, keys).await?;
        if let Some(kind) = kind {
            keys = self.of_type(&bucket, keys, kind).await?;
        }
        Ok(Reply::Array(vec![
            Reply::bulk(next.to_string()),
            Reply::bulks(keys),
        ]))
    }

    async fn of_type(
        &self,
        bucket: &OpenBucket,
        keys: Vec<Bytes>,
        kind: &[u8],
    ) -> Result<Vec<Bytes>, Error> {
        if !bucket.supports_conditions() {
            return Ok(if is(kind, "string") { keys } else { Vec::new() });
        }
        let (mut request, mut matching) = (self.request(), Vec::new());
        request.timeout = self.keys().settings().deadline + self.keys().extra_time(keys.len());
        let read = self.keys().get_each(request, bucket, keys, |key, found| {
            matching.extend(
                found
                    .entry()
                    .filter(|it| is(kind, Kind::name_of(it)))
                    .map(|_| key),
            );
            Ok(())
        });
        read.await?;
        Ok(matching)
    }

    /// Compiles a pattern, and counts a large one against the memory budget.
    fn compile(&self, pattern: &[u8]) -> Result<(Glob, Option<Share>), Error> {
        let (glob, mut share) = (glob(pattern)?, None);
        if glob.table_bytes() > SMALL {
            self.keys().widen(&mut share, glob.table_bytes())?;
        }
        Ok((glob, share))
    }

    async fn filter(&self, glob: &Glob, mut keys: Vec<Bytes>) -> Result<Vec<Bytes>, Error> {
        let work = keys.iter().map(|key| key.len() * glob.steps()).sum();
        let filter = || keys.retain(|key| glob.matches(key));
        self.keys()
            .finish(work, self.step_deadline(), filter)
            .await?;
        Ok(keys)
    }

    async fn matching_keys(&self, pattern: &[u8]) -> Result<Reply, Error> {
        let (glob, _table) = self.compile(pattern)?;
        let _slot = self.admit(Access::Read)?;
        let Some(bucket) = self.selected_bucket().await? else {
            return Ok(Reply::Array(Vec::new()));
        };
        let mut walk = self.keys().walk(self.request(), &bucket, &glob.prefix())?;
        let (mut found, mut bytes, mut share) = (Vec::new(), 0, None);
        while let Some(keys) = walk.next().await? {
            for key in &self.filter(&glob, keys).await? {
                bytes += key.len() + ARG_BYTES;
                // A copy, because the key may share the buffer of its page.
                found.push(Reply::Bulk(Bytes::copy_from_slice(key)));
            }
            if found.len() > KEYS_MAX || bytes > BATCH_BYTES_MAX {
                return Err(Error::limit(format!(
                    "more than {KEYS_MAX} keys or {BATCH_BYTES_MAX} bytes match; use SCAN"
                )));
            }
            self.keys().widen(&mut share, bytes)?;
        }
        Ok(Reply::Array(found))
    }

    async fn size(&self) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Read)?;
        let Some(bucket) = self.selected_bucket().await? else {
            return Ok(Reply::Integer(0));
        };
        let (mut walk, mut count) = (self.keys().walk(self.request(), &bucket, b"")?, 0);
        while let Some(keys) = walk.advance().await? {
            count += keys.len();
        }
        Ok(Reply::count(count))
    }

    async fn flush(&self, which: Keyspace, args: &[Bytes]) -> Result<Reply, Error> {
        match args {
            [] => {}
            [mode] if is(mode, "sync") || is(mode, "async") => {}
            _ => return Err(Error::SYNTAX),
        }
        let _slot = self.admit(Access::Write)?;
        self.caller.require(Role::Admin)?;
        let (name, buckets) = match which {
            Keyspace::FlushAll => ("flushall", self.all_buckets().await?),
            _ => ("flushdb", vec![self.bucket().await?]),
        };
        let mut audit = FlushAudit {
            session: self,
            name,
            status: 503,
        };
        let cleared = self.repeat_idempotent(|| self.clear(&buckets)).await;
        audit.status = cleared.as_ref().map_or_else(|error| error.status, |()| 200);
        drop(audit);
        cleared.map(|()| Reply::OK)
    }

    /// Returns the existing buckets of all databases. Fails if one cannot be flushed, before any is.
    async fn all_buckets(&self) -> Result<Vec<OpenBucket>, Error> {
        self.shared.state.channels.confirm_config().await?;
        let mut buckets = Vec::new();
        for (number, name) in self.shared.databases.names().iter().enumerate() {
            match self.bucket_if_used(number).await {
                Ok(Some(bucket)) if self.keys().view()?.config.is_read_only(bucket.id()) => {
                    let message = format!("bucket `{name}` of database {number} is read-only");
                    return Err(Error::new(423, "READONLY", message));
                }
                Err(error) if error.status == 404 => {}
                bucket => buckets.extend(bucket?),
            }
        }
        Ok(buckets)
    }

    async fn clear(&self, buckets: &[OpenBucket]) -> Result<(), BulkError> {
        for (index, bucket) in buckets.iter().enumerate() {
            self.restart_deadline();
            let cleared = self.keys().clear(self.request(), bucket).await;
            cleared.map_err(|error| error.after_writes(index > 0))?;
        }
        Ok(())
    }
}

/// Logs a flush when it is dropped, and so also if the command is abandoned.
struct FlushAudit<'a> {
    session: &'a Session,
    name: &'static str,
    status: u16,
}

impl Drop for FlushAudit<'_> {
    fn drop(&mut self) {
        // Denials are logged like those of all commands.
        if !matches!(self.status, 401 | 403) {
            self.session
                .audit_entry(self.name, self.status)
                .log_action();
        }
    }
}
