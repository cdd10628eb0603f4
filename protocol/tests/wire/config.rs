//! Config encodings on the wire and on disk, and the rejection of invalid ones.

use torc_protocol::wire::{self, WireError};
use torc_ring::recovery::Recovery;
use torc_ring::{ClusterVersion, Config, Member, NodeId, OwnerTable};

use super::hex;
use super::samples::{config, member};

/// A joint config of five members, with tables in both rings.
fn config_with_tables() -> Config {
    let members = |ids: std::ops::Range<u64>| -> Vec<Member> {
        ids.map(|id| Member {
            id: NodeId(id),
            name: format!("n{id}"),
            peer: format!("n{id}:7001"),
            ..member()
        })
        .collect()
    };
    let ring = config().regrouped(members(1..5));
    let newcomer = members(5..6);
    let waiting = newcomer.iter().map(|m| (m.id, m.clone())).collect();
    let join = torc_ring::RingChange::Join { node: NodeId(5) };
    torc_ring::change::stage(&ring, &[join], &waiting).expect("staged")
}

#[test]
fn only_configs_with_tables_use_format_2() {
    let plain = wire::encode_config(&config()).expect("encodes");
    assert_eq!(plain[0], 1, "the format of nodes without tables");
    let config = config_with_tables();
    assert_eq!((config.tables.len(), config.target_tables.len()), (1, 1));
    let bytes = wire::encode_config(&config).expect("encodes");
    assert_eq!(bytes[0], 2);
    assert_eq!(wire::decode_config(&bytes).expect("decodes"), config);
    // Table count, n, length, two bits for each of 48 replicas; then the same with three bits.
    let expected = "0100000000000000030c00000000000000";
    let shown = hex(&bytes);
    let tables = shown.find(expected).map(|at| &shown[at..]);
    assert_eq!(tables, Some(TABLES), "the bytes of tables are pinned");
    let mut empty = plain.to_vec();
    empty[0] = 2;
    empty.extend([0; 16]);
    assert!(wire::decode_config(&empty).is_err(), "not canonical");
}

#[test]
fn only_recovering_configs_use_format_3() {
    for before in [config(), config_with_tables()] {
        let first = before.current[0].id;
        let config = before.with_recovering(first).expect("a member");
        let bytes = wire::encode_config(&config).expect("encodes");
        assert_eq!(bytes[0], 3);
        assert_eq!(wire::decode_config(&bytes).expect("decodes"), config);
        let list = format!("0100000000000000{:02x}00000000000000", first.0);
        assert!(hex(&bytes).ends_with(&list), "ends with a one-node list");
        let mut stranger = config.clone();
        stranger.recovering = vec![NodeId(77)];
        let bytes = wire::encode_config(&stranger).expect("encodes");
        assert!(matches!(
            wire::decode_config(&bytes),
            Err(WireError::Config(_))
        ));
        let mut nobody = wire::encode_config(&before).expect("encodes").to_vec();
        let left_out = if nobody[0] == 1 { 24 } else { 8 };
        nobody[0] = 3;
        nobody.extend([0; 24].iter().take(left_out));
        assert!(wire::decode_config(&nobody).is_err(), "not canonical");
    }
}

const TABLES: &str = "0100000000000000030c0000000000000035e8f4d9c9cb26762c606e3401000000000000000312000000000000001096906c86616116132a42c289c2842a20e0";

#[test]
fn invalid_replica_tables_are_refused() {
    let good = config_with_tables();
    let refused = |spoil: &dyn Fn(&mut Config)| {
        let mut config = good.clone();
        spoil(&mut config);
        let bytes = wire::encode_config(&config).expect("encodes");
        assert!(matches!(
            wire::decode_config(&bytes),
            Err(WireError::Config(_))
        ));
    };
    let with = |table: &OwnerTable, n: u8, spoil: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = table.as_bytes().to_vec();
        spoil(&mut bytes);
        OwnerTable::from_bytes(n, bytes)
    };
    refused(&|c| c.tables[0] = with(&c.tables[0], 3, &|b| b.truncate(b.len() - 1)));
    refused(&|c| c.tables[0] = with(&c.tables[0], 3, &|b| b.push(0)));
    refused(&|c| c.tables[0] = with(&c.tables[0], 3, &|b| b.fill(0)));
    refused(&|c| c.target_tables[0] = with(&c.target_tables[0], 3, &|b| b.fill(0xff)));
    refused(&|c| c.tables[0] = with(&c.tables[0], 2, &|_| {}));
    refused(&|c| c.tables.push(c.tables[0].clone()));
    refused(&|c| c.tables[0] = c.target_tables[0].clone());
    refused(&|c| c.target = None);
}

#[test]
fn an_invalid_config_is_refused() {
    let good = wire::encode_config(&config()).expect("encodes");
    assert_eq!(wire::decode_config(&good).expect("decodes"), config());
    let mut nobody = config();
    nobody.current.clear();
    let bytes = wire::encode_config(&nobody).expect("encodes");
    assert!(matches!(
        wire::decode_config(&bytes),
        Err(WireError::Config(_))
    ));
    for len in 0..good.len() {
        assert!(wire::decode_config(&good[..len]).is_err(), "cut at {len}");
    }
}

/// A config of cluster version 2 with one extension section.
pub(super) fn versioned_config() -> Config {
    let mut config = config().finalized(ClusterVersion(2));
    config.extensions.recoveries.0.push(Recovery {
        version: config.version,
        at_micros: 5,
        excluded: vec![(NodeId(9), "x".into())],
    });
    config
}

#[test]
fn versioned_config_has_one_tagged_encoding() {
    let config = versioned_config();
    let bytes = wire::encode_config(&config).unwrap();
    assert_eq!(bytes[..5], [4, 2, 0, 0, 0]);
    assert_eq!(wire::decode_config(&bytes).unwrap(), config);
    for len in 0..bytes.len() {
        assert!(wire::decode_config(&bytes[..len]).is_err(), "cut at {len}");
    }
    assert!(wire::decode_config(&[&bytes[..], &[0]].concat()).is_err());
    let refusal = |at: usize, byte: u8| {
        let mut bytes = bytes.to_vec();
        bytes[at] = byte;
        wire::decode_config(&bytes).unwrap_err().to_string()
    };
    let tag = bytes.windows(10).position(|w| w == b"recoveries").unwrap();
    assert!(refusal(tag, b'x').contains("unknown config section"));
    assert!(refusal(1, 200).contains("cluster version 200 is not supported"));
    assert!(refusal(1, 1).contains("canonically"));
}
