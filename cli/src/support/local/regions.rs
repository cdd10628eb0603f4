//! The regions of a demo: which nodes are in which, and where its buckets keep their replicas.

use serde::{Deserialize, Serialize};
use torc_client::Replicas;

/// A node's place in a demo with regions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) region: String,
    /// The port of its relay, which it advertises.
    pub(crate) relay: u16,
}

/// Returns the `replicas` setting of a bucket, given each node's region; `None` without regions.
///
/// A linearizable bucket survives the loss of any of three regions with 2+2+1 replicas. Two regions cannot offer that,
/// so it then stays in the first. Other buckets get up to three replicas everywhere.
pub(crate) fn replicas(regions: &[&str], conflict: &str) -> Option<Replicas> {
    let mut sizes: Vec<(&str, usize)> = regions
        .chunk_by(PartialEq::eq)
        .map(|nodes| (nodes[0], nodes.len().min(3)))
        .collect();
    if conflict == "linearizable" {
        if let [first, second, third, ..] = sizes[..] {
            let each = first.1.min(second.1).min(2);
            sizes = vec![(first.0, each), (second.0, each), (third.0, 1)];
        } else {
            sizes.truncate(1);
        }
    }
    let counts = sizes.into_iter().map(|(name, n)| (name, n as u8));
    (!regions.is_empty()).then(|| counts.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linearizable_bucket_spans_three_regions_or_stays_in_one() {
        let nodes = ["eu", "eu", "eu", "eu", "us", "us", "ap", "ap"];
        for (count, conflict, expected) in [
            (8, "lww", Some("eu=3,us=2,ap=2")),
            (8, "linearizable", Some("eu=2,us=2,ap=1")),
            (6, "linearizable", Some("eu=3")),
            (0, "lww", None),
        ] {
            let found = replicas(&nodes[..count], conflict).map(|it| it.to_string());
            assert_eq!(found.as_deref(), expected);
        }
    }
}
