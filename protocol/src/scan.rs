//! State machines that assemble scans from bounded requests to the shards.
//!
//! They run on the node that serves the client, outside any shard. Each names its next requests and takes their
//! replies. The caller submits the requests, and handles authorization and memory.

mod fetch;
mod hide;
mod page;
#[cfg(test)]
mod tests;
mod tokens;
mod walk;
mod watch;

pub use self::fetch::{FETCH_BYTES_MAX, Fetch};
pub use self::hide::Hide;
pub use self::page::{EtagKind, LIMIT_MAX, Page, PageScan};
pub use self::tokens::{ListQuery, ListStep, ListedPage, TokenListing, TokenPage};
pub use self::walk::{RecentCursors, Walk, WalkPage, WalkStep, WalkTimeouts};
pub use self::watch::{PageWatch, Pause, REGISTRATION_TTL, Wake, Watcher};
