//! Every route of both listeners, with the permission that it requires.
//!
//! To add one, annotate its handler with `#[utoipa::path]`, which gives its method and path, and list it here.
//! Routing, `Allow`, metrics and the OpenAPI document follow. Every `GET` also serves `HEAD`.

use std::sync::LazyLock;

use super::route::Listener::{Admin, Both, Data};
use super::route::Permission::{Administer, AnyToken, Monitor, Public, Read, Write};
use super::route::Subject::{Handler, Key, Prefix};
use super::route::{IntoReply, Route, routes};
use super::{
    admin, backup, batch, changes, compat, console, fetch, health, keys, lifecycle, list, monitor,
    operate, registers, storage, tokens, transaction, writes,
};

pub(super) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    routes! {
        Both, Read(Key) => keys::get(call).await;
        Both, Write(Key) => keys::put(call, body).await;
        Both, Write(Key) => keys::delete(call).await;
        Both, Write(Key) => registers::post(call).await;
        Both, Read(Prefix) => list::serve(call).await;
        Both, Write(Prefix) => list::delete(call).await;
        Both, Read(Handler) => batch::serve(call, body).await;
        Both, Read(Handler) => fetch::serve(call, body).await;
        Both, Read(Handler) => transaction::serve(call, body).await;
        Both, Read(Handler) => changes::serve(call, body).await;
        Both, Read(Handler) => writes::status(call).await;
        Data, Write(Handler) => writes::apply(call, body).await;

        Data, Read(Handler) => compat::get(call).await;
        Data, Write(Handler) => compat::put(call, body).await;
        Data, Write(Handler) => compat::delete(call).await;
        Data, Monitor => compat::cache_stats(call);

        Both, Public => health::live();
        Both, Public => health::ready(call);
        Both, AnyToken => health::components(call);
        Admin, Monitor => admin::metrics(call);
        Admin, Monitor => monitor::history(call).await;
        Admin, Monitor => monitor::top(call).await;

        Both, AnyToken => admin::ring(call);
        Admin, Monitor => admin::cluster(call);
        Both, Monitor => admin::status(call).await;
        Admin, Monitor => admin::owners(call);
        Admin, Administer => admin::verify(call).await;
        Admin, Monitor => admin::agreement(call);
        Admin, Administer => admin::repair(call);
        Admin, Administer => backup::report(call, body).await;
        Admin, Monitor => backup::restores(call).await;
        Admin, Administer => backup::report_restore(call, body).await;
        Both, AnyToken => backup::limits(call);
        Admin, Monitor => storage::usage(call).await;
        Admin, Monitor => storage::compaction(call);
        Admin, Administer => storage::compact(call);

        Admin, Monitor => operate::change(call).await;
        Admin, Administer => operate::plan(call, body).await;
        Admin, Administer => operate::commit(call, body).await;
        Admin, Administer => operate::abort(call, body).await;
        Admin, Administer => lifecycle::plan_recovery(call, body).await;
        Admin, Administer => lifecycle::recover(call, body).await;
        Admin, Monitor => lifecycle::upgrade_status(call).await;
        Admin, Administer => lifecycle::finalize(call, body).await;

        Admin, Monitor => admin::buckets(call);
        Admin, Monitor => admin::bucket(call).await;
        Admin, Administer => operate::put_bucket(call, body).await;
        Admin, Administer => operate::delete_bucket(call).await;

        Both, AnyToken => tokens::status(call);
        Admin, Administer => tokens::enable(call).await;
        Admin, Administer => tokens::disable(call).await;
        Admin, Administer => tokens::list(call).await;
        Admin, Administer => tokens::create(call, body).await;
        Admin, Administer => tokens::change(call, body).await;
        Admin, Administer => tokens::revoke(call).await;

        Both, Public => console::page(call);
        Both, Public => console::asset(call);
        Both, Public => console::docs();
        Both, Public => console::docs_file(call);
        Both, Public => console::openapi_json(call);
    }
});
