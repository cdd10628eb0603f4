//! The frames and configs of each release. Unlike `golden`, these files never change.

use bytes::Bytes;
use torc_protocol::wire;
use torc_ring::{ClusterVersion, Config, NodeId, Quorum, RingVersion};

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
    // Only the frames that each release added.
    assert_unchanged(include_str!("released-0.3.0"), 30);
    assert_unchanged(include_str!("released-0.4.0"), 39);
    assert_unchanged(include_str!("released-0.5.0"), 24);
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

/// Decodes a released config, and checks that it is still encoded in the same way.
fn config(name: &str) -> Config {
    let mut configs = entries(concat!(
        include_str!("released-0.3.0-configs"),
        include_str!("released-0.4.0-configs"),
        include_str!("released-0.5.0-configs")
    ));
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

/// `generate-0.4.sh` in the end-to-end tests describes the cluster that stored these configs.
#[test]
fn released_configs_keep_the_sections_of_version_30() {
    let (before, after) = (
        config("two regions"),
        config("rotated secret and lost region"),
    );
    for config in [&before, &after] {
        assert_eq!(config.cluster_version, ClusterVersion(30));
        let sessions = config.bucket("sessions").expect("the bucket");
        assert_eq!(config.extensions.quotas.of(sessions.id), Some(1 << 30));
        let spanning = "eu=2,us=1".parse().expect("replicas");
        let quorums = config.quorums_after(sessions, &spanning);
        assert_eq!(quorums, (Quorum::LOCAL, Quorum::Quorum));
        let history = &config.extensions.log_history;
        let resizes = history.resizes(sessions.id, RingVersion(0));
        let earlier: Vec<_> = resizes.map(|(_, it)| it.to_string()).collect();
        assert_eq!(earlier, ["eu=1"]);
    }
    assert_ne!(after.signing_secret(), before.signing_secret());
    let old_secrets = after.extensions.secrets.old();
    assert_eq!(old_secrets, std::slice::from_ref(before.signing_secret()));
    let lost = before.bucket("lost").expect("the bucket").id;
    assert!(!before.is_read_only(lost) && after.is_read_only(lost));
}

/// `generate-0.5.sh` in the end-to-end tests describes the cluster that stored these configs.
#[test]
fn released_configs_keep_the_sections_of_version_35() {
    let id = |config: &Config, name: &str| {
        let member = config.all_members().find(|member| member.name == name);
        member.expect(name).id
    };
    let replacing = config("replacement");
    assert_eq!(replacing.cluster_version, ClusterVersion(35));
    assert_eq!(
        replacing.replacement_of(id(&replacing, "node-8")),
        Some(id(&replacing, "node-9"))
    );
    let joined = config("hint holders");
    let holders = &joined.extensions.hint_holders;
    assert!(holders.contains(id(&joined, "node-1")), "{holders:?}");
}
