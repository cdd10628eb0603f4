//! Operations on many keys: listings of a partition, ordered scans, their watches, and the change stream.

pub(super) mod changes;
pub(super) mod list;
pub(crate) mod merge;
pub(crate) mod scan;
pub(super) mod watch;
