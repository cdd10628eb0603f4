//! Settings, logs and shutdown of the commands that run as services.

use std::path::Path;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use torc_node::config::{Layers, SettingsError};

use crate::support::errors::Usage;

/// Starts logging, with the filter in `TORC_LOG`.
pub(crate) fn start_logs() -> Result<(), Usage> {
    let filter = std::env::var("TORC_LOG").ok();
    torc_node::logs::start(filter.as_deref()).map_err(|error| Usage(error.to_string()))
}

/// Reads a configuration file, up to one byte beyond the maximum size.
pub(crate) fn read_config(file: &Path) -> anyhow::Result<String> {
    use std::io::Read as _;
    let open =
        std::fs::File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
    let mut text = String::new();
    open.take(torc_node::config::FILE_BYTES_MAX as u64 + 1)
        .read_to_string(&mut text)
        .with_context(|| format!("cannot read {} as UTF-8 text", file.display()))?;
    Ok(text)
}

/// Loads the settings from the configuration file and the environment.
pub(crate) fn layers(file: Option<&Path>) -> anyhow::Result<Layers> {
    let mut layers = Layers::new();
    if let Some(file) = file {
        let text = read_config(file).map_err(|error| Usage(format!("{error:#}")))?;
        layers
            .file(&text)
            .with_context(|| file.display().to_string())?;
    }
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        Some((name, value.into_string().ok()))
    });
    layers.environment(variables)?;
    Ok(layers)
}

/// Parses the `--set` arguments.
pub(crate) fn assignments(set: &[String]) -> Result<Vec<(&str, String, String)>, SettingsError> {
    let each = set.iter().map(|assignment| {
        let (key, value) =
            assignment
                .split_once('=')
                .ok_or_else(|| SettingsError::NotAnAssignment {
                    given: assignment.clone(),
                })?;
        Ok((key.trim(), value.trim().to_owned(), "--set".to_owned()))
    });
    each.collect()
}

/// Returns a future that completes on the first SIGTERM or SIGINT, or when the parent exits. A second signal exits the
/// process immediately, even if the future is not awaited yet. SIGHUP is ignored from now on.
pub(crate) fn stop(
    parent: Option<oneshot::Receiver<()>>,
) -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    // Log rotation and certificate renewal hooks send it. The handler outlives the stream.
    drop(signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?);
    let (stopping, stop) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let orphaned = async {
            match parent {
                Some(parent) => drop(parent.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = orphaned => {}
        }
        drop(stopping);
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        std::process::exit(130);
    });
    Ok(async move { drop(stop.await) })
}
