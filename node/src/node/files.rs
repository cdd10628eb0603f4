//! Files that the process may have open, shared out between connections and the store's tables.
//!
//! A table that cannot be opened is taken for a damaged one, and ends the node; so connections must never
//! take the last file. The usual soft limit of 1,024 is a relic (systemd.io, "File Descriptor Limits"):
//! programs that can do with more raise it to the hard one by themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use super::NodeError;

/// What is neither a connection of a client nor a table: logs, peers, side services, what is open for a moment.
const OTHERS: usize = 256;
/// Fewer files than this leave too little of everything.
const LEAST: usize = 1_024;
/// Taken for a process without a limit.
const MOST: usize = 1 << 20;

/// Who may have how many files open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Files {
    /// Connections of each HTTP listener.
    pub(super) connections: usize,
    /// Tables of the store.
    pub(super) tables: usize,
}

/// Raises the limit as far as that is allowed, and shares it out.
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

/// Connections get what they are to have, at most half of it all; the tables get the rest.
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
    fn connections_leave_half_of_the_files_to_tables() {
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
    fn the_limit_is_raised_to_what_is_allowed() {
        let files = claim(16).unwrap();
        let now = getrlimit(Resource::Nofile);
        assert!(now.current >= now.maximum.map(|most| most.min(MOST as u64)));
        assert_eq!(files.connections, 16);
    }
}
