//! Node settings that keep these tests cheap, and valid on a starved machine.

use torc_e2e::cluster::Options;
use torc_e2e::workload::is_long;

/// Returns options with this `torc.toml`. The short form has 16 partitions instead of 1,024.
pub(crate) fn options(durability: &'static str, config: &str) -> Options {
    options_for(is_long(), durability, config)
}

/// Like [`options`], for a test that decides by itself whether it runs in its long form.
pub(crate) fn options_for(long: bool, durability: &'static str, config: &str) -> Options {
    let partitions = if long { "" } else { "partition_bits = 4\n" };
    Options {
        durability,
        config: Some(format!("{partitions}{config}")),
        ..Options::default()
    }
}

/// Marks a node down after 2.5 s of silence instead of 1 s, so that a stalled process does not count as dead. The
/// long form, which has the machine to itself, keeps the default.
pub(crate) fn delay_detection(options: &mut Options) {
    if !is_long() {
        options
            .arguments
            .extend(["--set", "gossip.interval=250ms"].map(str::to_owned));
    }
}
