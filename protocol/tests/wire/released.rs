//! The frames and configs of each release. Unlike `golden`, these files never change.

use bytes::Bytes;
use torc_protocol::wire;
use torc_ring::{ClusterVersion, Config, NodeId, Quorum};

use super::{encoded, hex, samples};

/// Parses lines of a name and its bytes in hexadecimal.
fn entries(text: &str) -> impl Iterator<Item = (&str, Bytes)> {
    text.lines().map(|line| {
        let (name, digits) = line.rsplit_once(": ").expect("a name");
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex");
        (name, (0..digits.len()).step_by(2).map(byte).collect())
    })
}

#[test]
fn released_frames_are_unchanged() {
    assert_unchanged(include_str!("released-wire-3"), 90);
    assert_unchanged(include_str!("released-0.2.0"), 111);
    // Only the frames that this release added.
    assert_unchanged(include_str!("released-0.3.0"), 30);
}

fn assert_unchanged(frames: &str, count: usize) {
    let samples = samples();
    assert_eq!(frames.lines().count(), count);
    for (name, frame) in entries(frames) {
        let message = wire::decode(&frame).expect(name);
        assert!(
            samples
                .iter()
                .any(|sample| sample.0 == name && sample.1 == message),
            "{name}"
        );
        assert_eq!(hex(&encoded(&message)), hex(&frame), "{name}");
    }
}

/// Decodes a config of 0.3.0, and checks that it is still encoded in the same way.
fn config(name: &str) -> Config {
    let mut configs = entries(include_str!("released-0.3.0-configs"));
    let (_, bytes) = configs.find(|entry| entry.0 == name).expect(name);
    let config = wire::decode_config(&bytes).expect(name);
    let encoded = wire::encode_config(&config).expect(name);
    assert_eq!(hex(&encoded), hex(&bytes), "{name}");
    config
}

#[test]
fn released_configs_keep_their_sections() {
    for version in 9..=16 {
        let config = config(&format!("version {version}"));
        assert_eq!(config.cluster_version, ClusterVersion(version));
        let bucket = config.bucket("default").expect("the bucket").id;
        let backups = &config.extensions.backups;
        let restore = backups.restores.get("default");
        assert_eq!(
            (
                backups.completed.get(&bucket).copied(),
                restore.map(|restore| (&*restore.backup, &*restore.job))
            ),
            (version >= 10)
                .then_some((1_000, ("backup", "job")))
                .unzip()
        );
        assert_eq!(config.is_read_only(bucket), version >= 13);
        let log = config.change_log(bucket);
        assert_eq!(
            log.map(|log| (log.bytes_max, log.losses.failures)),
            (version >= 15).then_some((1 << 20, 1))
        );
    }
}

#[test]
fn released_configs_keep_their_regions() {
    let placements = |config: &Config| {
        let bucket = &config.buckets[0];
        assert_eq!((bucket.r, bucket.w), (Quorum::LOCAL, Quorum::EACH));
        let regions = [0, 1].map(|id| config.region_of(NodeId(id)));
        assert_eq!(regions, [Some("eu"), Some("us")]);
        [config.placement(bucket), config.target_placement(bucket)].map(|it| it.to_string())
    };
    assert_eq!(placements(&config("regions joint")), ["eu=3", "us=3,eu=2"]);
    assert_eq!(placements(&config("regions")), ["us=3,eu=2"; 2]);
}
