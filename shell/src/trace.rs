//! Traces of single requests.
//!
//! A front end runs a request inside [`Recording::scope`]. The operations that the request's task sends to shards then
//! report their events to that recording, which renders them as a timeline.

mod collector;
pub mod otlp;
mod timeline;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use torc_client::api::Trace;
use torc_protocol::client::ClientOp;
use torc_protocol::io::trace::TraceEvent;
use torc_ring::Config;

use self::timeline::Timeline;

/// How long a trace waits for slow replicas and hints after the request has its result.
pub const WAIT_MAX: Duration = Duration::from_millis(1_500);

tokio::task_local! {
    static CURRENT: Arc<Recording>;
}

/// The trace of one request, while it runs.
#[derive(Debug)]
pub struct Recording {
    started: Instant,
    timeline: watch::Sender<Timeline>,
}

impl Recording {
    pub fn new(started: Instant) -> Arc<Self> {
        let timeline = watch::Sender::default();
        Arc::new(Self { started, timeline })
    }

    /// Runs `work`, and records its operations.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Changes the timeline at the current time, in microseconds.
    fn update(&self, change: impl FnOnce(&mut Timeline, u64)) {
        self.timeline.send_if_modified(|timeline| {
            change(timeline, self.elapsed().as_micros() as u64);
            timeline.has_ended()
        });
    }

    /// Records a moment of the whole request.
    pub fn mark(&self, action: &str, result: &str, failed: bool) {
        self.update(|timeline, now| timeline.mark(now, action, result, failed));
    }

    /// Waits until all operations have ended, or for `timeout`.
    pub async fn wait(&self, timeout: Duration) {
        let mut timeline = self.timeline.subscribe();
        // After a timeout, the trace shows which calls are outstanding.
        let _ = tokio::time::timeout(timeout, timeline.wait_for(Timeline::has_ended)).await;
    }

    /// Returns the steps so far. `config` has the names of the nodes.
    pub fn render(&self, coordinator: &str, config: Option<&Config>) -> Trace {
        let mut trace = self.timeline.borrow().render(|node| {
            let member = config.and_then(|it| it.member(node));
            member.map_or_else(|| node.to_string(), |it| it.name.clone())
        });
        coordinator.clone_into(&mut trace.coordinator);
        trace
    }
}

/// Records a moment of the current task's request, if that is traced.
pub fn mark(action: &str, result: &str) {
    let _ = CURRENT.try_with(|it| it.mark(action, result, false));
}

/// One operation of a traced request. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct TracedOp {
    recording: Arc<Recording>,
    index: usize,
}

impl TracedOp {
    /// Returns `None` unless the current task's request is traced.
    #[inline]
    pub(crate) fn begin(op: &ClientOp) -> Option<Self> {
        let recording = CURRENT.try_with(Arc::clone).ok()?;
        // These wait for changes, or share their messages with other requests.
        if matches!(
            op,
            ClientOp::Watch { .. } | ClientOp::Changes(_) | ClientOp::Snapshot(_)
        ) {
            return None;
        }
        let mut index = None;
        recording.update(|timeline, _| index = timeline.begin_op());
        index.map(|index| Self { recording, index })
    }

    pub(crate) fn recording(&self) -> Arc<Recording> {
        Arc::clone(&self.recording)
    }

    pub(crate) fn record(&self, event: TraceEvent) {
        self.recording
            .update(|timeline, now| timeline.on_event(now, self.index, event));
    }
}

impl Drop for TracedOp {
    fn drop(&mut self) {
        self.record(TraceEvent::Ended);
    }
}
