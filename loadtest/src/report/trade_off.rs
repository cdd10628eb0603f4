//! Compares the combinations of one n: their order, their ties, and a table of what each costs and survives.
//!
//! All text here is generated from numbers, so it needs no escaping in HTML.

use std::fmt::{self, Write as _};

use serde::Serialize;

use super::sweep::{CANNOT_TELL, Combination, SweepResult};
use super::table::{millis, number};
use crate::pace::Pace;
use crate::sample::{Requests, Sampled};
use crate::spread::{Spread, TIE_RULE, TURNS_MIN};

/// The width of the longest bar in the table, in pixels.
const BAR_WIDTH: f64 = 80.0;

/// The combinations of one n, ordered by one figure.
#[derive(Clone, Debug, Serialize)]
pub struct Ranking {
    n: u16,
    by: Figure,
    /// The best comes first.
    order: Vec<Place>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Figure {
    Latency,
    Throughput,
}

#[derive(Clone, Debug, Serialize)]
struct Place {
    setting: String,
    tied_with: Vec<String>,
}

impl Ranking {
    /// Returns `None` unless at least two combinations have enough turns.
    fn of(group: &[Combination], by: Figure) -> Option<Self> {
        let mut spreads: Vec<(String, &Spread)> = group
            .iter()
            .filter(|one| one.is_ranked())
            .filter_map(|one| {
                let spread = match by {
                    Figure::Latency => one.latency()?,
                    Figure::Throughput => &one.throughput_spread,
                };
                (spread.turns.len() >= TURNS_MIN).then(|| (one.setting(), spread))
            })
            .collect();
        spreads.sort_by(|(_, a), (_, b)| a.median.total_cmp(&b.median));
        if by == Figure::Throughput {
            spreads.reverse();
        }
        let places = spreads.iter().map(|(setting, spread)| {
            let tied = spreads
                .iter()
                .filter(|(name, other)| name != setting && spread.is_tied_with(other));
            Place {
                setting: setting.clone(),
                tied_with: tied.map(|(name, _)| name.clone()).collect(),
            }
        });
        (spreads.len() > 1).then(|| Self {
            n: group[0].n,
            by,
            order: places.collect(),
        })
    }
}

impl fmt::Display for Ranking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (figure, better) = match self.by {
            Figure::Latency => ("Latency", '<'),
            Figure::Throughput => ("Throughput", '>'),
        };
        write!(
            f,
            "{figure} with n={}, best first: [{}]",
            self.n, self.order[0].setting
        )?;
        for pair in self.order.windows(2) {
            let is_tied = pair[0].tied_with.contains(&pair[1].setting);
            let sign = if is_tied { '≈' } else { better };
            write!(f, " {sign} [{}]", pair[1].setting)?;
        }
        Ok(())
    }
}

impl SweepResult {
    /// Returns the combinations of each n.
    pub(super) fn groups(&self) -> impl Iterator<Item = &[Combination]> {
        self.combinations.chunk_by(|a, b| a.n == b.n)
    }

    /// Fills in [`Self::rankings`]. The throughput of an open loop is given, so it is not ranked.
    pub fn rank(&mut self) {
        let is_closed = self.pace == Pace::Closed;
        let rankings = self.groups().flat_map(|group| {
            [
                Ranking::of(group, Figure::Latency),
                Ranking::of(group, Figure::Throughput).filter(|_| is_closed),
            ]
        });
        self.rankings = rankings.flatten().collect();
    }

    /// Returns the rankings as text.
    #[must_use]
    pub fn ranking_lines(&self) -> Vec<String> {
        if self.rankings.is_empty() {
            return vec![format!(
                "No ranking: telling a difference from noise takes two working settings with {TURNS_MIN} turns each."
            )];
        }
        let lines = self.rankings.iter().map(ToString::to_string);
        lines.chain([TIE_RULE.to_owned()]).collect()
    }

    /// Returns the headers and rows of the trade-off, fastest first; `None` if nothing of it was measured.
    #[must_use]
    pub fn trade_off_table(&self) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
        let columns = measured_columns(&self.combinations);
        let rows = self.groups().flat_map(fastest_first).map(|one| {
            let cells = columns
                .iter()
                .map(|(_, cell)| cell(one).map_or_else(|| "-".to_owned(), |it| it.text));
            [one.name()].into_iter().chain(cells).collect()
        });
        let headers = ["SETTING"]
            .into_iter()
            .chain(columns.iter().map(|(header, _)| *header));
        (!columns.is_empty()).then(|| (headers.collect(), rows.collect()))
    }
}

fn latency_us(one: &Combination) -> f64 {
    one.latency().map_or(f64::INFINITY, |it| it.median)
}

pub(super) fn fastest_first(group: &[Combination]) -> Vec<&Combination> {
    let mut sorted: Vec<_> = group.iter().collect();
    sorted.sort_by(|a, b| latency_us(a).total_cmp(&latency_us(b)));
    sorted
}

#[derive(Default)]
struct Cell {
    text: String,
    /// Its CSS class.
    class: &'static str,
    /// The latency to draw as a bar.
    bar_us: Option<f64>,
}

impl Cell {
    fn new(text: String, class: &'static str) -> Self {
        Self {
            text,
            class,
            bar_us: None,
        }
    }
}

/// A header, and the function that returns a cell if it was measured.
type Column = (&'static str, fn(&Combination) -> Option<Cell>);

const COLUMNS: [Column; 8] = [
    ("WRITE ms", |it| median(&it.light_load.as_ref()?.writes)),
    ("READ ms", |it| median(&it.light_load.as_ref()?.reads)),
    ("BOTH ms", |it| it.light_load.as_ref().map(write_and_read)),
    ("SPREAD", |it| it.latency().map(range)),
    ("STALE READS", stale_reads),
    ("ONE NODE SLOW ms", |it| {
        it.slow_node.as_ref().map(write_and_read)
    }),
    ("ONE NODE DOWN", |it| {
        it.one_node_down.as_ref().map(availability)
    }),
    ("TWO NODES DOWN", |it| {
        it.two_nodes_down.as_ref().map(availability)
    }),
];

fn measured_columns(combinations: &[Combination]) -> Vec<Column> {
    let is_measured = |(_, cell): &Column| combinations.iter().any(|it| cell(it).is_some());
    COLUMNS.into_iter().filter(is_measured).collect()
}

fn median(requests: &Requests) -> Option<Cell> {
    Some(Cell::new(millis(requests.p50_us.as_ref()?.median), ""))
}

fn range(spread: &Spread) -> Cell {
    Cell::new(
        format!("{}-{}", millis(spread.min), millis(spread.max)),
        "note",
    )
}

fn write_and_read(sampled: &Sampled) -> Cell {
    let Some(spread) = &sampled.write_and_read_us else {
        return availability(sampled);
    };
    let text = match sampled.reads.errors + sampled.writes.errors {
        0 => millis(spread.median),
        errors => format!("{} ({errors} failed)", millis(spread.median)),
    };
    Cell {
        text,
        class: "",
        bar_us: Some(spread.median),
    }
}

fn stale_reads(one: &Combination) -> Option<Cell> {
    let staleness = one.probed()?;
    if staleness.inconclusive.is_some() {
        return Some(Cell::new(CANNOT_TELL.to_owned(), "partial"));
    }
    let percent = format!("{:.2} %", (staleness.probability * 100.0).max(0.01));
    Some(match (staleness.misses, one.overlaps && !one.cached) {
        (0, true) => Cell::new("never".to_owned(), "works"),
        (0, false) => Cell::new("possible".to_owned(), "partial"),
        (_, true) => Cell::new(percent + ", a violation", "fails"),
        (_, false) => Cell::new(percent, "partial"),
    })
}

fn availability(sampled: &Sampled) -> Cell {
    // Rounded down, so that 100 means no failure.
    let percent = |it: &Requests| (it.operations - it.errors) * 100 / it.operations.max(1);
    match (percent(&sampled.reads), percent(&sampled.writes)) {
        (100, 100) => Cell::new("works".to_owned(), "works"),
        (100, 0) => Cell::new("reads only".to_owned(), "partial"),
        (0, 100) => Cell::new("writes only".to_owned(), "partial"),
        (0, 0) => Cell::new("fails".to_owned(), "fails"),
        (reads, writes) => Cell::new(
            format!("about {reads} % of reads, {writes} % of writes"),
            "partial",
        ),
    }
}

/// Draws the replicas, with the read quorum as far from the write quorum as possible.
fn replicas(one: &Combination) -> String {
    let boxes = (0..one.n).map(|at| match (at < one.w, at + one.r >= one.n) {
        (true, true) => r#"<span class="replica both">WR</span>"#,
        (true, false) => r#"<span class="replica">W</span>"#,
        (false, true) => r#"<span class="replica">R</span>"#,
        (false, false) => r#"<span class="replica">&nbsp;</span>"#,
    });
    boxes.collect()
}

/// Returns [`SweepResult::trade_off_table`] for one n, with colours and bars.
pub(super) fn html_table(group: &[Combination]) -> String {
    let columns = measured_columns(group);
    let bars = columns
        .iter()
        .flat_map(|(_, cell)| group.iter().filter_map(move |it| cell(it)?.bar_us));
    let longest_us = bars.fold(1.0, f64::max);
    let mut html = r#"<table class="settings"><tr><th>SETTING<th>REPLICAS"#.to_owned();
    // Writing into a String cannot fail.
    for (header, _) in &columns {
        let _ = write!(html, "<th>{header}");
    }
    let mut above: Option<&Spread> = None;
    for one in fastest_first(group) {
        let is_tied = above
            .zip(one.latency())
            .is_some_and(|(a, b)| a.is_tied_with(b));
        above = one.latency();
        let tie = if is_tied { " ≈" } else { "" };
        let _ = write!(
            html,
            "\n<tr><td><b>{}</b>{tie}<td>{}",
            one.label(),
            replicas(one)
        );
        for (_, cell) in &columns {
            let cell = cell(one).unwrap_or_default();
            let _ = write!(html, r#"<td class="{}">"#, cell.class);
            if let Some(us) = cell.bar_us {
                let width = (us / longest_us * BAR_WIDTH).ceil();
                let _ = write!(html, r#"<span class="bar" style="width:{width}px"></span>"#);
            }
            html.push_str(&cell.text);
        }
    }
    html + "</table>"
}

/// Compares the weakest setting with majority quorums, if both were measured and the quorum guarantee held.
pub(super) fn summary(group: &[Combination]) -> Option<String> {
    let uncached = || group.iter().filter(|it| !it.cached);
    let weakest = uncached()
        .filter(|it| !it.overlaps)
        .min_by_key(|it| it.r + it.w)?;
    let majority = uncached().find(|it| it.r == it.n / 2 + 1 && it.w == it.r)?;
    let (weak, strong, probed) = (
        weakest.latency()?,
        majority.latency()?,
        weakest.conclusive()?,
    );
    let tie = if weak.is_tied_with(strong) {
        ", which is a tie,"
    } else {
        ","
    };
    (majority.probed()?.misses == 0).then(|| format!(
        "With {}, a write and a read took {} ms, and {} of {} reads were stale. With majorities ({}, the default) they \
         took {} ms{tie} and no read was stale.",
        weakest.setting(), millis(weak.median), number(probed.misses as f64), number(probed.probes as f64), majority.setting(), millis(strong.median)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::staleness::Staleness;

    fn combination(r: u16, turns: &[f64]) -> Combination {
        Combination {
            n: 3,
            r,
            w: 1,
            overlaps: r == 3,
            throughput_spread: Spread::of(turns.to_vec()).expect("turns"),
            ..Combination::default()
        }
    }

    #[test]
    fn a_ranking_ignores_an_outlier_and_states_ties() {
        let group = [
            combination(3, &[5.0, 5.0, 5.0]),
            combination(2, &[8.0, 8.0, 8.0]),
            combination(1, &[9.0, 1.0, 9.0]),
        ];
        assert_eq!(
            Ranking::of(&group, Figure::Throughput)
                .expect("a ranking")
                .to_string(),
            "Throughput with n=3, best first: [r=1 w=1] ≈ [r=2 w=1] > [r=3 w=1]"
        );
        let mut failing = group.clone();
        let totals = &mut failing[2].run.totals;
        (totals.operations, totals.errors) = (100, 2);
        let ranking = Ranking::of(&failing, Figure::Throughput).expect("a ranking");
        assert!(ranking.to_string().ends_with(": [r=2 w=1] > [r=3 w=1]"));
        assert!(html_table(&failing).contains("r=1 w=1 (errors)"));
        let once = [combination(1, &[9.0]), combination(2, &[1.0])];
        assert!(Ranking::of(&once, Figure::Throughput).is_none());
    }

    #[test]
    fn only_probed_overlapping_quorums_are_never_stale() {
        for (r, probes, expected) in [(3, 9, "never"), (1, 9, "possible"), (3, 0, "")] {
            let mut one = combination(r, &[1.0]);
            one.staleness = Some(Staleness {
                probes,
                ..Staleness::default()
            });
            assert_eq!(stale_reads(&one).unwrap_or_default().text, expected);
        }
    }
}
