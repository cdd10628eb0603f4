//! Runs an `async fn` without a runtime or a clock. Every operation of several steps is written this way.
//!
//! The shard resumes a procedure once for each event, and the procedure runs until it waits for the next. Meanwhile it
//! has the shard's [`OpCx`] and a state that it shares with its driver. A future cannot borrow these anew in each poll,
//! so they move into a frame that both sides know, and back afterwards.
//!
//! Invariant: a procedure waits only in [`Handle::next`], so it sees every event, in order.

use std::fmt::{self, Debug};
use std::future::poll_fn;
use std::mem::swap;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use crate::mutant::Mutant;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::latency::Latencies;
use crate::shard::effects::Effects;
use crate::shard::topology::Topology;
use crate::types::time::{Mono, Now};

/// What one kind of procedure shares with its driver.
pub(crate) trait State: Debug {
    type Event;
    type Output;
}

/// A suspended procedure. It dereferences to its state, and dropping it cancels it.
pub(crate) struct Procedure<S: State> {
    state: Option<Box<S>>,
    handle: Handle<S>,
    future: Pin<Box<dyn Future<Output = S::Output> + Send + Sync>>,
}

/// A running procedure's access to its shard. The mutex is never contended: it only lets a shard move between threads.
pub(crate) struct Handle<S: State>(Arc<Mutex<Frame<S>>>);

struct Frame<S: State> {
    /// Set while the procedure runs.
    lent: Option<(Now, Arc<Topology>, Box<S>)>,
    /// The shard's own while the procedure runs, and otherwise empty.
    fx: Effects,
    latency: Latencies,
    event: Option<S::Event>,
}

impl<S: State> Procedure<S> {
    /// Runs nothing until the first [`Self::resume`], which has no event.
    #[allow(
        clippy::unnecessary_box_returns,
        reason = "every operation is stored in a box"
    )]
    pub(crate) fn new<F>(cx: &OpCx<'_>, state: S, body: impl FnOnce(Handle<S>) -> F) -> Box<Self>
    where
        F: Future<Output = S::Output> + Send + Sync + 'static,
    {
        let frame = Arc::new(Mutex::new(Frame {
            lent: None,
            fx: Effects::new(&cx.topo.settings),
            latency: Latencies::default(),
            event: None,
        }));
        Box::new(Self {
            state: Some(Box::new(state)),
            future: Box::pin(body(Handle(Arc::clone(&frame)))),
            handle: Handle(frame),
        })
    }

    /// Runs the procedure until it waits again. Once it has returned its output, it must not be resumed.
    pub(super) fn resume(&mut self, cx: &mut OpCx<'_>, event: Option<S::Event>) -> Poll<S::Output> {
        let mut frame = self.handle.frame();
        frame.lent = self
            .state
            .take()
            .map(|it| (cx.now, Arc::clone(cx.topo), it));
        frame.event = event;
        frame.exchange(cx);
        drop(frame);

        let polled = self
            .future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));

        let mut frame = self.handle.frame();
        assert!(frame.event.is_none(), "a procedure takes every event");
        frame.exchange(cx);
        self.state = frame.lent.take().map(|(.., state)| state);
        polled
    }
}

impl<S: State> Frame<S> {
    fn exchange(&mut self, cx: &mut OpCx<'_>) {
        swap(&mut self.fx, cx.fx);
        swap(&mut self.latency, cx.latency);
    }
}

impl<S: State> Handle<S> {
    fn frame(&self) -> MutexGuard<'_, Frame<S>> {
        self.0
            .try_lock()
            .expect("a handle is not used inside `with`")
    }

    /// Calls `function` with the shard and the procedure's state. The function must not use this handle.
    pub(crate) fn with<T>(&self, function: impl FnOnce(&mut OpCx<'_>, &mut S) -> T) -> T {
        let Frame {
            lent, fx, latency, ..
        } = &mut *self.frame();
        let (now, topo, state) = lent.as_mut().expect("the procedure is running");
        let now = *now;
        function(
            &mut OpCx {
                now,
                fx,
                topo,
                latency,
            },
            state,
        )
    }

    /// Waits for the next event.
    pub(super) async fn next(&self) -> S::Event {
        poll_fn(|_| self.frame().event.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    pub(crate) fn now(&self) -> Mono {
        self.with(|cx, _| cx.now.mono)
    }

    pub(crate) fn has(&self, mutant: Mutant) -> bool {
        cfg!(feature = "mutants") && self.with(|cx, _| cx.topo.has(mutant))
    }
}

impl<S: State> Deref for Procedure<S> {
    type Target = S;

    fn deref(&self) -> &S {
        self.state.as_ref().expect("the procedure is suspended")
    }
}

impl<S: State> DerefMut for Procedure<S> {
    fn deref_mut(&mut self) -> &mut S {
        self.state.as_mut().expect("the procedure is suspended")
    }
}

impl<S: State> Debug for Procedure<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}
