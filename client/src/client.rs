//! The client, with one method for each basic key operation.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use parking_lot::Mutex;

use crate::call::{Idempotency, Operation, Retry};
use crate::combine::Combiner;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::nodes::{Nodes, host_and_port};
use crate::options::{ClientConfig, Query, ReadOptions, Routing, WriteOptions};
use crate::problem::Problem;
use crate::ring::{RingReport, RingView, Routes};
use crate::text::push_encoded;
use crate::transport::{Call, Response, Transport};

/// The causal context of what was read or written.
const CONTEXT: HeaderName = HeaderName::from_static("x-torc-context");
/// The value's expiry, in milliseconds since 1970.
const EXPIRES: HeaderName = HeaderName::from_static("x-torc-expires");
/// `true` if a newer version was already stored.
const SUPERSEDED: HeaderName = HeaderName::from_static("x-torc-superseded");
/// The minimum interval between two fetches of the ring, also after errors.
const RING_FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A client of one cluster. Cheap to clone; clones share connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// Only in a [`Client::sticky`] client: the node that responded last.
    last_node: Option<Arc<Mutex<Option<Responder>>>>,
    /// Only inside a [`crate::Conditional`].
    pub(crate) value_condition: Option<Box<crate::ValueCondition>>,
    /// Query parameters that it adds to every request for keys.
    parameters: Option<Arc<Query>>,
    combines_reads: bool,
    /// Only in a [`Client::traced`] client.
    pub(crate) on_trace: Option<crate::trace::TraceHandler>,
}

#[derive(Clone)]
struct Responder {
    node: String,
    region: Option<String>,
}

struct Inner {
    config: ClientConfig,
    nodes: Nodes,
    transport: Transport,
    routes: Mutex<RoutesState>,
    combiner: Combiner,
}

#[derive(Default)]
struct RoutesState {
    routes: Option<Arc<Routes>>,
    /// The region whose replicas `routes` lists.
    region: Option<String>,
    /// The start of the last fetch.
    fetched: Option<Instant>,
    is_fetching: bool,
    /// Whether a failure suggested that the ring has changed.
    may_be_stale: bool,
}

/// The metadata of a value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Its version, as an entity tag with its quotes.
    pub etag: Option<String>,
    /// The content type with which it was stored.
    pub content_type: Option<String>,
    /// The time of its last write as an HTTP date, accurate to the second.
    pub last_modified: Option<String>,
    /// Length of the value in bytes.
    pub length: Option<u64>,
    /// When it expires, in milliseconds since 1970; `None` if it never does.
    pub expires_ms: Option<u64>,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bytes.
    pub bytes: Bytes,
    /// Its metadata.
    pub meta: Meta,
}

/// The state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Read<T = Value> {
    /// The value; `None` if the key is absent, deleted or expired.
    pub value: Option<T>,
    /// The causal context, for [`WriteOptions::context`]. A deleted key has one too.
    pub context: Option<String>,
}

/// An acknowledged write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// The key's current version.
    pub etag: Option<String>,
    /// The causal context, for [`WriteOptions::context`] of a later write.
    pub context: Option<String>,
    /// Whether a newer version was already stored, so that reads do not return this write.
    pub superseded: bool,
}

/// The result of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// The key has changed; this is its new state.
    Changed(Read),
    /// The key did not change before the timeout.
    Unchanged,
}

impl Client {
    /// Creates a client of the configured nodes. It does not connect yet.
    ///
    /// # Errors
    /// When no node is given, or an address is invalid.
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
                combiner: Combiner::default(),
            }),
            last_node: None,
            value_condition: None,
            parameters: None,
            combines_reads: true,
            on_trace: None,
        })
    }

    /// Returns a client that shares this one's connections, and keeps using the node that responded last. Use it for a
    /// series of watches or writes, each of which a hung node would otherwise delay.
    #[must_use]
    pub fn sticky(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            last_node: Some(Arc::default()),
            value_condition: None,
            parameters: self.parameters.clone(),
            on_trace: self.on_trace.clone(),
            combines_reads: false,
        }
    }

    /// Returns a client that shares this one's connections, and sends each [`Client::get`] as a request of its own.
    #[must_use]
    pub fn with_single_reads(&self) -> Self {
        Self {
            combines_reads: false,
            ..self.clone()
        }
    }

    /// Calls `handler` with the nodes' warnings, such as that a scan lacks the writes of a region that is cut off. It gets
    /// each text at most once a minute. All clones of this client share one handler. The default logs them with `tracing`.
    pub fn on_warning(&self, handler: impl Fn(&str) + Send + Sync + 'static) {
        self.transport().warnings.lock().handler = Some(Arc::new(handler));
    }

    /// Returns a client that adds a query parameter to every request for keys.
    pub(crate) fn with_parameter(&self, name: &'static str, value: &str) -> Self {
        let mut parameters = self.parameters.as_deref().cloned().unwrap_or_default();
        parameters.set(name, value);
        Self {
            parameters: Some(Arc::new(parameters)),
            combines_reads: false,
            ..self.clone()
        }
    }

    /// Returns the client's settings.
    pub fn config(&self) -> &ClientConfig {
        &self.inner.config
    }

    pub(crate) fn nodes(&self) -> &Nodes {
        &self.inner.nodes
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    pub(crate) fn combiner(&self) -> &Combiner {
        &self.inner.combiner
    }

    /// Reads a key. Concurrent reads of a bucket share requests, unless the client is one
    /// [with single reads](Self::with_single_reads).
    ///
    /// # Errors
    /// When no node responds, or the request is refused.
    pub async fn get(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Read, Error> {
        let (_running, is_concurrent) = self.combiner().begin();
        let mut waited = Duration::ZERO;
        if is_concurrent && self.combines_reads {
            let began = Instant::now();
            if let Some(read) = self.get_combined(bucket, key, options).await {
                return Ok(read);
            }
            waited = began.elapsed();
        }
        let mut operation = self.read_operation(Method::GET, bucket, key, options);
        // With a short deadline, the grace period of a combined request would leave no time for another node.
        operation.deadline -= waited.min(operation.deadline / 2);
        let response = self.run(&operation, Some((bucket, key))).await?;
        read(response)
    }

    /// Reads a key's metadata, without its value.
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
        let response = self.run(&operation, Some((bucket, key))).await?;
        let context = response.header(CONTEXT.as_str());
        // The response to HEAD has no body that could distinguish a missing key from a missing bucket.
        let value = (response.status != StatusCode::NOT_FOUND).then(|| meta(&response));
        Ok(Read { value, context })
    }

    /// Waits until a key's ETag changes. `known` is the last known ETag and the maximum time to wait.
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
        let response = self.run(&operation, Some((bucket, key))).await?;
        if response.status == StatusCode::NOT_MODIFIED {
            return Ok(Watched::Unchanged);
        }
        read(response).map(Watched::Changed)
    }

    /// Stores a value.
    ///
    /// # Errors
    /// When the write is not acknowledged. [`Error::outcome`] tells whether it may still have been stored.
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

    /// Deletes a key. Succeeds even if the key is absent.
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

    /// Returns the ring as one of the nodes sees it.
    ///
    /// # Errors
    /// When no node responds.
    pub async fn ring(&self) -> Result<RingView, Error> {
        let operation = self.operation(Call::get("/ring".to_owned()), Retry::Always);
        let response = require_found(self.run(&operation, None).await?)?;
        response.json("the ring")
    }

    /// Asks all configured nodes whether they are ready, and tries the others last for the next 16 s. Call it before
    /// requests that are not hedged, such as listings, so that they do not wait for a hung node.
    pub async fn avoid_unready_nodes(&self) {
        crate::probe::avoid_unready(&self.inner.nodes, &self.inner.transport).await;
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
        let response = require_found(self.run(&operation, Some((bucket, key))).await?)?;
        Ok(Written {
            etag: response.header(ETAG.as_str()),
            context: response.header(CONTEXT.as_str()),
            superseded: response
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
        let mut operation = self.operation(call, Retry::IfNotWritten);
        if self.inner.config.retry_unknown {
            operation.retry = Retry::EvenIfUnknown;
        }
        operation.query = options.query();
        operation.on_trace.clone_from(&self.on_trace);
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
        let mut operation = self.operation(call, Retry::Always);
        operation.query = options.query();
        operation.on_trace.clone_from(&self.on_trace);
        operation.deadline = options.deadline.unwrap_or(self.inner.config.deadline);
        operation
    }

    pub(crate) fn operation(&self, call: Call, retry: Retry) -> Operation {
        let hedge_after = self.inner.config.hedge_after;
        Operation {
            parameters: self
                .parameters
                .clone()
                .filter(|_| call.target.starts_with("/kv/")),
            call,
            query: Query::default(),
            deadline: self.inner.config.deadline,
            long_poll: Duration::ZERO,
            retry,
            hedge_after: hedge_after.filter(|_| retry == Retry::Always),
            attempts_max: self.inner.config.attempts_max.max(1),
            takes_siblings: false,
            idempotency: Idempotency::None,
            on_trace: None,
        }
    }

    pub(crate) async fn run(
        &self,
        operation: &Operation,
        routing_key: Option<(&str, &[u8])>,
    ) -> Result<Response, Error> {
        // A node refuses a write of the empty key, but responds to a read with the bucket's listing.
        if operation.retry == Retry::Always && routing_key.is_some_and(|(_, key)| key.is_empty()) {
            return Err(Error::empty_key());
        }
        let routes = routing_key.and_then(|_| self.routes());
        let last_node = self.last_node.as_ref().and_then(|it| it.lock().clone());
        let mut owners = match (&routes, routing_key) {
            (Some(routes), Some((bucket, key))) => routes.owners(bucket, key),
            _ => Vec::new(),
        };
        if let Some(Responder { node, .. }) = &last_node {
            owners.retain(|owner| owner != node);
            owners.insert(0, node);
        }
        let candidates = self.inner.nodes.candidates(owners, operation.attempts_max);
        let result = operation.run(&self.inner.transport, &candidates).await;
        if result.as_ref().is_err_and(Error::is_clusters_fault) {
            self.inner.routes.lock().may_be_stale = true;
        }
        if let (Some(last_node), Ok(response)) = (&self.last_node, &result) {
            *last_node.lock() = Some(Responder {
                node: response.node.clone(),
                region: response.header("x-torc-region"),
            });
        }
        result
    }

    /// Returns the region of the node that last responded to this [sticky](Self::sticky) client.
    pub(crate) fn last_region(&self) -> Option<String> {
        self.last_node.as_ref()?.lock().as_ref()?.region.clone()
    }

    /// Returns the cached routes, and starts a background refresh if one is due.
    pub(crate) fn routes(&self) -> Option<Arc<Routes>> {
        if self.inner.config.routing != Routing::Ring {
            return None;
        }
        let mut state = self.inner.routes.lock();
        let age = state.fetched.map(|at| at.elapsed());
        let due = match age {
            None => true,
            Some(age) if state.may_be_stale || state.routes.is_none() => {
                age >= RING_FETCH_INTERVAL_MIN
            }
            Some(age) => age >= self.inner.config.ring_refresh,
        };
        if due && !state.is_fetching {
            state.is_fetching = true;
            state.fetched = Some(Instant::now());
            state.may_be_stale = false;
            let client = Self {
                last_node: None,
                ..self.clone()
            };
            tokio::spawn(async move { client.refresh_routes().await });
        }
        state.routes.clone()
    }

    /// Fetches the ring, within the operation's deadline. After an error the current routes stay in place, and the
    /// first request after [`RING_FETCH_INTERVAL_MIN`] tries again.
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
        let operation = self.operation(Call::get("/ring".to_owned()), Retry::Always);
        let fetched = self.run(&operation, None).await.and_then(|response| {
            Ok((
                response.json::<RingReport>("the ring")?,
                response.json::<Layouts>("the ring")?,
            ))
        });
        let mut state = self.inner.routes.lock();
        state.is_fetching = false;
        let Ok((RingReport { ring, regions }, layouts)) = fetched else {
            state.may_be_stale = true;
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
        // Ignore an older ring from a node that lags behind.
        let current_version = state
            .routes
            .as_ref()
            .map_or(0, |routes| routes.config().version.0);
        if (view.config_version > current_version || state.region.as_deref() != name)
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

/// Returns the path for the parameter `escaped`, if Nginx may refuse the key's usual path.
pub(crate) fn escaped_target(bucket: &str, key: &[u8]) -> Option<String> {
    let is_refused = key.contains(&0) || key.split(|&byte| byte == b'/').any(|it| it == b"..");
    is_refused.then(|| {
        let mut encoded = String::new();
        push_encoded(&mut encoded, key);
        key_target(bucket, encoded.replace('.', "%2E").as_bytes())
    })
}

fn key_target(bucket: &str, key: &[u8]) -> String {
    let mut target = String::with_capacity(16 + bucket.len() + key.len());
    target.push_str("/kv/");
    push_encoded(&mut target, bucket.as_bytes());
    target.push('/');
    push_encoded(&mut target, key);
    target
}

pub(crate) fn header_value(text: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_str(text).map_err(|error| Error::BadRequest(error.into()))
}

/// Turns a 404 response into a refusal. Use it where a 404 cannot mean an absent key.
pub(crate) fn require_found(response: Response) -> Result<Response, Error> {
    if response.status != StatusCode::NOT_FOUND {
        return Ok(response);
    }
    let problem = Problem::read(response.status, None, &response.body);
    Err(Error::Refused {
        node: response.node,
        problem: Box::new(problem),
    })
}

pub(crate) fn read(response: Response) -> Result<Read, Error> {
    let context = response.header(CONTEXT.as_str());
    let response = match require_found(response) {
        Err(Error::Refused { problem, .. }) if problem.kind.ends_with("no-such-key") => {
            return Ok(Read {
                value: None,
                context,
            });
        }
        other => other?,
    };
    let meta = meta(&response);
    Ok(Read {
        value: Some(Value {
            bytes: response.body,
            meta,
        }),
        context,
    })
}

fn meta(response: &Response) -> Meta {
    let number = |name: &HeaderName| response.header(name.as_str())?.parse().ok();
    Meta {
        etag: response.header(ETAG.as_str()),
        content_type: response.header(CONTENT_TYPE.as_str()),
        last_modified: response.header(LAST_MODIFIED.as_str()),
        length: number(&CONTENT_LENGTH),
        expires_ms: number(&EXPIRES),
    }
}
