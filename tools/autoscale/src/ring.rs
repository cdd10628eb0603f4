//! The ring, as a majority of the permanent nodes sees it.

use std::time::Duration;

use torc_client::{Admin, Change, Credentials, Error, RingMember};

use crate::chores::Membership;

/// The timeout of a read from one node.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a commit. It needs a majority, so it takes longer than a read.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Admin clients of the permanent nodes.
#[derive(Debug)]
pub(crate) struct Ring {
    each: Vec<Admin>,
    all: Admin,
}

/// The newest state of the ring that they reported.
#[derive(Clone, Debug)]
pub(crate) struct RingSnapshot {
    version: u64,
    /// Version of the configuration that last changed the ring.
    pub(crate) ring_version: u64,
    pub(crate) changing: bool,
    /// How the last change ended.
    pub(crate) end: String,
    pub(crate) members: Vec<RingMember>,
}

/// The reason that the ring could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum RingError {
    /// An address is invalid.
    #[error("admin address: {0}")]
    Address(Error),
    /// Too few nodes responded to rule out a newer ring.
    #[error("only {answered} of {asked} nodes reported the ring, which is not a majority")]
    Minority {
        /// The number of nodes that responded.
        answered: usize,
        /// The number of nodes queried.
        asked: usize,
    },
    /// The change was refused, or its outcome is unknown.
    #[error("the ring was not changed: {0}")]
    Refused(Error),
    /// The change was aborted.
    #[error("the ring change was aborted ({end})")]
    TakenBack {
        /// How it ended.
        end: String,
    },
}

impl Ring {
    pub(crate) fn new(addresses: &[String], credentials: Credentials) -> Result<Self, RingError> {
        let one = |address: &String| {
            Admin::with_credentials(vec![address.clone()], READ_TIMEOUT, credentials.clone())
        };
        let each: Result<Vec<_>, _> = addresses.iter().map(one).collect();
        Ok(Self {
            each: each.map_err(RingError::Address)?,
            all: Admin::with_credentials(addresses.to_vec(), COMMIT_TIMEOUT, credentials)
                .map_err(RingError::Address)?,
        })
    }

    /// Reads the ring from a majority of the nodes. A minority's view may be stale, and mistaking a member for a
    /// non-member would delete its data.
    pub(crate) async fn fetch_snapshot(&self) -> Result<RingSnapshot, RingError> {
        let mut newest: Option<RingSnapshot> = None;
        let mut answered = 0;
        for admin in &self.each {
            let (Ok(ring), Ok(change)) = (admin.ring().await, admin.change().await) else {
                continue;
            };
            answered += 1;
            let snapshot = RingSnapshot {
                version: ring.config_version.min(change.config_version),
                ring_version: ring.ring_version,
                changing: ring.changing || !change.is_idle(),
                end: change.last.map(|last| last.end).unwrap_or_default(),
                members: ring.members,
            };
            match &mut newest {
                Some(current) if current.version >= snapshot.version => {
                    current.changing |= snapshot.changing;
                }
                current => *current = Some(snapshot),
            }
        }
        let asked = self.each.len();
        let minority = RingError::Minority { answered, asked };
        newest.filter(|_| answered * 2 > asked).ok_or(minority)
    }

    /// Decommissions a member. Returns the ring version in which it starts leaving.
    pub(crate) async fn leave(&self, name: &str) -> Result<u64, RingError> {
        let change = Change::Leave {
            node: name.to_owned(),
        };
        let decided = self.all.commit(&[change], None).await;
        Ok(decided.map_err(RingError::Refused)?.ring_version)
    }
}

impl RingSnapshot {
    pub(crate) fn membership(&self, name: &str) -> Membership {
        if self.members.iter().any(|member| member.name == name) {
            Membership::Member
        } else {
            Membership::NonMember
        }
    }

    /// Returns the failure domain with the fewest members.
    pub(crate) fn emptiest_zone(&self) -> Option<&str> {
        let member_count = |zone: &str| {
            self.members
                .iter()
                .filter(|member| member.zone == zone)
                .count()
        };
        let mut zones: Vec<_> = self
            .members
            .iter()
            .map(|member| member.zone.as_str())
            .collect();
        zones.sort_unstable();
        zones.into_iter().min_by_key(|zone| member_count(zone))
    }
}
