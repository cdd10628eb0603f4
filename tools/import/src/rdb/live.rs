//! Copies a database of a running Redis or Valkey server into a temporary RDB file. It only reads from the server.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use redis::{IntoConnectionInfo as _, cmd};
use tempfile::SpooledTempFile;
use xxhash_rust::xxh3::xxh3_128;

use super::connection::{Connection, Scalar};
use super::value::{self, PLACEHOLDER, Server};
use super::{EOF, EXPIRETIME_MS, SELECTDB, SLOT_INFO, quote};
use crate::collection::IN_MEMORY_BYTES_MAX;

/// The `COUNT` of each `SCAN`.
const SCAN_COUNT: usize = 100;
/// Without `INFO`, this many databases are tried, or until the server refuses one.
const DATABASES_MAX: u32 = 1_024;
/// A `DUMP` payload ends with the RDB version in 2 bytes, and a checksum.
const FOOTER_BYTES: u64 = 10;
/// The first RDB version that only Valkey writes.
const VALKEY_VERSION: u16 = 80;

/// Returns the export as a URL, if it names a server.
pub(crate) fn url(export: &Path) -> Option<&str> {
    export.to_str().filter(|text| {
        let scheme = text.split_once("://").map(|it| it.0.to_ascii_lowercase());
        scheme.is_some_and(|it| ["redis", "rediss", "valkey", "valkeys"].contains(&&*it))
    })
}

/// Returns the name of an export for messages. It omits the credentials and parameters of a URL.
pub fn export_name(export: &Path) -> String {
    let name = export.display().to_string();
    let Some((scheme, rest)) = name.split_once("://") else {
        return name;
    };
    let address = rest.rsplit('@').next().unwrap_or_default();
    format!(
        "{scheme}://{}",
        address.split('?').next().unwrap_or_default()
    )
}

/// Returns the file, which has no name, and the chosen database. `database` overrides the one in the URL.
pub(crate) fn copy(url: &str, database: Option<u32>) -> io::Result<(File, Option<u32>)> {
    let (mut connection, database) = connect(url, database)?;
    let connection = &mut connection;
    // Redis 6 has no absolute expiry times. A server may also forbid these two commands.
    let has_times = connection
        .try_query::<()>(cmd("PEXPIRETIME").arg(""))?
        .is_ok();
    let info: String = connection.try_query(&cmd("INFO"))?.unwrap_or_default();
    let mut file = BufWriter::new(tempfile::tempfile()?);
    // Any later version has the same header and opcodes.
    file.write_all(b"REDIS0012")?;
    if info.contains("cluster_enabled:1") {
        file.write_all(&[SLOT_INFO, 0, 0, 0])?;
    }
    write_select(&mut file, database.unwrap_or(0))?;
    let mut is_valkey = false;
    scan(connection, |connection, keys| {
        is_valkey |= dump(connection, keys, has_times, &mut file).map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => io::Error::other(format!("{error}; DUMP blocks it for long if a key is very large, so import its RDB file instead")),
            _ => error,
        })?;
        Ok(())
    })?;
    // Unless a database was chosen, the keys of the others are reported as skipped.
    let number = |line: &str| {
        line.strip_prefix("db")?
            .split_once(":keys=")?
            .0
            .parse()
            .ok()
    };
    let others = info
        .lines()
        .filter_map(number)
        .chain((1..DATABASES_MAX).filter(|_| info.is_empty()));
    for other in others.filter(|&it: &u32| it != 0 && database.is_none()) {
        match connection.try_query(cmd("SELECT").arg(other))? {
            Ok(()) => {}
            Err(_) if info.is_empty() => break,
            Err(error) => return Err(io::Error::other(error.to_string())),
        }
        write_select(&mut file, other)?;
        scan(connection, |_, keys| {
            (keys.iter()).try_for_each(|key| write_header(&mut file, PLACEHOLDER, key))
        })?;
    }
    // A checksum of 0 is not checked.
    file.write_all(&[EOF, 0, 0, 0, 0, 0, 0, 0, 0])?;
    let file = file.into_inner()?;
    if is_valkey {
        file.write_all_at(b"VALKEY080", 0)?;
    }
    Ok((file, database))
}

/// Visits the keys of the selected database in batches.
fn scan(
    connection: &mut Connection,
    mut visit: impl FnMut(&mut Connection, &[Vec<u8>]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut cursor, mut seen) = (0_u64, HashSet::new());
    loop {
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg("COUNT").arg(SCAN_COUNT);
        let mut keys: Vec<Vec<u8>>;
        (cursor, keys) = connection.query(&scan)?;
        // `SCAN` may return a key more than once.
        keys.retain(|key| seen.insert(xxh3_128(key)));
        visit(connection, &keys)?;
        if cursor == 0 {
            return Ok(());
        }
    }
}

fn connect(url: &str, mut database: Option<u32>) -> io::Result<(Connection, Option<u32>)> {
    let invalid = || {
        io::Error::other(
            "the URL is invalid; expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], with special characters percent-encoded",
        )
    };
    // An unescaped `/`, `?` or `#` in a password would turn a part of it into the host.
    let credentials = url.split_once("://").and_then(|it| it.1.rsplit_once('@'));
    if credentials.is_some_and(|it| it.0.contains(['/', '?', '#'])) {
        return Err(invalid());
    }
    let info = url.into_connection_info().map_err(|_| invalid())?;
    let mut settings = info.redis_settings().clone();
    let has_path = export_name(Path::new(url))
        .trim_end_matches('/')
        .matches('/')
        .count()
        > 2;
    if database.is_none() && has_path {
        database = Some(settings.db().try_into().map_err(|_| invalid())?);
    }
    if let (None, Ok(password)) = (settings.password(), std::env::var("REDISCLI_AUTH")) {
        settings = settings.set_password(password);
    }
    let mut connection = Connection::open(info.addr())?;
    if let Some(password) = settings.password() {
        // A refusal may repeat the password, so only its code is shown.
        connection
            .try_query::<()>(cmd("AUTH").arg(settings.username()).arg(password))?
            .map_err(|error| {
                io::Error::other(format!(
                    "authentication failed ({})",
                    error.code().unwrap_or("ERR")
                ))
            })?;
    }
    if let Some(number @ 1..) = database {
        connection.query::<()>(cmd("SELECT").arg(number))?;
    }
    Ok((connection, database))
}

/// Writes the keys to the file. Returns whether any has Valkey's format.
fn dump(
    connection: &mut Connection,
    keys: &[Vec<u8>],
    has_times: bool,
    file: &mut impl Write,
) -> io::Result<bool> {
    let expiry = if has_times { "PEXPIRETIME" } else { "PTTL" };
    let mut pipeline = redis::pipe();
    // The expiries come first, so that large values do not delay them.
    for name in [expiry, "DUMP"] {
        for key in keys {
            pipeline.cmd(name).arg(key);
        }
    }
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let base = i64::try_from(if has_times { 0 } else { now }).unwrap_or(i64::MAX);
    connection.send(&pipeline.get_packed_pipeline())?;
    let expiries = keys.iter().map(|_| connection.receive(&mut io::sink()));
    let mut is_valkey = false;
    for (key, expiry) in keys.iter().zip(expiries.collect::<io::Result<Vec<_>>>()?) {
        let mut payload = SpooledTempFile::new(IN_MEMORY_BYTES_MAX);
        match (connection.receive(&mut payload)?, expiry) {
            (Scalar::Error(error), _) | (_, Scalar::Error(error)) => {
                return Err(io::Error::other(format!("key {}: {error}", quote(key))));
            }
            // The key was deleted or has expired since the scan.
            (Scalar::Nil, _) | (_, Scalar::Integer(-2)) => {}
            (Scalar::String(length), Scalar::Integer(time)) if length > FOOTER_BYTES => {
                if time >= 0 {
                    file.write_all(&[EXPIRETIME_MS])?;
                    file.write_all(&time.saturating_add(base).to_le_bytes())?;
                }
                is_valkey |=
                    write_key(file, key, payload, length - FOOTER_BYTES)? == Server::Valkey;
            }
            _ => {
                return Err(io::Error::other(format!(
                    "key {}: invalid response to DUMP",
                    quote(key)
                )));
            }
        }
    }
    Ok(is_valkey)
}

/// Writes a payload, which is a type, a value and a footer, as an RDB record. Returns the server whose format it has.
fn write_key(
    file: &mut impl Write,
    key: &[u8],
    mut payload: SpooledTempFile,
    footer_at: u64,
) -> io::Result<Server> {
    let (mut version, mut code) = ([0; 2], [0]);
    payload.seek(SeekFrom::Start(footer_at))?;
    payload.read_exact(&mut version)?;
    payload.rewind()?;
    payload.read_exact(&mut code)?;
    let server = match u16::from_le_bytes(version) {
        VALKEY_VERSION.. => Server::Valkey,
        _ => Server::Redis,
    };
    if value::is_known(server, code[0]) {
        write_header(file, code[0], key)?;
        io::copy(&mut payload.take(footer_at - 1), file)?;
    } else {
        write_header(file, PLACEHOLDER, key)?;
    }
    Ok(server)
}

fn write_header(file: &mut impl Write, code: u8, key: &[u8]) -> io::Result<()> {
    file.write_all(&[code])?;
    write_length(file, key.len() as u64)?;
    file.write_all(key)
}

fn write_select(file: &mut impl Write, database: u32) -> io::Result<()> {
    file.write_all(&[SELECTDB])?;
    write_length(file, database.into())
}

fn write_length(file: &mut impl Write, length: u64) -> io::Result<()> {
    file.write_all(&[0x81])?;
    file.write_all(&length.to_be_bytes())
}
