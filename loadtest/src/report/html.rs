//! A self-contained HTML page, with inline style and plots. It fetches nothing and has no scripts.

use std::fmt::Write as _;

use super::environment::Environment;
use super::plot::{Frame, Line, draw};
use super::result::{Point, RunResult};
use super::table::{RUN_COLUMNS, millis, notes, number, run_rows};
use crate::pace::Pace;
use crate::target::TargetKind;
use torc_client::Quorum;

const STYLE: &str = include_str!("style.css");

/// An HTML page under construction.
#[derive(Debug)]
pub struct Page {
    title: String,
    body: String,
}

impl Page {
    /// Creates a page with this title.
    #[must_use]
    pub fn new(title: &str) -> Self {
        let mut page = Self {
            title: escape(title),
            body: String::new(),
        };
        page.push("h1", title);
        page
    }

    fn push(&mut self, element: &str, text: &str) {
        // Writing into a String cannot fail.
        let _ = writeln!(self.body, "<{element}>{}</{element}>", escape(text));
    }

    /// Adds a heading.
    pub fn section(&mut self, text: &str) {
        self.push("h2", text);
    }

    /// Adds a paragraph.
    pub fn paragraph(&mut self, text: &str) {
        self.push("p", text);
    }

    /// Adds an explanatory note in small print.
    pub fn note(&mut self, text: &str) {
        let _ = writeln!(self.body, "<p class=\"note\">{}</p>", escape(text));
    }

    /// Adds a table.
    pub fn table(&mut self, headers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.body.push_str("<div class=\"scroll\"><table><tr>");
        for cell in headers {
            let _ = write!(self.body, "<th>{}</th>", escape(cell));
        }
        self.body.push_str("</tr>\n");
        for row in rows {
            self.body.push_str("<tr>");
            for cell in row {
                let _ = write!(self.body, "<td>{}</td>", escape(&cell));
            }
            self.body.push_str("</tr>\n");
        }
        self.body.push_str("</table></div>\n");
    }

    /// Adds markup, whose text the caller has escaped.
    pub(super) fn figure(&mut self, markup: &str) {
        let _ = writeln!(self.body, "<div class=\"scroll\">{markup}</div>");
    }

    pub(crate) fn plot(&mut self, frame: Frame<'_>, lines: Vec<Line>) {
        if let Some(svg) = draw(frame, lines) {
            self.body.push_str(&svg);
            self.body.push('\n');
        }
    }

    /// Returns the complete page.
    #[must_use]
    pub fn finish(self) -> String {
        format!(
            "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width\"><title>{}</title><style>{STYLE}</style></head>\n\
             <body>\n{}</body></html>\n",
            self.title, self.body
        )
    }

    /// Returns the page for runs of one workload, side by side if there are several.
    #[must_use]
    pub fn of_runs(title: &str, environment: &Environment, results: &[RunResult]) -> String {
        let mut page = Self::new(title);
        if let Some(first) = results.first() {
            page.paragraph(&describe_workload(first));
        }
        page.note(&environment.to_string());
        for result in results {
            page.note(&describe_target(result));
        }
        page.section("Throughput and latency");
        page.table(&RUN_COLUMNS, results.iter().flat_map(run_rows));
        for line in results.iter().flat_map(notes) {
            page.paragraph(&line);
        }
        page.note(
            "In a closed loop, latency is measured from when a request is sent; in an open loop, from when it was \
             scheduled. A read of a missing record counts as a success.",
        );
        page.section("Over time");
        let series = |value: fn(&Point) -> Option<f64>| -> Vec<Line> {
            let numbered = results.iter().enumerate();
            numbered
                .map(|(at, result)| line(at, result, value))
                .collect()
        };
        let marks: Vec<_> = results.iter().flat_map(outage_marks).collect();
        let frame = |title, y| Frame {
            title,
            x: "seconds",
            y,
            marks: &marks,
            ..Frame::default()
        };
        page.plot(
            frame("Throughput", "operations per second"),
            series(|point| Some(point.throughput)),
        );
        page.plot(
            Frame {
                log_y: true,
                ..frame("Latency, 99th percentile", "milliseconds")
            },
            series(latency),
        );
        page.section("Availability");
        page.table(&AVAILABILITY_COLUMNS, results.iter().map(availability_row));
        page.note("Measured in 100 ms intervals. Recovered means that errors have stopped and throughput is back to 90 %.");
        page.section("Load generator");
        page.table(
            &[
                "TARGET",
                "CPU us/op",
                "CONTEXT SWITCHES/op",
                "SEND DELAY p99 ms",
            ],
            results.iter().map(instrument_row),
        );
        page.note(
            "Resources used by the load generator. If it uses most of its machine's CPU, it is the bottleneck, not the \
             target.",
        );
        page.finish()
    }
}

fn outage_marks(result: &RunResult) -> Vec<(f64, &'static str)> {
    let killed = result.killed_after_seconds.map(|at| (at, "killed"));
    let returned = result.returned_after_seconds.map(|at| (at, "restarted"));
    killed.into_iter().chain(returned).collect()
}

/// Returns the series of a run as a line, without the points for which `value` returns `None`.
fn line(series: usize, result: &RunResult, value: fn(&Point) -> Option<f64>) -> Line {
    let points = result.series.iter();
    Line {
        series,
        name: result.target.name().to_owned(),
        points: points
            .filter_map(|point| Some((point.second as f64, value(point)?)))
            .collect(),
    }
}

/// Returns the 99th percentile in milliseconds, if any operation succeeded.
fn latency(point: &Point) -> Option<f64> {
    (point.throughput > 0.0).then_some(point.p99 / 1_000.0)
}

/// The column headers of [`availability_row`].
pub(crate) const AVAILABILITY_COLUMNS: [&str; 5] = [
    "TARGET",
    "SUCCESS RATE",
    "UPTIME",
    "LONGEST STALL s",
    "RECOVERED AFTER s",
];

fn availability_row(result: &RunResult) -> Vec<String> {
    let mut row = vec![result.target.name().to_owned()];
    row.extend(result.availability.cells());
    row
}

fn instrument_row(result: &RunResult) -> Vec<String> {
    let late = result
        .instrument
        .lateness_us
        .map_or_else(|| "-".to_owned(), |late| millis(late.p99));
    vec![
        result.target.name().to_owned(),
        format!("{:.1}", result.instrument.cpu_us_per_operation),
        format!("{:.2}", result.instrument.context_switches_per_operation),
        late,
    ]
}

/// Describes the target and the requested consistency.
fn describe_target(result: &RunResult) -> String {
    let target = format!(
        "{} at {}: {}",
        result.target.name(),
        result.addresses.join(", "),
        result.server
    );
    if !matches!(result.target, TargetKind::Torc | TargetKind::TorcClient) {
        return target + ".";
    }
    let asking = &result.asking;
    let replicas = |given: Option<Quorum>| {
        given.map_or_else(|| "bucket default".to_owned(), |r| r.to_string())
    };
    format!(
        "{target}, bucket {}, r = {}, w = {}.",
        asking.bucket,
        replicas(asking.r),
        replicas(asking.w)
    )
}

/// Describes the closed or open loop.
pub(super) fn describe_pace(pace: Pace) -> String {
    match pace {
        Pace::Closed => {
            "closed loop (each connection waits for a response before its next request)".to_owned()
        }
        Pace::Open { per_second, .. } => {
            format!("open loop at {} operations per second", number(per_second))
        }
    }
}

fn describe_workload(result: &RunResult) -> String {
    let pace = describe_pace(result.pace);
    format!(
        "{} ({}), {:?} distribution over {} records, values of {}; {} connections, {pace}; {:.1} s measured.",
        result.workload.name,
        result.workload.mix,
        result.workload.distribution,
        number(result.workload.records as f64),
        result.workload.value_size,
        result.connections,
        result.totals.seconds
    )
    .replace("Zipfian", "zipfian")
    .replace("Uniform", "uniform")
    .replace("Latest", "latest")
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::result::tests::run_of_reads;

    #[test]
    fn the_page_says_when_reads_found_nothing() {
        let page = |missing| {
            Page::of_runs(
                "t",
                &Environment::capture("1"),
                &[run_of_reads(2_000, missing)],
            )
        };
        assert!(page(2_000).contains("2,000 of 2,000 reads found no record"));
        assert!(!page(0).contains("found no record"));
    }

    #[test]
    fn the_page_states_date_version_machine_and_durability() {
        let environment = Environment::capture("9.8.7");
        let mut result = run_of_reads(1, 0);
        result.server.durability = Some("fsync".to_owned());
        let page = Page::of_runs("t", &environment, &[result]);
        let cores = format!("{} cores", environment.machine.cores);
        for expected in [&environment.date, "9.8.7", &cores, "durability fsync"] {
            assert!(page.contains(expected), "{expected}");
        }
    }

    #[test]
    fn a_target_keeps_its_colour_in_a_plot_that_lacks_another() {
        let results = [0.0, 5.0].map(|throughput| RunResult {
            series: vec![Point {
                second: 1,
                throughput,
                errors: 0,
                p50: 1.0,
                p99: 1.0,
                max: 1.0,
            }],
            ..run_of_reads(1, 0)
        });
        let page = Page::of_runs("t", &Environment::capture("1"), &results).to_lowercase();
        let colours = |plot: &str| ["#0072b2", "#d55e00"].map(|colour| plot.contains(colour));
        let plots: Vec<_> = page.split("<svg").skip(1).map(colours).collect();
        assert_eq!(plots, [[true, true], [false, true]]);
    }

    #[test]
    fn second_without_successes_has_no_latency() {
        let point = |second, throughput, p99| Point {
            second,
            throughput,
            errors: 0,
            p50: p99,
            p99,
            max: p99,
        };
        let mut result = run_of_reads(2, 0);
        result.series = vec![
            point(1, 1.0, 5_000.0),
            point(2, 0.0, 0.0),
            point(3, 1.0, 7_000.0),
        ];
        assert_eq!(line(0, &result, latency).points, [(1.0, 5.0), (3.0, 7.0)]);
        let all = line(0, &result, |point| Some(point.throughput));
        assert_eq!(all.points.len(), 3, "zero throughput is plotted");
    }

    #[test]
    fn page_is_self_contained_and_escapes_text() {
        let mut page = Page::new("a <b>");
        page.table(&["X"], [vec!["<script>".to_owned()]]);
        let text = page.finish();
        assert!(text.contains("<title>a &lt;b&gt;</title>") && text.contains("&lt;script&gt;"));
        for outside in ["src=", "href=", "<script", "@import"] {
            assert!(!text.contains(outside), "{outside}");
        }
    }
}
