//! `process_*` metrics, read from `/proc/self` at scrape time. Values that cannot be read are omitted.

use std::fmt::{self, Write as _};

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::scrape::Out;

const VIRTUAL_MEMORY: &str = "process_virtual_memory_bytes";

#[derive(Debug, Default)]
struct Process {
    cpu_seconds: Option<f64>,
    resident_bytes: Option<f64>,
    virtual_bytes: Option<f64>,
    open_fds: Option<f64>,
    max_fds: Option<f64>,
    threads: Option<f64>,
    start_seconds: Option<f64>,
}

impl Process {
    #[cfg(target_os = "linux")]
    fn read() -> Self {
        use procfs::process::LimitValue;
        use procfs::{CurrentSI as _, KernelStats};

        let Ok(process) = procfs::process::Process::myself() else {
            return Self::default();
        };
        let Ok(stat) = process.stat() else {
            return Self::default();
        };
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        // `procfs::boot_time_secs` caches per thread, so threads would disagree after a clock step.
        let boot = KernelStats::current().ok().map(|kernel| kernel.btime);
        Self {
            cpu_seconds: Some(seconds(stat.utime + stat.stime)),
            resident_bytes: Some((stat.rss * procfs::page_size()) as f64),
            virtual_bytes: Some(stat.vsize as f64),
            open_fds: process.fd_count().ok().map(|count| count as f64),
            max_fds: match process.limits().map(|all| all.max_open_files.soft_limit) {
                Ok(LimitValue::Value(limit)) => Some(limit as f64),
                _ => None,
            },
            threads: Some(stat.num_threads as f64),
            start_seconds: boot.map(|boot| boot as f64 + seconds(stat.starttime)),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn read() -> Self {
        Self::default()
    }

    /// Returns the name, help text and value of each gauge.
    fn gauges(&self) -> impl Iterator<Item = (&'static str, &'static str, f64)> {
        let start = "Process start time, in seconds since 1970";
        [
            (
                "process_resident_memory_bytes",
                "Resident memory",
                self.resident_bytes,
            ),
            (VIRTUAL_MEMORY, "Virtual memory", self.virtual_bytes),
            ("process_open_fds", "Open file descriptors", self.open_fds),
            (
                "process_max_fds",
                "Maximum open file descriptors",
                self.max_fds,
            ),
            ("process_threads", "Threads", self.threads),
            ("process_start_time_seconds", start, self.start_seconds),
        ]
        .into_iter()
        .filter_map(|(name, help, value)| Some((name, help, value?)))
    }
}

/// Returns the CPU seconds that this process has used, and its resident bytes.
#[doc(hidden)]
pub fn process_usage() -> Option<(f64, u64)> {
    let process = Process::read();
    Some((process.cpu_seconds?, process.resident_bytes? as u64))
}

/// Adds the process metrics to a node's scrape.
pub(super) fn encode(out: &mut Out<'_>) -> fmt::Result {
    let process = Process::read();
    if let Some(seconds) = process.cpu_seconds {
        let help = "CPU time, user and system";
        out.family("process_cpu_seconds", help, MetricType::Counter)?
            .encode_counter::<NoLabelSet, f64, f64>(&seconds, None)?;
    }
    process
        .gauges()
        .try_for_each(|(name, help, value)| out.gauge(name, help, value))
}

/// Renders the process metrics as Prometheus text, for processes without a registry.
pub(crate) fn process_text() -> String {
    let process = Process::read();
    let cpu = process
        .cpu_seconds
        .map(|value| ("process_cpu_seconds_total", "counter", value));
    let gauges = process
        .gauges()
        .filter(|(name, ..)| *name != VIRTUAL_MEMORY);
    let gauges = gauges.map(|(name, _, value)| (name, "gauge", value));
    let mut text = String::new();
    for (name, kind, value) in cpu.into_iter().chain(gauges) {
        let _ = write!(text, "# TYPE {name} {kind}\n{name} {value}\n");
    }
    text
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_are_read_from_proc() {
        let process = Process::read();
        assert!(process.resident_bytes > Some(1_048_576.0), "{process:?}");
        assert!(process.open_fds >= Some(3.0), "{process:?}");
        assert!(process.threads >= Some(1.0), "{process:?}");
        assert!(process.start_seconds > Some(1.6e9), "{process:?}");
        assert!(process.cpu_seconds.is_some(), "{process:?}");
        assert!(process.max_fds >= process.open_fds, "{process:?}");
        assert!(
            process.virtual_bytes >= process.resident_bytes,
            "{process:?}"
        );
    }
}
