//! Measures the bytes that nodes read from files, whether the disk or the page cache serves them (proc(5): `rchar`).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use torc_e2e::cluster::Node;

#[derive(Clone, Copy, Default)]
pub(super) struct Reads {
    pub(super) compaction: u64,
    /// All other reads. The tests' clients only write, so these are background work and the opening of the store.
    pub(super) other: u64,
}

impl Reads {
    fn of(node: &Node) -> Self {
        let process = Path::new("/proc").join(node.pid().to_string());
        // Both are too low at times: the metric lags by some megabytes, and the threads of subcompactions exit.
        let counted = node.metric_value("torc_rocksdb_compaction_read_bytes_total", &[]);
        let threads = fs::read_dir(process.join("task")).expect("the node's threads");
        let of_threads = threads
            .flatten()
            .map(|thread| thread.path())
            .filter(|it| fs::read(it.join("comm")).is_ok_and(|name| name.starts_with(b"rocksdb:")))
            .filter_map(|it| bytes_read(&it));
        let compaction = of_threads.sum::<u64>().max(counted as u64);
        let all = bytes_read(&process).expect("the node's reads");
        Self {
            compaction,
            other: all.saturating_sub(compaction),
        }
    }
}

fn bytes_read(task: &Path) -> Option<u64> {
    let text = fs::read_to_string(task.join("io")).ok()?;
    let bytes = text.lines().find_map(|it| it.strip_prefix("rchar: "))?;
    bytes.parse().ok()
}

/// The reads so far of each running node, by process id.
pub(super) struct Sample(BTreeMap<u32, Reads>);

impl Sample {
    pub(super) fn of(nodes: &[Node]) -> Self {
        let running = nodes.iter().filter(|node| node.is_launched());
        Self(running.map(|node| (node.pid(), Reads::of(node))).collect())
    }

    /// Returns what all nodes have read since `earlier`, apart from the processes that have exited.
    pub(super) fn since(&self, earlier: &Self) -> Reads {
        let mut sum = Reads::default();
        for (process, now) in &self.0 {
            let before = earlier.0.get(process).copied().unwrap_or_default();
            sum.compaction += now.compaction.saturating_sub(before.compaction);
            sum.other += now.other.saturating_sub(before.other);
        }
        sum
    }
}
