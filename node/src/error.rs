//! Why a node does not run.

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

/// Why a node cannot start, or may not go on.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Its disk.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Its cluster state.
    #[error(transparent)]
    Persisted(#[from] PersistedError),
    /// Its certificates.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// Its admin token file.
    #[error("--admin-token-file: {0}")]
    AdminToken(String),
    /// Its peer listener.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Its gossip.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// Its HTTP listeners.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// No identity could be drawn or stored.
    #[error("cannot store the node identity in the data directory: {0}")]
    Identity(StoreError),
    /// The operating system gives no random numbers.
    #[error("cannot get random numbers from the operating system")]
    Random,
    /// The data directory is another node's.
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
    /// The stored identity cannot be read.
    #[error(
        "cannot read the node identity: the data directory is corrupt or was written by a newer version"
    )]
    DamagedIdentity,
    /// The node has no cluster and was not told of one.
    #[error(
        "this data directory belongs to no cluster: start with --bootstrap to create one, or with \
         --join ADDRESS to join one"
    )]
    NoCluster,
    /// No longer returned: a node may change its addresses.
    #[error(
        "the cluster lists this node at {known}, but it was started at {given}: restore its old \
         address (changing addresses needs a ring change)"
    )]
    OtherAddress {
        /// In the config.
        known: String,
        /// Given.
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
    /// It was bootstrapped although it is a member of a running cluster.
    #[error(
        "a running cluster has `{name}` as a member at this address, but --bootstrap has created a second cluster here. Empty the data directory and start the node with `--join ADDRESS --replace {name}`"
    )]
    SecondCluster {
        /// This node's name.
        name: String,
    },
    /// A forced recovery has excluded it.
    #[error(
        "a forced recovery has excluded this node, as `{by}` reports. Its data is untouched; to add the machine again, start it with an empty data directory and --join"
    )]
    Excluded {
        /// The member that refused it.
        by: String,
    },
    /// No cluster takes it in.
    #[error("the cluster refused to let this node join: {0}")]
    JoinRefused(JoinRefusal),
    /// There is no new cluster here.
    #[error(transparent)]
    BootstrapRefused(BootstrapRefusal),
    /// It has forgotten what it once had on disk.
    #[error(
        "this node's data is older than peer {peer} has seen (clock bound {own} on disk, \
         {remembered} at the peer): it is a stale copy or has lost writes. Empty the data \
         directory and join as a new node"
    )]
    Amnesia {
        /// Who remembers more.
        peer: NodeId,
        /// What the peer remembers.
        remembered: Hlc,
        /// What is on disk.
        own: Hlc,
    },
    /// It is no member any more.
    #[error(
        "this node was removed from the ring by config version {version}; its data directory can be emptied"
    )]
    Removed {
        /// By which version.
        version: u64,
    },
    /// It has left the ring, and changes that only it would have told of were not told.
    #[error(
        "this node has left the ring, but the queue did not accept its remaining change events \
         ({count} unpublished): change feed consumers must re-read recently written keys"
    )]
    Untold {
        /// How many.
        count: u64,
    },
    /// It may open too few files.
    #[error(
        "the open file limit is {limit}, but a node needs {least}: raise it (ulimit -n, LimitNOFILE=)"
    )]
    Files {
        /// How many it may open.
        limit: usize,
        /// How many it needs.
        least: usize,
    },
    /// A side service cannot be set up.
    #[error(transparent)]
    Side(#[from] SideError),
    /// A part of it has ended unexpectedly.
    #[error("an internal task exited unexpectedly; see the log")]
    Stopped,
}

/// Why the facade does not start.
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
        /// What the system says.
        source: io::Error,
    },
}

/// Why a side service cannot be set up. (That it is away is no reason.)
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
        /// What the system said.
        source: io::Error,
    },
    /// The client library refuses the settings.
    #[error("invalid cache settings: {0}")]
    Cache(#[from] redis::RedisError),
    /// Waiting notes of changes cannot be counted.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
