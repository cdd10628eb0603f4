//! The two pictures of a sweep that need their own layout (docs/internals/adr/0020), as SVG that `style.css` colours.
//!
//! All text here is constant or generated from numbers, so it needs no escaping.

use std::fmt::Write as _;

use super::sweep::Combination;
use super::trade_off::fastest_first;
use crate::record::{SLOT, Slot};

const WIDTH: f64 = 1_160.0;
/// The horizontal extent of the plotting area.
const LEFT: f64 = 110.0;
const RIGHT: f64 = WIDTH - 90.0;
const LINE_HEIGHT: f64 = 15.0;
/// The minimum distance between the centres of two labels.
const LABEL_WIDTH: f64 = 42.0;
/// The maximum number of bars in a row of the timeline.
const BARS_MAX: usize = 100;

type Position = (f64, f64);

/// A picture under construction. Writing into its String cannot fail.
struct Svg(String);

impl Svg {
    fn new(title: &str, height: f64) -> Self {
        Self(format!(
            r#"<svg class="chart" role="img" aria-label="{title}" viewBox="0 0 {WIDTH} {height}">"#
        ))
    }

    fn text(&mut self, class: &str, (x, y): Position, text: &str) {
        let _ = write!(
            self.0,
            r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{text}</text>"#
        );
    }

    fn line(&mut self, class: &str, (x1, y1): Position, (x2, y2): Position) {
        let _ = write!(
            self.0,
            r#"<line class="{class}" x1="{x1:.1}" y1="{y1:.1}" x2="{x2:.1}" y2="{y2:.1}"/>"#
        );
    }

    fn dot(&mut self, class: &str, (x, y): Position) {
        let _ = write!(
            self.0,
            r#"<circle class="{class}" cx="{x:.1}" cy="{y:.1}" r="5.5"/>"#
        );
    }

    fn rect(&mut self, class: &str, (x, y): Position, width: f64, height: f64) {
        if height > 0.0 {
            let _ = write!(
                self.0,
                r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}"/>"#
            );
        }
    }

    fn finish(self) -> String {
        self.0 + "</svg>"
    }
}

/// A linear axis from zero to a round number.
struct Axis {
    step: f64,
    steps: u32,
    pixels: (f64, f64),
}

impl Axis {
    /// Returns an axis that includes `max`, which must be positive.
    fn new(max: f64, pixels: (f64, f64)) -> Self {
        let least = max / 8.0;
        let power = 10_f64.powf(least.log10().floor());
        let mut round = [1.0, 2.0, 5.0].into_iter().map(|it| it * power);
        let step = round.find(|it| *it >= least).unwrap_or(10.0 * power);
        Self {
            step,
            steps: (max / step).ceil() as u32,
            pixels,
        }
    }

    fn at(&self, value: f64) -> f64 {
        let (from, to) = self.pixels;
        from + (to - from) * value / (self.step * f64::from(self.steps))
    }

    /// Returns the position and label of each tick.
    fn ticks(&self, unit: &str) -> Vec<(f64, String)> {
        let decimals = (-self.step.log10().floor()).max(0.0) as usize;
        let values = (0..=self.steps).map(|it| f64::from(it) * self.step);
        values
            .map(|it| (self.at(it), format!("{it:.decimals$} {unit}")))
            .collect()
    }
}

/// Moves ascending positions apart, so that their labels neither overlap nor leave the picture.
fn separate(mut positions: Vec<f64>) -> Vec<f64> {
    let gap = LABEL_WIDTH.min((RIGHT - LEFT) / positions.len() as f64);
    let mut limit = LEFT + gap / 2.0;
    for x in &mut positions {
        *x = x.max(limit);
        limit = *x + gap;
    }
    limit = WIDTH - gap;
    for x in positions.iter_mut().rev() {
        *x = x.min(limit);
        limit = *x - gap;
    }
    positions
}

/// Returns whether another dot lies where the label above this one would be.
fn is_below_a_dot((x, y): Position, dots: &[Position]) -> bool {
    dots.iter().any(|dot| {
        (dot.0 - x).abs() < LABEL_WIDTH / 2.0 && (1.0..3.0 * LINE_HEIGHT).contains(&(y - dot.1))
    })
}

/// Plots each setting's latency against its share of stale reads; `None` if no setting has both. It names the settings
/// whose share is inconclusive, or the picture would suggest that they were not tried.
pub(super) fn latency_against_staleness(group: &[Combination]) -> Option<String> {
    let points: Vec<_> = fastest_first(group)
        .into_iter()
        .filter_map(|one| Some((one, one.latency()?, one.conclusive()?.probability * 100.0)))
        .collect();
    let slowest_us = points.iter().map(|it| it.1.median).reduce(f64::max)?;
    let (top, bottom) = (66.0, 290.0);
    let across = Axis::new(slowest_us.max(1.0) * 1.1 / 1_000.0, (LEFT, RIGHT));
    let up = Axis::new(
        points.iter().map(|it| it.2).fold(1.0, f64::max),
        (bottom, top),
    );
    // The bar of an outlying turn ends at the edge, instead of squeezing all points together.
    let x_of = |us: f64| across.at(us / 1_000.0).min(WIDTH);
    let mut svg = Svg::new("Latency against stale reads", bottom + 52.0);
    for (y, label) in up.ticks("%") {
        svg.line("grid", (LEFT, y), (RIGHT, y));
        svg.text("end", (LEFT - 14.0, y + 4.0), &label);
    }
    for (x, label) in across.ticks("ms") {
        svg.line("grid", (x, top), (x, bottom));
        svg.text("", (x, bottom + 24.0), &label);
    }
    svg.text("end", (LEFT - 14.0, top - 20.0), "stale reads");
    let title = "median latency of one write plus one read (lower left is better)";
    svg.text("", (LEFT.midpoint(RIGHT), bottom + 46.0), title);
    for (class, x, text) in [
        ("stale", RIGHT - 520.0, "reads can be stale"),
        (
            "fresh",
            RIGHT - 360.0,
            "r + w &gt; n: reads see every acknowledged write",
        ),
    ] {
        svg.dot(class, (x, 9.0));
        svg.text(&format!("{class} start"), (x + 12.0, 13.0), text);
    }
    let is_inconclusive = |it: &&Combination| it.probed().is_some() && it.conclusive().is_none();
    let omitted: Vec<_> = group
        .iter()
        .filter(is_inconclusive)
        .map(Combination::setting)
        .collect();
    if !omitted.is_empty() {
        let text = format!(
            "not shown, because the sweep cannot tell: {}",
            omitted.join(", ")
        );
        svg.text("stale end", (RIGHT, 34.0), &text);
    }
    let dots: Vec<Position> = points
        .iter()
        .map(|it| (x_of(it.1.median), up.at(it.2)))
        .collect();
    let labels = separate(dots.iter().map(|it| it.0).collect());
    for ((one, latency, stale), label_x) in points.into_iter().zip(labels) {
        let class = if one.overlaps && !one.cached {
            "fresh"
        } else {
            "stale"
        };
        let (x, y) = (x_of(latency.median), up.at(stale));
        svg.line(
            &format!("{class} range"),
            (x_of(latency.min), y),
            (x_of(latency.max), y),
        );
        if is_below_a_dot((x, y), &dots) {
            // Above it, the label would seem to name the other dot.
            svg.dot(class, (x, y));
            svg.text(&format!("{class} end"), (x - 12.0, y + 4.0), &one.label());
            continue;
        }
        svg.line(&format!("{class} leader"), (x, y), (label_x, y - 18.0));
        svg.dot(class, (x, y));
        for (line, word) in one.label().rsplit(' ').enumerate() {
            svg.text(class, (label_x, y - 22.0 - line as f64 * LINE_HEIGHT), word);
        }
    }
    Some(svg.finish())
}

/// Draws each setting's successes and failures over time, with the kill and the restart; `None` without an outage.
pub(super) fn outage_timeline(group: &[Combination]) -> Option<String> {
    let rows: Vec<_> = fastest_first(group)
        .into_iter()
        .filter_map(|one| Some((one.setting(), one.outage.as_ref()?)))
        .collect();
    let first = rows.first()?.1;
    let (top, pitch, height) = (26.0, 26.0, 20.0);
    let bottom = top + pitch * rows.len() as f64;
    let slots = rows.iter().map(|it| it.1.slots.len()).max()?;
    let time = Axis::new((SLOT * slots as u32).as_secs_f64(), (LEFT, RIGHT));
    let per_bar = slots.div_ceil(BARS_MAX);
    let width = time.at(SLOT.as_secs_f64() * per_bar as f64) - LEFT;
    let mut svg = Svg::new(
        "Requests while a node is killed and restarted",
        bottom + 22.0,
    );
    svg.text("end", (WIDTH, top - 10.0), "succeeded");
    for (row, (setting, outage)) in rows.iter().enumerate() {
        let base = top + pitch * row as f64 + height;
        svg.text("end", (LEFT - 8.0, base - 5.0), setting);
        let percent = (outage.availability.answered * 1_000.0).floor() / 10.0;
        svg.text("end", (WIDTH, base - 5.0), &format!("{percent:.1} %"));
        let usual = outage.totals.operations as f64 * per_bar as f64 / slots as f64;
        for (bar, slots) in outage.slots.chunks(per_bar).enumerate() {
            let sum = |of: fn(&Slot) -> u32| f64::from(slots.iter().map(of).sum::<u32>());
            let counts = [sum(|it| it.answered), sum(|it| it.failed)];
            let full = (counts[0] + counts[1]).max(usual).max(1.0);
            let [succeeded, failed] = counts.map(|it| it / full * height);
            let x = LEFT + width * bar as f64;
            svg.rect("succeeded", (x, base - succeeded), width - 1.0, succeeded);
            svg.rect(
                "failed",
                (x, base - succeeded - failed),
                width - 1.0,
                failed,
            );
        }
    }
    for (x, label) in time.ticks("s") {
        svg.text("", (x, bottom + 16.0), &label);
    }
    for (seconds, class, offset, label) in [
        (first.killed_after_seconds, "end", -6.0, "node killed"),
        (first.returned_after_seconds, "start", 6.0, "node restarted"),
    ] {
        let x = time.at(seconds);
        svg.line("mark", (x, 4.0), (x, bottom));
        svg.text(class, (x + offset, top - 10.0), label);
    }
    Some(svg.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_equal_points_stay_apart_and_inside() {
        for x in [LEFT, RIGHT] {
            let labels = separate(vec![x; 9]);
            assert!(labels.windows(2).all(|it| it[1] - it[0] >= LABEL_WIDTH));
            assert!(labels[0] > LEFT && labels[8] < WIDTH);
        }
    }
}
