//! Divides the process's file descriptors between connections and SST files.
//!
//! An SST file that cannot be opened is treated as corrupt and stops the node, so connections must never use the last
//! descriptor. The usual soft limit of 1,024 is a relic (systemd.io, "File Descriptor Limits"): programs that need more
//! are expected to raise it to the hard limit themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::NodeError;
use crate::logs::warn;

/// Descriptors reserved for everything but client connections and SST files: logs, peers, side services, temporary use.
const FILES_RESERVED: usize = 256;
/// The minimum descriptor limit at which a node starts.
const FILES_MIN: usize = 1_024;
/// The limit assumed for a process that has none.
const FILES_UNLIMITED: usize = 1 << 20;

/// The file descriptor budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Files {
    /// Connections of each listener.
    pub(super) connections: usize,
    /// SST files.
    pub(super) tables: usize,
}

/// Raises the soft limit to the hard limit, and divides it.
///
/// # Errors
/// When the limit is too low for a node.
pub(super) fn claim(connections: usize, listeners: usize) -> Result<Files, NodeError> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let most = maximum
        .unwrap_or(FILES_UNLIMITED as u64)
        .max(current.unwrap_or(0));
    let raised = Rlimit {
        current: Some(most),
        maximum,
    };
    let limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => Some(most),
        Err(_) => current,
    };
    let limit = limit.map_or(FILES_UNLIMITED, |limit| {
        usize::try_from(limit).unwrap_or(FILES_UNLIMITED)
    });
    let files = share(limit, connections, listeners).ok_or(NodeError::Files {
        limit,
        least: FILES_MIN,
    })?;
    if files.connections < connections {
        warn!(
            limit,
            connections = files.connections,
            wanted = connections,
            "open file limit too low for `limits.connections`; each listener accepts fewer \
             connections. Raise the limit (ulimit -n, LimitNOFILE=)"
        );
    }
    Ok(files)
}

/// Gives each listener its configured connections, up to half of the budget for all. SST files get the rest.
fn share(limit: usize, connections: usize, listeners: usize) -> Option<Files> {
    let room = limit
        .checked_sub(FILES_RESERVED)
        .filter(|_| limit >= FILES_MIN)?;
    let connections = connections.min(room / (2 * listeners));
    Some(Files {
        connections,
        tables: room - listeners * connections,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_half_the_fds_for_ssts() {
        assert_eq!(share(1_023, 100, 2), None);
        for (limit, wanted) in [
            (1_024, 4_096),
            (1_024, 10),
            (20_000, 4_096),
            (FILES_UNLIMITED, 1_000_000),
        ] {
            let files = share(limit, wanted, 2).unwrap();
            assert!(
                files.connections == wanted || files.connections == (limit - FILES_RESERVED) / 4
            );
            assert!(2 * files.connections <= files.tables, "{files:?}");
            assert_eq!(2 * files.connections + files.tables + FILES_RESERVED, limit);
            let files = share(limit, wanted, 3).unwrap();
            assert!(3 * files.connections <= files.tables, "{files:?}");
        }
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let files = claim(16, 2).unwrap();
        let now = getrlimit(Resource::Nofile);
        assert!(now.current >= now.maximum.map(|most| most.min(FILES_UNLIMITED as u64)));
        assert_eq!(files.connections, 16);
    }
}
