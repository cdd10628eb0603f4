//! Fatal node errors.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use torc_protocol::cluster_io::{BootstrapRefusal, PersistedError};
use torc_protocol::cluster_message::JoinRefusal;
use torc_protocol::hlc::Hlc;
use torc_protocol::store::StoreError;
use torc_ring::NodeId;
use torc_storage::StorageError;

use crate::pki::PkiError;
use crate::transport::TransportError;
use crate::transport::gossip::GossipError;

/// An error that prevents a node from starting or forces it to exit.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node has stopped, and heals its damaged files when it starts again. A new process must do that at once.
    #[error("the node has stopped in order to heal its damaged files; start it again")]
    MustRestart,
    /// The persisted cluster state is unusable.
    #[error(transparent)]
    Persisted(#[from] PersistedError),
    /// The certificates are unusable.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The admin token file is unusable.
    #[error("--admin-token-file: {0}")]
    AdminToken(String),
    /// The export of traces cannot start.
    #[error("cannot export traces with these `otlp` settings: {0}")]
    Otlp(String),
    /// The peer transport failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Gossip failed.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The HTTP listeners failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The node identity could not be stored.
    #[error("cannot store the node identity in the data directory: {0}")]
    Identity(StoreError),
    /// The operating system's random number generator failed.
    #[error("cannot get random numbers from the operating system")]
    Random,
    /// The data directory belongs to another node.
    #[error(
        "this data directory belongs to node `{found}`, not `{given}`: use a separate --data \
         directory, or start it with its original --name"
    )]
    OtherName {
        /// Name in the directory.
        found: String,
        /// Name given.
        given: String,
    },
    /// The node has joined in another region.
    #[error(
        "this node is a member in region `{found}`, not `{given}`, and a region is fixed: start it with `--region {found}`, \
         or let it leave (`torc ring leave`) and join again with an empty data directory"
    )]
    OtherRegion {
        /// Region in the config.
        found: String,
        /// Region given.
        given: String,
    },
    /// The stored identity cannot be read.
    #[error(
        "cannot read the node identity: the data directory is corrupt or was written by a newer version"
    )]
    DamagedIdentity,
    /// The node belongs to no cluster, and neither `bootstrap` nor `join` is set.
    #[error(
        "this data directory belongs to no cluster: start with --bootstrap to create one, or with \
         --join ADDRESS to join one"
    )]
    NoCluster,
    /// `--single-node` is set although the cluster has grown.
    #[error(
        "this node's cluster has other members: start without --single-node, which would create a \
         second cluster if the data directory were lost"
    )]
    NotSingleNode,
    /// No longer returned: a node may change its addresses.
    #[error(
        "the cluster lists this node at {known}, but it was started at {given}: restore its old \
         address (changing addresses needs a ring change)"
    )]
    OtherAddress {
        /// Address in the config.
        known: String,
        /// Address in the settings.
        given: String,
    },
    /// Another process has this node's identity.
    #[error(
        "another process with the same node id is already running ({evidence}): this data directory is a copy. Stop the other process to move the node, or join with an empty data directory and another --name"
    )]
    Duplicate {
        /// How the other process was noticed.
        evidence: String,
    },
    /// The node was bootstrapped although it is a member of another cluster, as this run or an earlier one has found.
    #[error(
        "another cluster has `{name}` as a member at this address, but this data directory holds a \
         second cluster. If the node had lost its data, empty the directory and start it with \
         `--join ADDRESS --replace {name}` instead of --bootstrap or --single-node. If this is the \
         data to keep, stop the other cluster or remove `{name}` from it, and then delete the file \
         SECOND_CLUSTER in the data directory"
    )]
    SecondCluster {
        /// This node's name.
        name: String,
    },
    /// A forced recovery has excluded this node.
    #[error(
        "a forced recovery has excluded this node, as `{by}` reports. Its data is untouched; to add the machine again, start it with an empty data directory and --join"
    )]
    Excluded {
        /// The member that refused it.
        by: String,
    },
    /// The cluster refused the join.
    #[error("the cluster refused to let this node join: {0}")]
    JoinRefused(JoinRefusal),
    /// Bootstrap was refused.
    #[error(transparent)]
    BootstrapRefused(BootstrapRefusal),
    /// The disk was rolled back or has lost persisted state.
    #[error(
        "this node's data is older than peer {peer} has seen (clock bound {own} on disk, \
         {remembered} at the peer): it is a stale copy or has lost writes. Empty the data \
         directory and join as a new node"
    )]
    Amnesia {
        /// The peer that has seen a higher clock bound.
        peer: NodeId,
        /// The clock bound that the peer has recorded.
        remembered: Hlc,
        /// The clock bound on disk.
        own: Hlc,
    },
    /// The node is no longer a member.
    #[error(
        "this node was removed from the ring by config version {version}; its data directory can be emptied"
    )]
    Removed {
        /// The config version that removed it.
        version: u64,
    },
    /// The node left the ring with change events that no other node will publish.
    #[error(
        "this node has left the ring, but the queue did not accept its remaining change events \
         ({count} unpublished): change feed consumers must re-read recently written keys"
    )]
    Untold {
        /// Number of unpublished events.
        count: u64,
    },
    /// The open file limit is too low.
    #[error(
        "the open file limit is {limit}, but a node needs {least}: raise it (ulimit -n, LimitNOFILE=)"
    )]
    Files {
        /// The current limit.
        limit: usize,
        /// The required minimum.
        least: usize,
    },
    /// A side service cannot be set up.
    #[error(transparent)]
    Side(#[from] SideError),
    /// An internal task exited unexpectedly.
    #[error("an internal task exited unexpectedly; see the log")]
    Stopped,
}

/// An error starting the HTTP server.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The certificate or key cannot be used.
    #[error("cannot serve TLS: {0}")]
    Tls(#[from] PkiError),
    /// An address cannot be listened on.
    #[error(
        "cannot listen on {address} for the {listener} listener: {source}; choose another address with --{flag}"
    )]
    Bind {
        /// `data` or `admin`.
        listener: &'static str,
        /// The flag that sets the address.
        flag: &'static str,
        /// The address.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
}

/// An error setting up a side service. An unreachable service is not an error.
#[derive(Debug, thiserror::Error)]
pub enum SideError {
    /// Its CA file cannot be used.
    #[error(transparent)]
    Ca(#[from] torc_client::CredentialsError),
    /// Its password cannot be read.
    #[error("cannot read the password file {path}: {source}")]
    Password {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The client library refuses the settings.
    #[error("invalid cache settings: {0}")]
    Cache(#[from] redis::RedisError),
    /// The unpublished change events cannot be counted.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
