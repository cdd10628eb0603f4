//! The macro that declares the fields of [`super::Metrics`], and how each type of field appears in a scrape.

use std::fmt;

use prometheus_client::encoding::{EncodeGaugeValue, EncodeMetric as _, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::{Atomic, Gauge};

use super::scrape::{Scrape, counter};
use super::series::{
    ByLabel, ByPeer, ByReason, Counter, Histogram, HttpCounts, PeerBytes, RequestTimes, Tally,
};

/// Defines `Metrics`, its `Default` and its encoding. Each entry is a name, a help text and a field with its initial
/// value. An entry that ends with `, if CONDITION` is exported only if the condition holds for the scrape.
macro_rules! metrics {
    ($(
        $(#[$doc:meta])*
        $name:literal, $help:literal
        $field:ident: $type:ty = $initial:expr $(, if $condition:path)?;
    )+) => {
        /// All metrics that are updated as events occur.
        #[derive(Debug)]
        pub struct Metrics {
            $($(#[$doc])* $field: $type,)+
        }

        impl Default for Metrics {
            fn default() -> Self {
                Self { $($field: $initial,)+ }
            }
        }

        impl Metrics {
            fn encode(&self, out: &mut scrape::Out<'_>, scrape: &Scrape) -> std::fmt::Result {
                $(if true $(&& $condition(scrape))? {
                    out.export($name, $help, &self.$field, scrape)?;
                })+
                Ok(())
            }
        }
    };
}
pub(super) use metrics;

/// A metric family that can write its samples.
pub(super) trait Export {
    const TYPE: MetricType;

    /// Writes the samples. `scrape` supplies the names of peers.
    fn export(&self, out: MetricEncoder<'_>, scrape: &Scrape) -> fmt::Result;
}

impl Export for Counter {
    const TYPE: MetricType = MetricType::Counter;

    fn export(&self, mut out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        counter(&mut out, self.value())
    }
}

impl<N: EncodeGaugeValue, A: Atomic<N>> Export for Gauge<N, A> {
    const TYPE: MetricType = MetricType::Gauge;

    fn export(&self, out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        self.encode(out)
    }
}

impl Export for Histogram {
    const TYPE: MetricType = MetricType::Histogram;

    fn export(&self, mut out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        let (sum, count, buckets) = self.snapshot();
        out.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }
}

impl Export for RequestTimes {
    const TYPE: MetricType = MetricType::Histogram;

    fn export(&self, out: MetricEncoder<'_>, scrape: &Scrape) -> fmt::Result {
        self.keys.plus(&self.others).export(out, scrape)
    }
}

impl Export for ByReason {
    const TYPE: MetricType = MetricType::Counter;

    fn export(&self, out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        self.0.encode(out)
    }
}

impl<T: Export, const N: usize> Export for ByLabel<T, N> {
    const TYPE: MetricType = T::TYPE;

    fn export(&self, mut out: MetricEncoder<'_>, scrape: &Scrape) -> fmt::Result {
        for (value, series) in self.values.iter().zip(&self.series) {
            series.export(out.encode_family(&[(self.label, *value)])?, scrape)?;
        }
        Ok(())
    }
}

impl<T: Export> Export for ByPeer<T> {
    const TYPE: MetricType = T::TYPE;

    fn export(&self, mut out: MetricEncoder<'_>, scrape: &Scrape) -> fmt::Result {
        for (peer, series) in self
            .snapshot()
            .into_iter()
            .filter(|it| scrape.is_named(it.0))
        {
            series.export(out.encode_family(&[("peer", scrape.name(peer))])?, scrape)?;
        }
        Ok(())
    }
}

impl Export for PeerBytes {
    const TYPE: MetricType = MetricType::Counter;

    fn export(&self, mut out: MetricEncoder<'_>, scrape: &Scrape) -> fmt::Result {
        let mut both = |peer: &str, counts: [u64; 2]| -> fmt::Result {
            for (direction, count) in ["out", "in"].into_iter().zip(counts) {
                let labels = [("direction", direction), ("peer", peer)];
                counter(&mut out.encode_family(&labels)?, count)?;
            }
            Ok(())
        };
        if scrape.named_peers.is_some() {
            return both(super::few_peers::ALL, self.total());
        }
        for (peer, counts) in self.members.snapshot() {
            both(&scrape.name(peer), counts.each_ref().map(Counter::value))?;
        }
        both("guests", self.guests.each_ref().map(Counter::value))
    }
}

impl Export for Tally {
    const TYPE: MetricType = MetricType::Counter;

    fn export(&self, mut out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        for (op, required, outcome, count) in self.snapshot() {
            let required = required.to_string();
            let mut labels = vec![(self.op_label, op)];
            if self.has_consistency {
                labels.push(("consistency", &required));
            }
            labels.push(("outcome", outcome));
            counter(&mut out.encode_family(&labels)?, count)?;
        }
        Ok(())
    }
}

impl Export for HttpCounts {
    const TYPE: MetricType = MetricType::Counter;

    fn export(&self, mut out: MetricEncoder<'_>, _: &Scrape) -> fmt::Result {
        for (method, route, status, count) in self.snapshot() {
            let labels = [("method", method), ("route", route), ("status", &status)];
            counter(&mut out.encode_family(&labels)?, count)?;
        }
        Ok(())
    }
}
