//! The limits of background work, and how much of it is left. A figure that is unknown is NaN.

use std::fmt;

use prometheus_client::metrics::MetricType;

use super::scrape::{Out, Scrape};

fn value(figure: Option<u64>) -> f64 {
    figure.map_or(f64::NAN, |it| it as f64)
}

impl Scrape {
    pub(super) fn background(&self, out: &mut Out<'_>) -> fmt::Result {
        let (estimates, compare) = (&self.estimates, self.estimates.compare);
        let mut hints = estimates.hint_seconds.iter();
        let hints = hints.try_fold(0, |longest: u64, it| Some(longest.max(it.1?)));
        // A recovery finds what is missing only by comparing.
        let is_steady = self
            .view
            .as_ref()
            .is_some_and(|it| !it.config.recovers(self.node));
        let idle = is_steady.then_some(0);
        let transfer = estimates.transfer;
        let (bytes, seconds) = transfer.map_or((idle, idle), |it| (it.bytes_left, it.seconds_left));
        for (name, help, figure) in [
            (
                "torc_catch_up_pairs_left",
                "Pairs of a partition and a live replica that may differ, and have yet to be compared",
                compare.pairs,
            ),
            (
                "torc_catch_up_bytes_left",
                "Estimated bytes that this node will fetch in those comparisons",
                compare.bytes,
            ),
            (
                "torc_catch_up_seconds_left",
                "Estimated time until those comparisons end",
                compare.seconds,
            ),
            (
                "torc_hints_seconds_left",
                "Estimated time until this node has delivered its hints",
                hints,
            ),
            (
                "torc_transfer_bytes_left",
                "Estimated bytes that this node has yet to receive in the ring change",
                bytes,
            ),
            (
                "torc_transfer_seconds_left",
                "Estimated time until this node has received its data in the ring change",
                seconds,
            ),
        ] {
            out.gauge(name, &format!("{help}; NaN if unknown"), value(figure))?;
        }
        let help = "The limit per second that is in force for background work; 0 means the same as in the setting";
        let mut limits = out.family("torc_background_limit_bytes", help, MetricType::Gauge)?;
        for limit in &estimates.limits {
            limits
                .encode_family(&[("setting", limit.setting.as_str())])?
                .encode_gauge(&value(limit.current))?;
        }
        Ok(())
    }
}
