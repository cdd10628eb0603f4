//! Writes the results of a benchmark.

use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use torc_loadtest::report::Environment;

use super::args::ReportArgs;
use crate::support::output::{self, Output};

/// A result and the conditions of its run. Its JSON is a stable interface.
#[derive(Serialize)]
struct Report<'a, T> {
    #[serde(flatten)]
    environment: &'a Environment,
    #[serde(flatten)]
    result: &'a T,
}

/// Writes the requested files, and prints the result as JSON or with `print`.
pub(crate) fn report(
    args: &ReportArgs,
    environment: &Environment,
    result: &impl Serialize,
    page: impl FnOnce() -> String,
    print: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let report = Report {
        environment,
        result,
    };
    let write = |path: &Path, text: String| {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&report).context("cannot write JSON")?;
        write(path, text + "\n")?;
    }
    if let Some(path) = &args.html {
        write(path, page())?;
    }
    match args.output {
        Output::Json => output::json(&report)?,
        Output::Text => {
            print()?;
            output::line(environment.to_string())?;
        }
    }
    Ok(())
}
