//! Divides the process's file descriptors between connections and SST files.
//!
//! An SST file that cannot be opened is treated as corrupt and stops the node, so connections must never use the last
//! descriptor. The usual soft limit of 1,024 is a relic (systemd.io, "File Descriptor Limits"): programs that need more
//! are expected to raise it to the hard limit themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use super::NodeError;

/// Descriptors reserved for everything but client connections and SST files: logs, peers, side services, temporary use.
const OTHERS: usize = 256;
/// The minimum descriptor limit at which a node starts.
const LEAST: usize = 1_024;
/// The limit assumed for a process that has none.
const MOST: usize = 1 << 20;

/// The file descriptor budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Files {
    /// Connections of each HTTP listener.
    pub(super) connections: usize,
    /// SST files.
    pub(super) tables: usize,
}

/// Raises the soft limit to the hard limit, and divides it.
///
/// # Errors
/// When the limit is too low for a node.
pub(super) fn claim(connections: usize) -> Result<Files, NodeError> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let most = maximum.unwrap_or(MOST as u64).max(current.unwrap_or(0));
    let raised = Rlimit {
        current: Some(most),
        maximum,
    };
    let limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => Some(most),
        Err(_) => current,
    };
    let limit = limit.map_or(MOST, |limit| usize::try_from(limit).unwrap_or(MOST));
    let files = share(limit, connections).ok_or(NodeError::Files {
        limit,
        least: LEAST,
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

/// Gives each listener its configured connections, up to half of the budget for both. SST files get the rest.
fn share(limit: usize, connections: usize) -> Option<Files> {
    let room = limit.checked_sub(OTHERS).filter(|_| limit >= LEAST)?;
    let connections = connections.min(room / 4);
    Some(Files {
        connections,
        tables: room - 2 * connections,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_half_the_fds_for_ssts() {
        assert_eq!(share(1_023, 100), None);
        for (limit, wanted) in [
            (1_024, 4_096),
            (1_024, 10),
            (20_000, 4_096),
            (MOST, 1_000_000),
        ] {
            let files = share(limit, wanted).unwrap();
            assert!(files.connections == wanted || files.connections == (limit - OTHERS) / 4);
            assert!(2 * files.connections <= files.tables, "{files:?}");
            assert_eq!(2 * files.connections + files.tables + OTHERS, limit);
        }
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let files = claim(16).unwrap();
        let now = getrlimit(Resource::Nofile);
        assert!(now.current >= now.maximum.map(|most| most.min(MOST as u64)));
        assert_eq!(files.connections, 16);
    }
}
