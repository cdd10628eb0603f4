//! Copies a database of a running Redis or Valkey server into a temporary RDB file. It only reads from the server.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use redis::{Connection, IntoConnectionInfo as _, RedisError, cmd};
use xxhash_rust::xxh3::xxh3_128;

use super::value::{self, PLACEHOLDER, Server};
use super::{EOF, EXPIRETIME_MS, SELECTDB, SLOT_INFO, quote};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum wait for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// The `COUNT` of each `SCAN`. The values of these keys are in memory together.
const SCAN_COUNT: usize = 100;
/// A `DUMP` payload ends with the RDB version in 2 bytes, and a checksum.
const FOOTER_BYTES: usize = 10;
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
    let has_times = cmd("PEXPIRETIME").arg("").exec(connection).is_ok();
    let info: String = cmd("INFO").query(connection).unwrap_or_default();
    let mut file = BufWriter::new(tempfile::tempfile()?);
    // Any later version has the same header and opcodes.
    file.write_all(b"REDIS0012")?;
    if info.contains("cluster_enabled:1") {
        file.write_all(&[SLOT_INFO, 0, 0, 0])?;
    }
    write_select(&mut file, database.unwrap_or(0))?;
    let mut is_valkey = false;
    scan(connection, |connection, keys| {
        for (key, (payload, expiry)) in keys.iter().zip(dump(connection, keys, has_times)?) {
            // The key may have been deleted or have expired since the scan.
            if let Some(payload) = payload.filter(|_| expiry != -2) {
                is_valkey |= write_key(&mut file, key, &payload, expiry)? == Server::Valkey;
            }
        }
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
    let others = info.lines().filter_map(number);
    for other in others.filter(|&it: &u32| it != 0 && database.is_none()) {
        cmd("SELECT")
            .arg(other)
            .exec(connection)
            .map_err(|it| failure(&it))?;
        write_select(&mut file, other)?;
        scan(connection, |_, keys| {
            (keys.iter()).try_for_each(|key| write_record(&mut file, PLACEHOLDER, key, &[]))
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
        (cursor, keys) = scan.query(connection).map_err(|it| failure(&it))?;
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
    let info = info.set_redis_settings(settings.set_db(database.unwrap_or(0).into()));
    // It fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let open = || {
        let connection = redis::Client::open(info)?.get_connection_with_timeout(CONNECT_TIMEOUT)?;
        connection.set_read_timeout(Some(IO_TIMEOUT))?;
        connection.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(connection)
    };
    Ok((open().map_err(|it| failure(&it))?, database))
}

fn failure(error: &RedisError) -> io::Error {
    if error.is_timeout() {
        return io::Error::other("the server did not respond in time");
    }
    io::Error::other(error.to_string())
}

/// Returns each key's payload, and its expiry in milliseconds since 1970: -1 for none, and -2 if the key is absent.
fn dump(
    connection: &mut Connection,
    keys: &[Vec<u8>],
    has_times: bool,
) -> io::Result<Vec<(Option<Vec<u8>>, i64)>> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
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
    let replies = pipeline.ignore_errors().query(connection);
    let mut expiries: Vec<redis::Value> = replies.map_err(|it| failure(&it))?;
    let payloads = expiries.split_off(keys.len().min(expiries.len()));
    let replies = keys.iter().zip(payloads.into_iter().zip(expiries));
    let parse = |(key, replies): (&Vec<u8>, _)| match replies {
        (redis::Value::BulkString(payload), redis::Value::Int(time)) => {
            let start = if time < 0 { 0 } else { base };
            Ok((Some(payload), time.saturating_add(start)))
        }
        (redis::Value::Nil, _) => Ok((None, -2)),
        (redis::Value::ServerError(error), _) | (_, redis::Value::ServerError(error)) => {
            Err(io::Error::other(format!("key {}: {error}", quote(key))))
        }
        _ => Err(invalid_dump(key)),
    };
    replies.map(parse).collect()
}

fn invalid_dump(key: &[u8]) -> io::Error {
    io::Error::other(format!("key {}: invalid response to DUMP", quote(key)))
}

/// Writes a payload, which is a type and a value, as an RDB record. Returns the server whose format it has.
fn write_key(file: &mut impl Write, key: &[u8], payload: &[u8], expiry: i64) -> io::Result<Server> {
    let Some(([code, data @ ..], [low, high, ..])) = payload.split_last_chunk::<FOOTER_BYTES>()
    else {
        return Err(invalid_dump(key));
    };
    let server = match u16::from_le_bytes([*low, *high]) {
        VALKEY_VERSION.. => Server::Valkey,
        _ => Server::Redis,
    };
    if expiry >= 0 {
        file.write_all(&[EXPIRETIME_MS])?;
        file.write_all(&expiry.to_le_bytes())?;
    }
    if value::is_known(server, *code) {
        write_record(file, *code, key, data)?;
    } else {
        write_record(file, PLACEHOLDER, key, &[])?;
    }
    Ok(server)
}

fn write_record(file: &mut impl Write, code: u8, key: &[u8], data: &[u8]) -> io::Result<()> {
    file.write_all(&[code])?;
    write_length(file, key.len() as u64)?;
    file.write_all(key)?;
    file.write_all(data)
}

fn write_select(file: &mut impl Write, database: u32) -> io::Result<()> {
    file.write_all(&[SELECTDB])?;
    write_length(file, database.into())
}

fn write_length(file: &mut impl Write, length: u64) -> io::Result<()> {
    file.write_all(&[0x81])?;
    file.write_all(&length.to_be_bytes())
}
