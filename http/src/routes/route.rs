//! Route declarations and path matching.
//!
//! Paths are matched raw, because keys are bytes. A parameter at the end of a template takes the rest of the path.

use std::cmp::Reverse;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{Method, Response};
use hyper::body::Incoming;
use serde_json::{Value, json};
use torc_shell::metrics::{Metrics, RouteCounts};
use utoipa::openapi::OpenApi;

use crate::context::{Call, Side};
use crate::extract::query;
use crate::render::body::Body;
use crate::render::response::Reply;

/// The listeners that serve a route.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Listener {
    Data,
    Admin,
    Both,
}

/// The permission required to use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    Public,
    AnyToken,
    /// Metrics and read-only cluster status.
    Monitor,
    Administer,
    Read(Subject),
    Write(Subject),
}

/// Where a request names the keys that it touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// `{bucket}` and `{key}` in the path.
    Key,
    /// `{bucket}` in the path and `prefix` in the query.
    Prefix,
    /// Somewhere that only the handler knows, so it checks each key.
    Handler,
}

type HandlerFn = for<'a> fn(&'a Call<'a>, Incoming) -> BoxFuture<'a, Reply>;

/// One method of one path.
#[derive(Debug)]
pub(crate) struct Route {
    listener: Listener,
    pub(crate) method: Method,
    pub(crate) template: String,
    pub(crate) permission: Permission,
    pub(crate) handler: HandlerFn,
    /// Its OpenAPI operation.
    pub(crate) operation: Value,
    /// The schemas that the operation refers to, by name.
    pub(crate) schemas: Value,
}

impl Route {
    /// Creates a route from a document that describes its handler alone.
    pub(crate) fn new(
        listener: Listener,
        permission: Permission,
        document: &OpenApi,
        handler: HandlerFn,
    ) -> Self {
        fn only(object: &Value) -> (&String, &Value) {
            let entry = object.as_object().and_then(|map| map.iter().next());
            entry.expect("a handler has a path and a method")
        }
        let document = json!(document);
        let (template, item) = only(&document["paths"]);
        let (method, operation) = only(item);
        Self {
            listener,
            method: method.to_uppercase().parse().expect("an HTTP method"),
            template: template.clone(),
            permission,
            handler,
            operation: operation.clone(),
            schemas: document["components"]["schemas"].clone(),
        }
    }

    pub(crate) fn is_on(&self, side: Side) -> bool {
        matches!(
            (self.listener, side),
            (Listener::Both, _) | (Listener::Data, Side::Data) | (Listener::Admin, Side::Admin)
        )
    }

    pub(crate) fn touches_keys(&self) -> bool {
        matches!(self.permission, Permission::Read(_) | Permission::Write(_))
    }

    /// Whether its errors have the shape of the legacy API.
    pub(crate) fn is_legacy(&self) -> bool {
        self.operation["tags"][0] == "compatible"
    }
}

/// Lets a handler that cannot fail return a plain response.
pub(crate) trait IntoReply {
    fn into_reply(self) -> Reply;
}

impl IntoReply for Reply {
    fn into_reply(self) -> Reply {
        self
    }
}

impl IntoReply for Response<Body> {
    fn into_reply(self) -> Reply {
        Ok(self)
    }
}

/// Builds routes from lines of `listener, permission => module::handler(call, body).await;`. The arguments and
/// `.await` are optional. A body that the handler does not take is dropped before it runs.
macro_rules! routes {
    ($($listener:expr, $permission:expr =>
        $module:ident::$handler:ident($($call:ident $(, $body:ident)?)?) $(.$await:tt)?;)*) => {
        vec![$({
            #[derive(utoipa::OpenApi)]
            #[openapi(paths($module::$handler))]
            struct Document;
            let document = <Document as utoipa::OpenApi>::openapi();
            Route::new($listener, $permission, &document, |_call, _body| {
                $(let $call = _call; $(let $body = _body;)?)?
                Box::pin(async move {
                    IntoReply::into_reply($module::$handler($($call $(, $body)?)?)$(.$await)?)
                })
            })
        }),*]
    };
}
pub(super) use routes;

/// The routes of one path template on one listener.
#[derive(Debug)]
pub(crate) struct Resource {
    /// The text before, between and after the parameters.
    literals: Vec<&'static str>,
    pub(crate) routes: Vec<&'static Route>,
    pub(crate) counts: Arc<RouteCounts>,
}

impl Resource {
    fn is_open_ended(&self) -> bool {
        self.literals.last() == Some(&"")
    }

    fn matches(&self, path: &str) -> bool {
        let rest = path.strip_prefix(self.literals[0]).and_then(|rest| {
            self.literals[1..].iter().try_fold(rest, |rest, literal| {
                if literal.is_empty() {
                    return Some("");
                }
                rest[rest.find('/')?..].strip_prefix(literal)
            })
        });
        rest == Some("")
    }

    pub(crate) fn route(&self, method: &Method) -> Option<&'static Route> {
        let serves = |route: &&Route| {
            route.method == method || (method == Method::HEAD && route.method == Method::GET)
        };
        self.routes.iter().copied().find(serves)
    }

    /// Returns the value of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        // A key takes `POST` only with `?incr` or `?expire`, which makes another URI.
        let is_update = |route: &Route| {
            route.method == Method::POST && route.permission == Permission::Write(Subject::Key)
        };
        let names = self
            .routes
            .iter()
            .filter(|route| !is_update(route))
            .map(|route| match route.method.as_str() {
                "GET" => "GET, HEAD",
                other => other,
            });
        names.collect::<Vec<_>>().join(", ")
    }
}

/// The resources of each listener, most specific first.
#[derive(Debug)]
pub(crate) struct RouteTable {
    resources: [Vec<Resource>; 2],
    /// Counts requests that match nothing.
    pub(crate) unmatched: Arc<RouteCounts>,
}

impl RouteTable {
    pub(crate) fn new(routes: &'static [Route], metrics: &Metrics) -> Self {
        let resources = [Side::Data, Side::Admin].map(|side| {
            let mut resources: Vec<Resource> = Vec::new();
            for route in routes.iter().filter(|route| route.is_on(side)) {
                let literals: Vec<_> = route.template.split(['{', '}']).step_by(2).collect();
                match resources.iter_mut().find(|r| r.literals == literals) {
                    Some(resource) => resource.routes.push(route),
                    None => resources.push(Resource {
                        literals,
                        routes: vec![route],
                        counts: metrics.route(&route.template),
                    }),
                }
            }
            resources.sort_by_key(|resource| {
                let depth = resource.routes[0].template.matches('/').count();
                (Reverse(depth), resource.is_open_ended())
            });
            resources
        });
        Self {
            resources,
            unmatched: metrics.route("none"),
        }
    }

    /// Finds the resource of a path. A fixed name such as `_batch` is an ordinary key for the methods that it lacks,
    /// and for a `POST` whose query updates a key.
    pub(crate) fn find(
        &self,
        side: Side,
        path: &str,
        method: &Method,
        query: Option<&str>,
    ) -> Option<&Resource> {
        let updates_key = method == Method::POST && query::of_key_post(query).is_some();
        let matching = || {
            self.resources[side as usize]
                .iter()
                .filter(|resource| resource.matches(path))
        };
        matching()
            .find(|resource| {
                resource.is_open_ended() || (!updates_key && resource.route(method).is_some())
            })
            .or_else(|| matching().next())
    }
}
