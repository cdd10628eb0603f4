//! The client: one method for each thing that a node does with keys.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use parking_lot::Mutex;

use crate::call::{Operation, Repeat};
use crate::credentials::Credentials;
use crate::error::Error;
use crate::nodes::{Nodes, host_and_port};
use crate::options::{ClientConfig, Query, ReadOptions, Routing, WriteOptions};
use crate::problem::Problem;
use crate::ring::{RingReport, RingView, Routes};
use crate::text::encode;
use crate::transport::{Answer, Call, Transport};

/// The causal context of what was read or written.
const CONTEXT: HeaderName = HeaderName::from_static("x-torc-context");
/// When the value's time is over, in milliseconds since 1970.
const EXPIRES: HeaderName = HeaderName::from_static("x-torc-expires");
/// `true` when a newer version was there already.
const SUPERSEDED: HeaderName = HeaderName::from_static("x-torc-superseded");
/// Least time between two fetches of the ring, also after errors.
const RING_PAUSE: Duration = Duration::from_secs(1);

/// A client of one cluster. Cheap to clone; clones share connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// Only in a [`Client::sticky`] client: the node that answered last.
    last_node: Option<Arc<Mutex<Option<String>>>>,
}

struct Inner {
    config: ClientConfig,
    nodes: Nodes,
    transport: Transport,
    routes: Mutex<RoutesState>,
}

#[derive(Default)]
struct RoutesState {
    routes: Option<Arc<Routes>>,
    /// The region whose replicas `routes` lists.
    region: Option<String>,
    /// When the last fetch was begun.
    fetched: Option<Instant>,
    is_fetching: bool,
    /// An answer suggested that the ring has changed.
    is_doubtful: bool,
}

/// What goes with a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Its version, as an entity tag with its quotes.
    pub etag: Option<String>,
    /// What was sent with it when it was put.
    pub content_type: Option<String>,
    /// As HTTP writes dates, to the second.
    pub last_modified: Option<String>,
    /// Length of the value in bytes.
    pub length: Option<u64>,
    /// When it expires, in milliseconds since 1970; `None` for a value that stays.
    pub expires_ms: Option<u64>,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bytes.
    pub bytes: Bytes,
    /// What goes with it.
    pub meta: Meta,
}

/// The state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Read<T = Value> {
    /// The value; `None` when there is none (any more).
    pub value: Option<T>,
    /// For [`WriteOptions::context`]; also there when the key was deleted.
    pub context: Option<String>,
}

/// An acknowledged write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Version of the key now.
    pub etag: Option<String>,
    /// For [`WriteOptions::context`] of a later write.
    pub context: Option<String>,
    /// A newer version was there already: this write is not what a reader sees.
    pub superseded: bool,
}

/// What a watch saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// Another state than the one known.
    Changed(Read),
    /// None until the time was over.
    Unchanged,
}

impl Client {
    /// A client of these nodes. Connects to none of them yet.
    ///
    /// # Errors
    /// When no node is given, or an address is none.
    pub fn new(config: ClientConfig) -> Result<Self, Error> {
        Self::with_credentials(config, Credentials::default())
    }

    /// Creates a client that uses a token, TLS or both.
    ///
    /// # Errors
    /// Like [`Self::new`].
    pub fn with_credentials(config: ClientConfig, credentials: Credentials) -> Result<Self, Error> {
        let addresses: Vec<String> = config.nodes.iter().map(|a| host_and_port(a)).collect();
        let nodes = Nodes::new(&addresses, config.routing != Routing::InOrder)?;
        let transport = Transport::new(&config, credentials.for_addresses(&config.nodes));
        Ok(Self {
            inner: Arc::new(Inner {
                config,
                nodes,
                transport,
                routes: Mutex::default(),
            }),
            last_node: None,
        })
    }

    /// Returns a client that shares this one's connections, and stays with the node that last answered it.
    /// Use it for a series of watches or writes, each of which a hung node would otherwise delay.
    #[must_use]
    pub fn sticky(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            last_node: Some(Arc::default()),
        }
    }

    /// The settings that this client was made with.
    pub fn config(&self) -> &ClientConfig {
        &self.inner.config
    }

    /// Reads a key.
    ///
    /// # Errors
    /// When no node could be asked, or the one asked refused.
    pub async fn get(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Read, Error> {
        let operation = self.read_operation(Method::GET, bucket, key, options);
        let answer = self.run(&operation, Some((bucket, key))).await?;
        read(answer)
    }

    /// Reads what goes with a key's value, without the value.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn head(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Read<Meta>, Error> {
        let operation = self.read_operation(Method::HEAD, bucket, key, options);
        let answer = self.run(&operation, Some((bucket, key))).await?;
        let context = answer.header(CONTEXT.as_str());
        // The answer to HEAD has no body that could tell a missing key from a missing bucket.
        let value = (answer.status != StatusCode::NOT_FOUND).then(|| meta(&answer));
        Ok(Read { value, context })
    }

    /// Waits until the state of a key is another one than `etag`, but not longer than `wait`.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn watch(
        &self,
        bucket: &str,
        key: &[u8],
        known: (&str, Duration),
        options: &ReadOptions,
    ) -> Result<Watched, Error> {
        let (etag, wait) = known;
        let mut operation = self.read_operation(Method::GET, bucket, key, options);
        operation.wait_for_change(etag, wait)?;
        let answer = self.run(&operation, Some((bucket, key))).await?;
        if answer.status == StatusCode::NOT_MODIFIED {
            return Ok(Watched::Unchanged);
        }
        read(answer).map(Watched::Changed)
    }

    /// Stores a value.
    ///
    /// # Errors
    /// [`Error::outcome`] says whether it may have been stored all the same.
    pub async fn put(
        &self,
        bucket: &str,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        self.write(Method::PUT, bucket, key, value.into(), options)
            .await
    }

    /// Deletes a key, whether or not it is there.
    ///
    /// # Errors
    /// Like [`Client::put`].
    pub async fn delete(
        &self,
        bucket: &str,
        key: &[u8],
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        self.write(Method::DELETE, bucket, key, Bytes::new(), options)
            .await
    }

    /// The ring, as one of the nodes shows it.
    ///
    /// # Errors
    /// When no node could be asked.
    pub async fn ring(&self) -> Result<RingView, Error> {
        let operation = self.operation(Call::get("/ring".to_owned()), Repeat::Freely);
        let answer = found(self.run(&operation, None).await?)?;
        answer.json("the ring")
    }

    async fn write(
        &self,
        method: Method,
        bucket: &str,
        key: &[u8],
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let operation = self.write_operation(method, bucket, key, body, options)?;
        let answer = found(self.run(&operation, Some((bucket, key))).await?)?;
        Ok(Written {
            etag: answer.header(ETAG.as_str()),
            context: answer.header(CONTEXT.as_str()),
            superseded: answer
                .headers
                .get(SUPERSEDED)
                .is_some_and(|value| value == "true"),
        })
    }

    pub(crate) fn write_operation(
        &self,
        method: Method,
        bucket: &str,
        key: &[u8],
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Operation, Error> {
        let mut headers = HeaderMap::new();
        if let Some(content_type) = options
            .content_type
            .as_deref()
            .filter(|_| method == Method::PUT)
        {
            headers.insert(CONTENT_TYPE, header_value(content_type)?);
        }
        if let Some(context) = &options.context {
            headers.insert(CONTEXT, header_value(context)?);
        }
        let call = Call {
            method,
            target: key_target(bucket, key),
            headers,
            body,
        };
        let mut operation = self.operation(call, Repeat::IfNotWritten);
        if self.inner.config.retry_unknown {
            operation.repeat = Repeat::EvenIfUnknown;
        }
        operation.query = options.query();
        operation.deadline = options.deadline.unwrap_or(self.inner.config.deadline);
        Ok(operation)
    }

    pub(crate) fn read_operation(
        &self,
        method: Method,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Operation {
        let call = Call {
            method,
            ..Call::get(key_target(bucket, key))
        };
        let mut operation = self.operation(call, Repeat::Freely);
        operation.query = options.query();
        operation.deadline = options.deadline.unwrap_or(self.inner.config.deadline);
        operation
    }

    pub(crate) fn operation(&self, call: Call, repeat: Repeat) -> Operation {
        let hedge_after = self.inner.config.hedge_after;
        Operation {
            call,
            query: Query::default(),
            deadline: self.inner.config.deadline,
            patience: Duration::ZERO,
            repeat,
            hedge_after: hedge_after.filter(|_| repeat == Repeat::Freely),
            attempts_max: self.inner.config.attempts_max.max(1),
            takes_siblings: false,
        }
    }

    pub(crate) async fn run(
        &self,
        operation: &Operation,
        place: Option<(&str, &[u8])>,
    ) -> Result<Answer, Error> {
        // A node refuses a write of the empty key, but responds to a read with the bucket's listing.
        if operation.repeat == Repeat::Freely && place.is_some_and(|(_, key)| key.is_empty()) {
            return Err(Error::empty_key());
        }
        let routes = place.and_then(|_| self.routes());
        let last_node = self.last_node.as_ref().and_then(|it| it.lock().clone());
        let mut owners = match (&routes, place) {
            (Some(routes), Some((bucket, key))) => routes.owners(bucket, key),
            _ => Vec::new(),
        };
        if let Some(node) = &last_node {
            owners.retain(|owner| owner != node);
            owners.insert(0, node);
        }
        let candidates = self.inner.nodes.candidates(owners, operation.attempts_max);
        let result = operation.run(&self.inner.transport, &candidates).await;
        if result.as_ref().is_err_and(Error::is_clusters_fault) {
            self.inner.routes.lock().is_doubtful = true;
        }
        if let (Some(last_node), Ok(answer)) = (&self.last_node, &result) {
            *last_node.lock() = Some(answer.node.clone());
        }
        result
    }

    /// The tables as they were fetched last; a new fetch is begun in the background when it is time.
    fn routes(&self) -> Option<Arc<Routes>> {
        if self.inner.config.routing != Routing::Ring {
            return None;
        }
        let mut state = self.inner.routes.lock();
        let age = state.fetched.map(|at| at.elapsed());
        let due = match age {
            None => true,
            Some(age) if state.is_doubtful || state.routes.is_none() => age >= RING_PAUSE,
            Some(age) => age >= self.inner.config.ring_refresh,
        };
        if due && !state.is_fetching {
            state.is_fetching = true;
            state.fetched = Some(Instant::now());
            state.is_doubtful = false;
            let client = Self {
                last_node: None,
                ..self.clone()
            };
            tokio::spawn(async move { client.refresh_routes().await });
        }
        state.routes.clone()
    }

    /// Bounded by the operation's deadline; errors leave the present tables in place, and the next request
    /// after a pause tries again.
    async fn refresh_routes(&self) {
        #[derive(serde::Deserialize)]
        struct Layouts {
            buckets: Vec<Layout>,
        }
        #[derive(serde::Deserialize)]
        struct Layout {
            id: u32,
            #[serde(default)]
            colocate: u8,
        }
        let operation = self.operation(Call::get("/ring".to_owned()), Repeat::Freely);
        let fetched = self.run(&operation, None).await.and_then(|answer| {
            Ok((
                answer.json::<RingReport>("the ring")?,
                answer.json::<Layouts>("the ring")?,
            ))
        });
        let mut state = self.inner.routes.lock();
        state.is_fetching = false;
        let Ok((RingReport { ring, regions }, layouts)) = fetched else {
            state.is_doubtful = true;
            return;
        };
        for member in &ring.members {
            if let Some(region) = regions.of_member(&member.id) {
                self.inner.nodes.set_region(&member.http, region);
            }
        }
        let name = self.inner.nodes.region().or(regions.region.as_deref());
        let region = regions
            .regions
            .iter()
            .find(|it| Some(it.name.as_str()) == name);
        let view = match region {
            Some(region) => ring.within(region),
            None => ring,
        };
        // A node that lags behind does not take the client back.
        let present = state
            .routes
            .as_ref()
            .map_or(0, |routes| routes.config().version.0);
        if (view.config_version > present || state.region.as_deref() != name)
            && let Ok(routes) = Routes::compute(&view)
        {
            let layouts = layouts.buckets.iter().map(|it| (it.id, it.colocate));
            state.routes = Some(Arc::new(routes.colocated(layouts)));
            state.region = name.map(str::to_owned);
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("config", &self.inner.config)
            .finish_non_exhaustive()
    }
}

fn key_target(bucket: &str, key: &[u8]) -> String {
    format!("/kv/{}/{}", encode(bucket.as_bytes()), encode(key))
}

pub(crate) fn header_value(text: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_str(text).map_err(|error| Error::BadRequest(error.into()))
}

/// A 404 that speaks of something else than a key is a refusal.
pub(crate) fn found(answer: Answer) -> Result<Answer, Error> {
    if answer.status != StatusCode::NOT_FOUND {
        return Ok(answer);
    }
    let problem = Problem::read(answer.status, None, &answer.body);
    Err(Error::Refused {
        node: answer.node,
        problem: Box::new(problem),
    })
}

pub(crate) fn read(answer: Answer) -> Result<Read, Error> {
    let context = answer.header(CONTEXT.as_str());
    let answer = match found(answer) {
        Err(Error::Refused { problem, .. }) if problem.kind.ends_with("no-such-key") => {
            return Ok(Read {
                value: None,
                context,
            });
        }
        other => other?,
    };
    let meta = meta(&answer);
    Ok(Read {
        value: Some(Value {
            bytes: answer.body,
            meta,
        }),
        context,
    })
}

fn meta(answer: &Answer) -> Meta {
    let number = |name: &HeaderName| answer.header(name.as_str())?.parse().ok();
    Meta {
        etag: answer.header(ETAG.as_str()),
        content_type: answer.header(CONTENT_TYPE.as_str()),
        last_modified: answer.header(LAST_MODIFIED.as_str()),
        length: number(&CONTENT_LENGTH),
        expires_ms: number(&EXPIRES),
    }
}
