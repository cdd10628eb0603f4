//! Output of `torc get` for a key with concurrent values.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use serde_json::json;
use torc_client::{Siblings, Text, Value};

use crate::args::{GetArgs, Output};
use crate::output;

/// Characters of each value that the error message shows.
const PREVIEW_CHARS: usize = 200;

/// Prints all values as JSON. Raw output has room for only one value, so it fails instead.
pub(crate) fn show(args: &GetArgs, siblings: &Siblings) -> anyhow::Result<ExitCode> {
    if args.output == Output::Json && args.file.is_none() {
        let values: Vec<_> = siblings.values.iter().map(to_json).collect();
        output::json(&json!({
            "key": Text::of(args.key.as_bytes()).text,
            "context": siblings.context,
            "siblings": values,
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut previews = String::new();
    for value in &siblings.values {
        let preview: String = String::from_utf8_lossy(&value.bytes)
            .chars()
            .take(PREVIEW_CHARS)
            .collect();
        writeln!(previews, "  {preview:?}")?;
    }
    anyhow::bail!(
        "`{}` has {} concurrent values:\n{previews}read them with --output json, or replace them with `torc put --context {}`",
        args.key.to_string_lossy(),
        siblings.values.len(),
        siblings.context.as_deref().unwrap_or_default()
    )
}

fn to_json(value: &Value) -> serde_json::Value {
    let text = Text::of(&value.bytes);
    json!({
        "value": text.text,
        "encoding": if text.is_base64 { "base64" } else { "utf-8" },
        "content_type": value.meta.content_type,
        "expires_ms": value.meta.expires_ms,
    })
}
