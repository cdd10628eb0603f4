//! Opens an export as a stream of text, any number of times: spools pipes, decompresses gzip,
//! decodes other character encodings and rejects unsupported containers.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Chain, Cursor, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::read::MultiGzDecoder;

/// Bytes at the start of an export from which its format is detected.
const HEAD_BYTES: u64 = 64 << 10;

/// Offset and signature of containers that cannot be read, with the remedy.
const CONTAINERS: &[(usize, &[u8], &str)] = &[
    (
        0,
        b"PGDMP",
        "a pg_dump archive in custom format; run `pg_restore -f - FILE | torc import -`",
    ),
    (
        0,
        b"toc.dat\0",
        "a pg_dump archive in tar format; run `pg_restore -f - FILE | torc import -`",
    ),
    (
        0,
        b"PGCOPY\n\xff",
        "PostgreSQL's binary COPY format; export with `FORMAT csv, HEADER`",
    ),
    (257, b"ustar\0", "a tar archive; unpack it first"),
    (257, b"ustar  \0", "a tar archive; unpack it first"),
    (
        0,
        b"PK\x03\x04",
        "a zip archive or a spreadsheet (xlsx, ods); unpack it or save it as CSV",
    ),
    (
        0,
        b"\xd0\xcf\x11\xe0",
        "an Excel workbook (xls); save it as CSV",
    ),
    (0, b"7z\xbc\xaf", "a 7z archive; unpack it first"),
    (
        0,
        b"\x1f\x8b",
        "compressed with gzip twice; run `zcat FILE | torc import -`",
    ),
    (
        0,
        b"\xfd7zXZ",
        "compressed with xz; run `xzcat FILE | torc import -`",
    ),
    (
        4,
        b"1AY&SY",
        "compressed with bzip2; run `bzcat FILE | torc import -`",
    ),
    (
        0,
        b"\x28\xb5\x2f\xfd",
        "compressed with zstd; run `zstdcat FILE | torc import -`",
    ),
    (
        0,
        b"\x04\x22\x4d\x18",
        "compressed with lz4; run `lz4cat FILE | torc import -`",
    ),
    (
        0,
        b"SQLite format 3\0",
        "a SQLite database; export the table with `sqlite3 -json`",
    ),
    (
        0,
        b"PAR1\x15",
        "a Parquet file; export the table as CSV or JSON",
    ),
    (
        16,
        b"\xed\xda\x0c\xed",
        "an etcd snapshot; export with `etcdctl get '' --prefix -w json`",
    ),
    (
        0,
        b"age-encryption.org/",
        "encrypted with age; decrypt it first",
    ),
    (0, b"\xff\xfe\0\0", "UTF-32 text; save it as UTF-8"),
    (0, b"\0\0\xfe\xff", "UTF-32 text; save it as UTF-8"),
];

type Stream = Box<dyn Read + Send>;

/// An export that can be read repeatedly.
pub(crate) struct Input {
    file: Arc<File>,
    /// The unread part of a pipe. Bytes taken from it are appended to `file`, a temporary file.
    pipe: Option<Arc<Mutex<Stream>>>,
}

/// The decoded text of an export.
pub(crate) struct Text {
    pub(crate) reader: BufReader<Stream>,
    /// Whether the encoding was given or detected, which overrides what a SQL dump declares.
    pub(crate) is_decoded: bool,
}

impl Input {
    /// Opens a file; `-` is standard input.
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        let pipe: Stream = if path == Path::new("-") {
            Box::new(io::stdin())
        } else {
            let file = File::open(path)?;
            let metadata = file.metadata()?;
            if metadata.is_dir() {
                return Err(io::Error::other(
                    "it is a directory; use `torc restore` for a backup, or `pg_restore -f - DIR | torc import -` for a pg_dump archive",
                ));
            }
            if metadata.is_file() {
                return Ok(Self::from_file(file));
            }
            Box::new(file)
        };
        Ok(Self {
            file: Arc::new(tempfile::tempfile().map_err(|error| spool_error(&error))?),
            pipe: Some(Arc::new(Mutex::new(pipe))),
        })
    }

    pub(crate) fn from_file(file: File) -> Self {
        let file = Arc::new(file);
        Self { file, pipe: None }
    }

    /// Returns the file's metadata; for a pipe, that of what has been read.
    pub(crate) fn metadata(&self) -> io::Result<std::fs::Metadata> {
        self.file.metadata()
    }

    /// Reads from the start. A byte order mark overrides `encoding`. An RDB file is not decoded.
    pub(crate) fn text(&self, encoding: Option<&'static Encoding>) -> io::Result<Text> {
        let replay = Replay {
            file: Arc::clone(&self.file),
            pipe: self.pipe.clone(),
            position: 0,
        };
        let mut input = peek::<Stream>(Box::new(replay))?;
        if head(&input).starts_with(b"\x1f\x8b") {
            input = peek::<Stream>(Box::new(Gunzip(MultiGzDecoder::new(input))))?;
        }
        let start = head(&input);
        for (offset, signature, what) in CONTAINERS {
            if start
                .get(*offset..)
                .is_some_and(|rest| rest.starts_with(signature))
            {
                return Err(io::Error::other(format!("it is {what}")));
            }
        }
        let marked = Encoding::for_bom(start).map(|(encoding, _)| encoding);
        let detected = marked.or(encoding).or_else(|| unmarked_utf16(start));
        let detected = detected.filter(|_| !crate::rdb::is_rdb(start));
        let stream: Stream = match detected {
            // Invalid bytes after a UTF-8 mark get the same warning as without one.
            Some(detected) if detected == UTF_8 && encoding.is_none() => {
                input.get_mut().0.set_position(3);
                Box::new(input)
            }
            Some(detected) => Box::new(Transcode {
                input: BufReader::new(input),
                decoder: detected.new_decoder_with_bom_removal(),
                output: Cursor::default(),
                offset: 0,
                is_finished: false,
            }),
            None => Box::new(input),
        };
        Ok(Text {
            reader: BufReader::with_capacity(256 << 10, stream),
            is_decoded: detected.is_some(),
        })
    }
}

/// A reader whose first bytes can be inspected with [`head`].
pub(crate) type Peeked<R> = Chain<Cursor<Vec<u8>>, R>;

pub(crate) fn peek<R: Read>(mut input: R) -> io::Result<Peeked<R>> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(Cursor::new(head).chain(input))
}

pub(crate) fn head<R>(input: &Peeked<R>) -> &[u8] {
    input.get_ref().0.get_ref()
}

/// Recognises UTF-16 without a byte order mark by the zero bytes of its ASCII characters.
fn unmarked_utf16(head: &[u8]) -> Option<&'static Encoding> {
    let units = || head.chunks_exact(2).take(16);
    let is_mostly_ascii = |high: usize| {
        let ascii = units().filter(|unit| unit[high] == 0 && unit[1 - high] != 0);
        ascii.count() * 4 > units().count() * 3
    };
    if is_mostly_ascii(1) {
        Some(UTF_16LE)
    } else {
        is_mostly_ascii(0).then_some(UTF_16BE)
    }
}

fn spool_error(error: &io::Error) -> io::Error {
    io::Error::other(format!("failed to buffer the input in $TMPDIR: {error}"))
}

struct Replay {
    file: Arc<File>,
    pipe: Option<Arc<Mutex<Stream>>>,
    position: u64,
}

impl Read for Replay {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut read = self.file.read_at(buffer, self.position)?;
        if read == 0
            && !buffer.is_empty()
            && let Some(pipe) = &self.pipe
        {
            let mut pipe = pipe.lock().unwrap_or_else(PoisonError::into_inner);
            read = pipe.read(buffer)?;
            if read == 0 {
                // A terminal would block again on the next pass.
                *pipe = Box::new(io::empty());
            }
            let written = self.file.as_ref().write_all(&buffer[..read]);
            written.map_err(|error| spool_error(&error))?;
        }
        self.position += read as u64;
        Ok(read)
    }
}

struct Gunzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            io::Error::other(format!("the gzip data is truncated or corrupt: {error}"))
        })
    }
}

/// Decodes to UTF-8. Invalid input is an error, where `encoding_rs_io` would silently replace it.
struct Transcode<R> {
    input: R,
    decoder: Decoder,
    output: Cursor<Vec<u8>>,
    offset: u64,
    is_finished: bool,
}

impl<R: BufRead> Read for Transcode<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.fill_buf()?.is_empty() && !self.is_finished {
            let source = self.input.fill_buf()?;
            self.is_finished = source.is_empty();
            let mut output = vec![0; 32 << 10];
            let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(
                source,
                &mut output,
                self.is_finished,
            );
            self.input.consume(read);
            self.offset += read as u64;
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::other(format!(
                    "invalid {} at byte {}: the file is truncated or needs another --encoding",
                    self.decoder.encoding().name(),
                    self.offset
                )));
            }
            output.truncate(written);
            self.output = Cursor::new(output);
        }
        self.output.read(buffer)
    }
}
