//! `--trace`: collects the traces of a command's requests, and prints them as timelines.

use std::collections::BTreeSet;
use std::sync::mpsc;

use torc_client::Client;
use torc_client::api::{Trace, TraceStep};

use crate::support::output::Output;
use crate::support::{escape, output};

/// The width of the timeline, in characters.
const WIDTH: u64 = 20;

/// The traces that were not shown yet. Dropping it prints them, so a failed command shows them too.
pub(crate) struct Traces {
    receiver: mpsc::Receiver<Trace>,
    format: Output,
}

impl Traces {
    /// Makes `client` trace its requests, if `is_enabled`.
    pub(crate) fn of(client: &mut Client, is_enabled: bool, format: Output) -> Self {
        let (sender, receiver) = mpsc::channel();
        if is_enabled {
            *client = client.traced(move |trace| drop(sender.send(trace)));
        }
        Self { receiver, format }
    }

    /// Prints a command's JSON output, with any traces in it.
    pub(crate) fn print_json(self, mut object: serde_json::Value) -> anyhow::Result<()> {
        let traces: Vec<Trace> = self.receiver.try_iter().collect();
        if !traces.is_empty() {
            object["traces"] = serde_json::to_value(traces)?;
        }
        output::json(&object)
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        let traces: Vec<Trace> = self.receiver.try_iter().collect();
        if self.format == Output::Json && !traces.is_empty() {
            // The command has failed, and reports its own error.
            let _ = output::json(&serde_json::json!({ "traces": traces }));
            return;
        }
        for (number, trace) in (1..).zip(&traces) {
            let label =
                (traces.len() > 1).then(|| format!("request {number} of {}: ", traces.len()));
            output::note(format!("\n{}{}", label.unwrap_or_default(), render(trace)));
        }
    }
}

fn render(trace: &Trace) -> String {
    let placement = trace
        .partition
        .map(|it| format!(", partition {it}, replicas {}", trace.replicas.join(" ")));
    let title = format!(
        "coordinator {}{}",
        trace.coordinator,
        placement.unwrap_or_default()
    );
    // Versions are long, so the table numbers them from the oldest.
    let versions: BTreeSet<_> = trace
        .steps
        .iter()
        .filter_map(|it| it.version.as_ref())
        .collect();
    let total = trace
        .steps
        .iter()
        .map(|it| it.end_us.unwrap_or(it.start_us))
        .max()
        .unwrap_or(0);
    let row = |step: &TraceStep| {
        let action = match &step.target {
            Some(target) => format!("{} for {target}", step.action),
            None if step.hedge => format!("{} (hedge)", step.action),
            None => step.action.clone(),
        };
        let result = match versions
            .iter()
            .position(|it| Some(*it) == step.version.as_ref())
        {
            Some(at) => format!("{} v{}", step.result, at + 1),
            None => step.result.clone(),
        };
        let end = step.end_us.filter(|end| *end != step.start_us);
        let (node, end) = (
            step.node.clone().unwrap_or_default(),
            end.map(millis).unwrap_or_default(),
        );
        vec![
            millis(step.start_us),
            end,
            bar(step, total),
            action,
            node,
            result,
        ]
    };
    let header = ["START ms", "  END ms", "", "STEP", "NODE", "RESULT"];
    let table = output::table(&header, trace.steps.iter().map(row));
    let mut notes: Vec<String> = (1..)
        .zip(&versions)
        .map(|(number, it)| format!("v{number} = {it}"))
        .collect();
    let forward = trace
        .steps
        .iter()
        .rfind(|it| it.action == "forward" && it.end_us.is_some());
    if let Some(proposer) = forward
        .and_then(|it| it.node.as_ref())
        .filter(|it| **it != trace.coordinator)
    {
        notes.push(format!(
            "{proposer} ran the consensus; send the request there to see its rounds"
        ));
    }
    if trace.omitted > 0 {
        notes.push(format!("steps not shown: {}", trace.omitted));
    }
    let mut lines = vec![escape::string(&title), table.trim_end().to_owned()];
    lines.extend(notes.iter().map(|it| escape::string(it)));
    lines.join("\n")
}

fn millis(micros: u64) -> String {
    format!("{:8.2}", micros as f64 / 1_000.0)
}

/// Draws a step on a timeline of `total` microseconds.
fn bar(step: &TraceStep, total: u64) -> String {
    let column =
        |micros: u64| (micros.min(total).saturating_mul(WIDTH - 1) / total.max(1)) as usize;
    let (start, end) = (column(step.start_us), column(step.end_us.unwrap_or(total)));
    let symbol = match (&step.node, step.end_us) {
        _ if step.failed => "x",
        (None, _) => "|",
        (Some(_), None) => ".",
        (Some(_), Some(_)) => "=",
    };
    " ".repeat(start) + &symbol.repeat(end.saturating_sub(start) + 1)
}
