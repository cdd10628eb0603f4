//! `torc txn`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use torc_client::{TransactOptions, TransactResponse};

use crate::support::args::DataArgs;
use crate::support::errors::is_output_closed;
use crate::support::text_reader::{TextReader, stray_line_remedy};
use crate::support::{connect, output};

/// Maximum size of the input: twice the largest request, for indentation.
const INPUT_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, Args)]
#[command(
    after_help = "The input is {\"ops\":[...]}, a JSON array, or one operation per line. It prints one JSON result per \
    operation.\n\nExample: echo '[{\"op\":\"incr\",\"key\":\"a\",\"by\":-5},{\"op\":\"incr\",\"key\":\"b\",\"by\":5}]' | torc txn -b atomic"
)]
pub(crate) struct TxnArgs {
    /// File of operations: get, check, put, delete, incr or expire [default: standard input]
    file: Option<PathBuf>,
    /// A unique name for this transaction, which makes it safe to repeat for 60 s
    #[arg(long, value_name = "NAME")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    data: DataArgs,
}

pub(crate) async fn run(args: TxnArgs) -> anyhow::Result<ExitCode> {
    let client = connect::data(&args.data)?;
    let operations = match &args.file {
        Some(path) if path != Path::new("-") => std::fs::File::open(path)
            .map_err(anyhow::Error::from)
            .and_then(read)
            .with_context(|| format!("cannot read {}", path.display()))?,
        _ => read(io::stdin()).context("cannot read the operations")?,
    };
    let options = TransactOptions {
        deadline: args.data.deadline,
        idempotency_key: args.idempotency_key,
    };
    let running = client.transact_detailed(&args.data.bucket, &operations, &options);
    match print(running.await?) {
        Err(error) if !is_output_closed(&error) => {
            Err(error.context("the transaction committed, but its results are lost"))
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

fn print(response: TransactResponse) -> anyhow::Result<()> {
    if !response.is_complete {
        output::note(
            "torc: an earlier request committed this transaction, and not all of its results were kept",
        );
    }
    if response.results.is_empty() {
        return output::line(json!({ "replayed": true }).to_string());
    }
    response.results.into_iter().try_for_each(|mut result| {
        if response.replayed {
            result.more.insert("replayed".to_owned(), true.into());
        }
        output::line(serde_json::to_string(&result)?)
    })
}

/// Returns the JSON text of each operation. Any flaw in the input is an error, so that no part of it runs alone.
fn read(input: impl Read) -> anyhow::Result<Vec<String>> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct TxnDocument<'a> {
        #[serde(borrow)]
        ops: Vec<&'a RawValue>,
    }
    #[derive(Deserialize)]
    struct Probe {
        ops: Option<serde::de::IgnoredAny>,
    }

    let mut bytes = Vec::new();
    let mut limited = TextReader::new(input).take(INPUT_BYTES_MAX + 1);
    limited.read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= INPUT_BYTES_MAX,
        "the input exceeds {}",
        output::size(INPUT_BYTES_MAX)
    );
    let text = String::from_utf8(bytes)?;
    let values = serde_json::Deserializer::from_str(&text).into_iter::<&RawValue>();
    let values = values.collect::<Result<Vec<_>, _>>().map_err(|error| {
        let line = text.lines().nth(error.line().saturating_sub(1));
        match line.and_then(|line| stray_line_remedy(line.as_bytes())) {
            Some(remedy) => anyhow!("invalid JSON on line {}: {remedy}", error.line()),
            None => anyhow!("invalid JSON: {error}"),
        }
    })?;
    let is_request = |value: &RawValue| {
        let probe = serde_json::from_str::<Probe>(value.get());
        value.get().starts_with('{') && probe.is_ok_and(|probe| probe.ops.is_some())
    };
    let is_list = |value: &RawValue| value.get().starts_with('[') || is_request(value);
    let operations = match values[..] {
        [only] if is_request(only) => serde_json::from_str::<TxnDocument<'_>>(&text)?.ops,
        [only] if is_list(only) => serde_json::from_str(&text)?,
        _ if values.iter().copied().any(is_list) => {
            bail!("the input has more than one transaction; run them one at a time")
        }
        _ => values,
    };
    ensure!(!operations.is_empty(), "the input has no operations");
    Ok(operations.iter().map(|op| op.get().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = r#"{"op":"get","key":"é"}"#;

    #[test]
    fn every_layout_gives_the_same_operations() {
        let array = format!("\u{feff}[\r\n  {GET},\r\n  {GET}\r\n]\r\n");
        let utf16: Vec<u8> = array.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for input in [
            format!(r#"{{"ops":[{GET},{GET}]}}"#).into_bytes(),
            format!("{GET}\n\n{GET}").into_bytes(),
            array.into_bytes(),
            utf16,
        ] {
            assert_eq!(read(&input[..]).unwrap(), [GET, GET]);
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        for (input, expected) in [
            (format!("{GET}\n{{\"op\":"), "invalid JSON"),
            (format!("[{GET}] [{GET}]"), "more than one"),
            (format!(r#"{{"ops":[{GET}]}} {GET}"#), "more than one"),
            (format!(r#"{{"ops":[{GET}],"else":[]}}"#), "unknown field"),
            (format!("{GET}\n# note"), "line 2: comments"),
            (" \n".to_owned(), "no operations"),
        ] {
            let error = read(input.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{input}: {error}");
        }
        assert!(read(&b"{\"op\":\"get\",\"key\":\"\xe9\"}"[..]).is_err());
    }
}
