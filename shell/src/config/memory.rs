//! The `memory` setting: its default, and how it is divided.

use std::path::Path;
use std::sync::OnceLock;

const MIB: u64 = 1 << 20;
/// The smallest value of `memory`.
pub(super) const MIN: u64 = 128 * MIB;
/// The largest value of `memory`.
pub(super) const MAX: u64 = 1 << 40;

/// A memtable up to this size does not depend on the free disk space.
const SMALL_WRITE_BUFFER: u64 = 32 * MIB;

/// Sizes in bytes that follow from `memory`. Each applies unless its own key is set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryShares {
    pub(crate) block_cache: u64,
    pub(crate) record_cache: u64,
    pub(crate) write_buffer: u64,
    pub(crate) bodies: u64,
    pub(crate) merkle_trees: u64,
    pub(crate) commit_queue: u64,
    /// For each of the queues that hold requests of peers, and for the messages to one peer.
    pub(crate) peer_queue: u64,
    pub(crate) ballot_cache: u64,
    /// For remembering which keys have an index entry.
    pub(crate) indexed_keys: u64,
    /// For the pages of collections.
    pub(crate) page_cache: u64,
    /// For the slots that are written between two rounds of a continuous backup.
    pub(crate) tracked_slots: u64,
}

impl MemoryShares {
    pub(crate) fn of(memory: u64) -> Self {
        // Buffers reach a sufficient size early. From there on, most of the memory goes to the caches.
        Self {
            block_cache: (memory / 8).max((memory / 2).saturating_sub(384 * MIB)),
            record_cache: memory / 8,
            write_buffer: (memory / 16).min(256 * MIB),
            bodies: (memory / 4).min((memory / 64).max((memory / 16).clamp(256 * MIB, 512 * MIB))),
            merkle_trees: (memory / 16).min(64 * MIB),
            commit_queue: (memory / 8).min(128 * MIB),
            peer_queue: (memory / 16).clamp(16 * MIB, 512 * MIB),
            ballot_cache: memory / 32,
            indexed_keys: memory / 128,
            page_cache: memory / 32,
            tracked_slots: (memory / 64).max(8 * MIB),
        }
    }

    /// Shrinks a large memtable towards `write_buffer_max`, the size for which the disk has ample free space.
    pub(super) fn on_disk(self, write_buffer_max: u64) -> Self {
        let limit = (write_buffer_max / MIB * MIB).max(SMALL_WRITE_BUFFER);
        Self {
            write_buffer: self.write_buffer.min(limit),
            ..self
        }
    }

    /// Disk space to keep free: for two flushes of a small memtable, or a level 0 compaction of large ones.
    pub(super) fn disk_reserve(self) -> u64 {
        compaction_space(self.write_buffer).unwrap_or(2 * SMALL_WRITE_BUFFER)
    }
}

/// Returns the disk space in bytes that a level 0 compaction needs; `None` for a small memtable.
pub(super) fn compaction_space(write_buffer: u64) -> Option<u64> {
    (write_buffer > SMALL_WRITE_BUFFER).then_some(16 * write_buffer)
}

/// Returns the default of `memory` in bytes for each of `nodes` nodes on this machine. Together they get half of the
/// cgroup limit or of the RAM, whichever is less; the page cache needs the rest.
#[must_use]
pub fn default_memory(nodes: usize) -> u64 {
    static AVAILABLE: OnceLock<u64> = OnceLock::new();
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let available = AVAILABLE.get_or_init(|| available(read).unwrap_or(1024 * MIB));
    (available / 2 / nodes.max(1) as u64 / MIB * MIB).clamp(MIN, MAX)
}

/// Returns the least of the RAM and the limits of this process's cgroup and its ancestors.
fn available(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let mut total = meminfo
        .split_whitespace()
        .skip_while(|word| *word != "MemTotal:");
    let ram = total
        .nth(1)
        .and_then(|kib| kib.parse::<u64>().ok()?.checked_mul(1024));
    let mut limits = Vec::from_iter(ram);
    for line in read(Path::new("/proc/self/cgroup"))
        .unwrap_or_default()
        .lines()
    {
        let (root, files, group) = match (line.strip_prefix("0::/"), line.split_once(":memory:/")) {
            (Some(group), _) => ("/sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            (_, Some((_, group))) => (
                "/sys/fs/cgroup/memory",
                &["memory.limit_in_bytes"][..],
                group,
            ),
            _ => continue,
        };
        for group in Path::new(group).ancestors() {
            let texts = files
                .iter()
                .filter_map(|file| read(&Path::new(root).join(group).join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_config;

    #[test]
    fn the_tightest_limit_counts() {
        let with = |cgroup: &str, file: &str, limit: &str| {
            available(|path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:    8 kB\nMemFree: 1 kB\n".into()),
                "/proc/self/cgroup" => Some(cgroup.into()),
                path => (path.strip_prefix("/sys/fs/cgroup/")? == file).then(|| limit.into()),
            })
        };
        assert_eq!(with("0::/\n", "memory.max", "max\n"), Some(8192));
        assert_eq!(with("0::/\n", "memory.max", "9000\n"), Some(8192));
        assert_eq!(with("0::/a/b\n", "a/b/memory.high", "500\n"), Some(500));
        assert_eq!(with("0::/a/b\n", "a/memory.max", "600\n"), Some(600));
        let v1 = "5:cpu:/x\n4:memory:/docker/x\n";
        assert_eq!(with(v1, "memory/memory.limit_in_bytes", "700\n"), Some(700));
        assert_eq!(available(|_| None), None);
    }

    #[test]
    fn the_shares_fit_into_the_budget() {
        for memory in (MIN..8192 * MIB).step_by(1 << 24).chain([1 << 36, MAX]) {
            let it = MemoryShares::of(memory);
            // Two memtables for records, and smaller ones for the other column families.
            let buffers = 3 * it.write_buffer + it.bodies + it.merkle_trees + it.commit_queue;
            assert!(
                it.block_cache + it.record_cache + buffers <= memory / 8 * 7,
                "{it:?}"
            );
        }
    }

    #[test]
    fn the_memtable_grows_with_memory_and_free_disk_space() {
        let mib = |memory, max| {
            MemoryShares::of(memory * MIB)
                .on_disk(max * MIB)
                .write_buffer
                / MIB
        };
        assert_eq!(
            [128, 512, 4096, 32_768].map(|it| mib(it, 999)),
            [8, 32, 256, 256]
        );
        assert_eq!([0, 100].map(|it| mib(4096, it)), [32, 100]);
        assert_eq!(mib(128, 0), 8);
        let reserve = |memory| MemoryShares::of(memory * MIB).disk_reserve() / MIB;
        assert_eq!([128, 512, 4096].map(reserve), [64, 64, 4096]);
    }

    #[test]
    fn unset_sizes_derive_from_memory() {
        let small = parse_config("memory = \"512MiB\"").unwrap();
        assert_eq!(small.storage.block_cache, 64 << 20);
        assert_eq!(small.limits.bodies, 128 << 20);
        let large = parse_config("memory = \"32GiB\"\nstorage.record_cache = \"0B\"").unwrap();
        assert_eq!(large.storage.block_cache, 16_000 << 20);
        assert_eq!(large.storage.record_cache, 0);
        assert_eq!(parse_config("").unwrap().memory, default_memory(1));
        let error = parse_config("memory = \"1MiB\"").unwrap_err().to_string();
        assert!(error.contains("128MiB"), "{error}");
    }
}
