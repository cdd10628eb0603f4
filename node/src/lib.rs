//! The torc server. It assembles the I/O shell ([`torc_shell`]) and its front ends ([`torc_http`] and [`torc_resp`]), and
//! re-exports what other programs may use of them. Items that the documentation hides are only for the front ends.

pub mod node;

pub use torc_http as http;
pub use torc_shell::service::config_update;
pub use torc_shell::transport::gossip;
pub use torc_shell::{config, logs, metrics, pki, side, transport};

/// The handle of a running node, and the status that it reports.
pub mod handle {
    pub use torc_shell::runtime::{Parts, RuntimeHandle, Submission};
    pub use torc_shell::service::Handle;
    pub use torc_shell::status::{Agreement, Condition, NotReady, State, TransferProgress};
}
