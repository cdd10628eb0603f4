//! Commands on a whole bucket: `SCAN`, `KEYS`, `DBSIZE` and `FLUSHDB`.

use bytes::Bytes;

use super::commands::Keyspace;
use super::error::Error;
use super::glob::{Glob, PATTERN_BYTES_MAX};
use super::parse::{integer, is};
use super::reply::Reply;
use super::request::ARG_BYTES;
use super::session::Session;
use crate::memory_budget::{BATCH_BYTES_MAX, SMALL, Share};
use crate::service::keys::Access;

/// Ten times Redis's, because each page asks most nodes.
const SCAN_COUNT: usize = 100;
/// Maximum keys in the reply of `KEYS`.
const KEYS_MAX: usize = 100_000;

pub(super) fn glob(pattern: &[u8]) -> Result<Glob, Error> {
    let too_long = || Error::invalid(format!("the pattern exceeds {PATTERN_BYTES_MAX} bytes"));
    Glob::new(pattern).ok_or_else(too_long)
}

impl Session {
    pub(super) async fn keyspace(&self, which: Keyspace, args: &[Bytes]) -> Result<Reply, Error> {
        match which {
            Keyspace::Scan => self.scan(args).await,
            Keyspace::Keys => self.matching_keys(&args[0]).await,
            Keyspace::Size => self.size().await,
            Keyspace::Flush => self.flush(args).await,
        }
    }

    async fn scan(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let cursor = std::str::from_utf8(&args[0]).ok();
        let cursor = cursor.and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or(Error::fixed("ERR invalid cursor"))?;
        let (mut pattern, mut count, mut wants_strings) = (&b"*"[..], SCAN_COUNT, true);
        for option in args[1..].chunks(2) {
            match option {
                [name, value] if is(name, "match") => pattern = value,
                [name, value] if is(name, "type") => wants_strings = is(value, "string"),
                [name, value] if is(name, "count") => {
                    let given = usize::try_from(integer(value)?).ok();
                    count = given.filter(|count| *count > 0).ok_or(Error::SYNTAX)?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        let (glob, _table) = self.compile(pattern)?;
        let _slot = self.admit(Access::Read)?;
        let bucket = self.bucket().await?;
        let walk = self.keys().walk(self.request(), &bucket, &glob.prefix())?;
        let (keys, next) = if wants_strings {
            walk.page(cursor, count).await?
        } else {
            (Vec::new(), 0)
        };
        let keys = self.filter(&glob, keys).await?.into_iter();
        let keys = Reply::Array(keys.map(Reply::Bulk).collect());
        Ok(Reply::Array(vec![Reply::bulk(next.to_string()), keys]))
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
        let bucket = self.bucket().await?;
        let mut walk = self.keys().walk(self.request(), &bucket, &glob.prefix())?;
        let (mut found, mut bytes, mut share) = (Vec::new(), 0, None);
        while let Some(keys) = walk.next().await? {
            for key in &self.filter(&glob, keys).await? {
                bytes += key.len() + ARG_BYTES;
                // A copy, because the key may share the buffer of its page.
                found.push(Reply::Bulk(Bytes::copy_from_slice(key)));
            }
            if found.len() > KEYS_MAX || bytes > BATCH_BYTES_MAX {
                return Err(Error::invalid(format!(
                    "more than {KEYS_MAX} keys or {BATCH_BYTES_MAX} bytes match; use SCAN"
                )));
            }
            self.keys().widen(&mut share, bytes)?;
        }
        Ok(Reply::Array(found))
    }

    async fn size(&self) -> Result<Reply, Error> {
        let _slot = self.admit(Access::Read)?;
        let bucket = self.bucket().await?;
        let (mut walk, mut count) = (self.keys().walk(self.request(), &bucket, b"")?, 0);
        while let Some(keys) = walk.next().await? {
            count += keys.len();
        }
        Ok(Reply::count(count))
    }

    async fn flush(&self, args: &[Bytes]) -> Result<Reply, Error> {
        match args {
            [] => {}
            [mode] if is(mode, "sync") || is(mode, "async") => {}
            _ => return Err(Error::SYNTAX),
        }
        let _slot = self.admit(Access::Write)?;
        let bucket = self.bucket().await?;
        let mut audit = FlushAudit {
            session: self,
            status: 503,
        };
        let cleared = self.keys().clear(self.request(), &bucket).await;
        let cleared = cleared.map_err(Error::from);
        audit.status = cleared.as_ref().map_or_else(|error| error.status, |()| 200);
        drop(audit);
        cleared.map(|()| Reply::OK)
    }
}

/// Logs a `FLUSHDB` when it is dropped, and so also if the command is abandoned.
struct FlushAudit<'a> {
    session: &'a Session,
    status: u16,
}

impl Drop for FlushAudit<'_> {
    fn drop(&mut self) {
        // Denials are logged like those of all commands.
        if !matches!(self.status, 401 | 403) {
            self.session
                .audit_entry("flushdb", self.status)
                .log_action();
        }
    }
}
