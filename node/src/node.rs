//! Runs a node: the shell, with HTTP and the Redis protocol as its front ends.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use torc_shell::error::HttpError;
use torc_shell::node::{self, Serving};
pub use torc_shell::node::{Cuts, NodeError};
use torc_shell::service::Handle;
use torc_shell::transport::Query;

use crate::config::Settings;

/// Runs a node until `stop` resolves, then shuts it down gracefully. Applies changes to `cuts` while it runs.
///
/// # Errors
/// When the node cannot start or must exit; the message says what to do.
pub async fn run(
    settings: Settings,
    stop: impl Future<Output = ()>,
    cuts: Option<Cuts>,
) -> Result<(), NodeError> {
    torc_shell::random::seed_from_environment(&settings.name);
    let (signal, stopped) = oneshot::channel();
    let mut running = node::run(settings, attach, stopped, cuts, None);
    tokio::select! {
        biased;
        () = stop => drop(signal),
        result = &mut running => return result,
    }
    running.await
}

fn attach(handle: &Handle) -> Box<dyn node::FrontEnds> {
    Box::new(FrontEnds {
        handle: handle.clone(),
        redis: torc_resp::State::attach(handle),
    })
}

#[derive(Clone)]
struct FrontEnds {
    handle: Handle,
    redis: Arc<torc_resp::State>,
}

struct Listeners {
    front_ends: FrontEnds,
    http: torc_http::Listeners,
    resp: Option<torc_resp::Listener>,
}

impl node::FrontEnds for FrontEnds {
    fn serve_peers(
        &self,
        queries: mpsc::Receiver<Query>,
        others: mpsc::Sender<Query>,
    ) -> BoxFuture<'static, ()> {
        self.redis.serve_peers(queries, others)
    }

    fn bind(&self) -> BoxFuture<'_, Result<Box<dyn node::Listeners>, HttpError>> {
        let (front_ends, settings) = (self.clone(), self.handle.settings());
        Box::pin(async move {
            let http = torc_http::Listeners::bind(settings).await?;
            let resp = torc_resp::Listener::bind(settings, http.shared_tls())?;
            Ok(Box::new(Listeners {
                front_ends,
                http,
                resp,
            }) as _)
        })
    }
}

impl node::Listeners for Listeners {
    fn serve(
        self: Box<Self>,
        stop_clients: watch::Receiver<bool>,
        stop_admin: watch::Receiver<bool>,
    ) -> Serving {
        let FrontEnds { handle, redis } = self.front_ends;
        let resp = self
            .resp
            .map(|it| it.spawn(handle.clone(), redis, stop_clients.clone()));
        let http = self.http.serve_separately(handle, stop_clients, stop_admin);
        Serving {
            http: http.addresses.http,
            admin: http.addresses.admin,
            tasks: resp.into_iter().chain([http.done]).collect(),
        }
    }
}
