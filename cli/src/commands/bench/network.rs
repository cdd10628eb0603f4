//! The simulated networks of `--network`.

use std::time::Duration;

use clap::ValueEnum;

/// Delays between the nodes. Every third node is farther away, or waiting for two replicas would cost the same as
/// waiting for three.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Network {
    /// One data center: round trips of 0.5 ms
    Lan,
    /// Availability zones: 1 ms, and 2 ms to every third node
    Zones,
    /// A continent: 30 ms, and 70 ms to every third node
    Wan,
}

impl Network {
    /// Returns each node's share of a round trip.
    pub(super) fn delays(self, nodes: usize) -> Vec<Duration> {
        let micros = match self {
            Self::Lan => [250; 3],
            Self::Zones => [500, 500, 1_500],
            Self::Wan => [15_000, 15_000, 55_000],
        };
        micros
            .into_iter()
            .map(Duration::from_micros)
            .cycle()
            .take(nodes)
            .collect()
    }

    /// Returns the shortest time for which a replica lags after a write with this `w` is acknowledged; `None` if the
    /// nodes' processing time outweighs the delays.
    pub(super) fn lag_min(self, w: u16) -> Option<Duration> {
        // A near node gets a write after 15 ms, and confirms it after 30 ms. A far one gets it after 35 ms.
        (self == Self::Wan).then(|| Duration::from_millis(if w == 1 { 15 } else { 5 }))
    }

    /// Returns its name and its range of round-trip times.
    pub(super) fn describe(self, nodes: usize) -> String {
        let mut delays = self.delays(nodes);
        delays.sort_unstable();
        let millis = |sum: Duration| sum.as_micros() as f64 / 1_000.0;
        let shortest = millis(delays.iter().take(2).sum());
        let longest = millis(delays.iter().rev().take(2).sum());
        let name = format!("{self:?}").to_lowercase();
        if shortest < longest {
            format!("{name} (round trips of {shortest} to {longest} ms)")
        } else {
            format!("{name} (round trips of {shortest} ms)")
        }
    }
}
