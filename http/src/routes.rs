//! Every route of both listeners, with the permission that it requires.
//!
//! To add one, annotate its handler with `#[utoipa::path]`, which gives its method and path, and list it here.
//! Routing, `Allow`, metrics and the OpenAPI document follow. Every `GET` also serves `HEAD`.

pub(crate) mod document;
pub(crate) mod route;

use std::sync::{LazyLock, OnceLock};

use bytes::Bytes;
use http::Response;

use self::route::Listener::{Admin, Both, Data};
use self::route::Permission::{Administer, AnyToken, Monitor, Public, Read, Write};
use self::route::Subject::{Handler, Key, Prefix};
use self::route::{IntoReply, Route, routes};
use super::context::Call;
use super::handlers::{
    backup, batch, buckets, changes, cluster, compat, console, fetch, get_many, health, keys,
    lifecycle, list, monitor, queued_writes, rates, ring_change, snapshots, storage, tokens,
    transaction, upload,
};
use super::render::body::Body;
use super::render::browser::{self, VALUE_POLICY};

pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    routes! {
        Both, Read(Key) => keys::get(call).await;
        Both, Write(Key) => keys::put(call, body).await;
        Both, Write(Key) => keys::delete(call).await;
        Both, Write(Key) => keys::post(call).await;
        Both, Read(Prefix) => list::serve(call).await;
        Both, Write(Prefix) => list::delete(call).await;
        Both, Read(Handler) => batch::serve(call, body).await;
        Both, Read(Handler) => fetch::serve(call, body).await;
        Both, Read(Handler) => get_many::serve(call, body).await;
        Both, Write(Handler) => upload::serve(call, body).await;
        Both, Read(Handler) => transaction::serve(call, body).await;
        Both, Read(Handler) => changes::serve(call, body).await;
        Both, Read(Handler) => queued_writes::status(call).await;
        Both, Read(Handler) => snapshots::create_temporary(call).await;
        Both, Read(Handler) => snapshots::renew_temporary(call).await;
        Both, Read(Handler) => snapshots::delete_temporary(call).await;
        Data, Write(Handler) => queued_writes::apply(call, body).await;

        Data, Read(Handler) => compat::get(call).await;
        Data, Write(Handler) => compat::put(call, body).await;
        Data, Write(Handler) => compat::delete(call).await;
        Data, Monitor => compat::cache_stats(call);

        Both, Public => health::live();
        Both, Public => health::ready(call);
        Both, AnyToken => health::components(call);
        Admin, Monitor => monitor::metrics(call);
        Admin, Monitor => monitor::history(call).await;
        Admin, Monitor => monitor::top(call).await;
        Admin, Monitor => monitor::events(call).await;

        Both, AnyToken => cluster::ring(call);
        Admin, Monitor => cluster::cluster(call).await;
        Both, Monitor => cluster::status(call).await;
        Admin, Monitor => cluster::owners(call);
        Admin, Monitor => cluster::partitions(call).await;
        Admin, Administer => cluster::verify(call).await;
        Admin, Monitor => cluster::agreement(call);
        Admin, Administer => cluster::repair(call);
        Admin, Administer => storage::accept_loss(call).await;
        Admin, Administer => backup::report(call, body).await;
        Admin, Monitor => backup::restores(call).await;
        Admin, Administer => backup::report_restore(call, body).await;
        Both, AnyToken => backup::limits(call);
        Admin, Administer => snapshots::create(call, body).await;
        Admin, Monitor => snapshots::list(call).await;
        Admin, Administer => snapshots::renew(call, body).await;
        Admin, Administer => snapshots::delete(call).await;
        Admin, Administer => snapshots::changes(call).await;
        Admin, Monitor => storage::usage(call).await;
        Admin, Monitor => storage::compaction(call);
        Admin, Administer => storage::compact(call);
        Admin, Monitor => rates::list(call).await;
        Admin, Administer => rates::update(call, body).await;

        Admin, Monitor => ring_change::change(call).await;
        Admin, Administer => ring_change::plan(call, body).await;
        Admin, Administer => ring_change::commit(call, body).await;
        Admin, Administer => ring_change::abort(call, body).await;
        Admin, Administer => lifecycle::plan_recovery(call, body).await;
        Admin, Administer => lifecycle::recover(call, body).await;
        Admin, Monitor => lifecycle::upgrade_status(call).await;
        Admin, Administer => lifecycle::finalize(call, body).await;

        Admin, Monitor => buckets::list(call);
        Admin, Monitor => buckets::get(call).await;
        Admin, Administer => buckets::put(call, body).await;
        Admin, Administer => buckets::delete(call).await;

        Both, AnyToken => tokens::status(call);
        Admin, Administer => tokens::enable(call).await;
        Admin, Administer => tokens::disable(call).await;
        Admin, Administer => tokens::rotate_secret(call).await;
        Admin, Administer => tokens::revoke_old_secrets(call).await;
        Admin, Administer => tokens::list(call).await;
        Admin, Administer => tokens::create(call, body).await;
        Admin, Administer => tokens::change(call, body).await;
        Admin, Administer => tokens::rotate(call, body).await;
        Admin, Administer => tokens::revoke(call).await;

        Both, Public => console::page(call);
        Both, Public => console::asset(call);
        Both, Public => console::docs();
        Both, Public => console::docs_file(call);
        Both, Public => self::openapi_json(call);
    }
});

// This handler is here because it reads the table.
/// Serve this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", tag = "console",
    responses((status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json")),
)]
fn openapi_json(call: &Call<'_>) -> Response<Body> {
    static DOCUMENTS: [OnceLock<Bytes>; 2] = [OnceLock::new(), OnceLock::new()];
    let render = || document::build(&ROUTES, call.side).to_string().into();
    let text = DOCUMENTS[call.side as usize].get_or_init(render);
    browser::document("application/json", text.clone(), VALUE_POLICY)
}
