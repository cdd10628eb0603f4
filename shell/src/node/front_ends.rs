//! What a node needs from the crates that serve its clients.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::error::HttpError;
use crate::service::Handle;
use crate::transport::Query;

/// Creates a node's front ends. It is called before the shards start.
pub type Attach = fn(&Handle) -> Box<dyn FrontEnds>;

/// The front ends of a node that is starting.
pub trait FrontEnds: Send {
    /// Responds to the peers' queries that concern a front end, and passes the others on. Runs until it is dropped.
    fn serve_peers(
        &self,
        queries: mpsc::Receiver<Query>,
        others: mpsc::Sender<Query>,
    ) -> BoxFuture<'static, ()>;

    /// Opens the ports. Connections wait in their backlogs until [`Listeners::serve`].
    fn bind(&self) -> BoxFuture<'_, Result<Box<dyn Listeners>, HttpError>>;
}

/// The open ports of all front ends.
pub trait Listeners: Send {
    /// Serves clients and operators, each until their signal is true.
    fn serve(
        self: Box<Self>,
        stop_clients: watch::Receiver<bool>,
        stop_admin: watch::Receiver<bool>,
    ) -> Serving;
}

/// The running front ends.
pub struct Serving {
    /// The address of the data listener.
    pub http: SocketAddr,
    /// The address of the admin listener.
    pub admin: SocketAddr,
    /// They end once their listeners have stopped, and their connections are closed.
    pub tasks: Vec<JoinHandle<()>>,
}
