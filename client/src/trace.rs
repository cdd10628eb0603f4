//! Traces of requests on single keys.

use std::fmt;
use std::sync::Arc;

use crate::Client;
use crate::api::Trace;
use crate::transport::Response;

/// Receives the traces of a client's requests.
#[derive(Clone)]
pub(crate) struct TraceHandler(Arc<dyn Fn(Trace) + Send + Sync>);

impl TraceHandler {
    pub(crate) fn on_response(&self, response: &Response) {
        let header = response.headers.get("x-torc-trace");
        if let Some(Ok(trace)) = header.map(|it| serde_json::from_slice(it.as_bytes())) {
            self.0(trace);
        }
    }
}

impl fmt::Debug for TraceHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TraceHandler").finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a client that shares this one's connections, and traces its reads and writes of single keys. `handler`
    /// gets the trace of each attempt, including a failed one.
    ///
    /// A traced request also waits for replicas that its quorum does not need, for up to 1.5 s. It needs nodes of
    /// 0.5.0 or later.
    #[must_use]
    pub fn traced(&self, handler: impl Fn(Trace) + Send + Sync + 'static) -> Self {
        let mut client = self.with_single_reads();
        client.on_trace = Some(TraceHandler(Arc::new(handler)));
        client
    }
}
