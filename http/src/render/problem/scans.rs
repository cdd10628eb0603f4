//! Problems of ordered scans and prefix deletes.

use http::StatusCode;

use super::{Problem, Refused};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(crate) const INDEX_BUILDING: &str = "index-building";
    pub(crate) const NOT_ORDERED: &str = "not-ordered";

    pub(crate) fn not_ordered(bucket: &str) -> Refused {
        let detail = format!(
            "this request needs an ordered index, which the bucket does not have; build it with `torc bucket update {bucket} --ordered`"
        );
        Self::bad(Self::NOT_ORDERED, "Bucket not ordered", detail).boxed()
    }

    pub(super) fn index_building(permille: u16) -> Self {
        let percent = permille / 10;
        let detail = format!(
            "the bucket's ordered index is still being built ({percent} % done); retry later"
        );
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            Self::INDEX_BUILDING,
            "Index being built",
            detail,
        )
        .with("index_percent", percent)
        .retry(1)
    }

    pub(crate) fn needs_key_order(name: &'static str) -> Refused {
        let detail = format!(
            "`{name}` needs byte order, so it cannot be combined with `order=token` or a cursor of that order"
        );
        Self::bad("query", "Invalid parameter", detail)
            .with("parameter", name)
            .boxed()
    }

    pub(crate) fn empty_prefix() -> Refused {
        let detail = "deleting by prefix needs a `prefix` that is not empty; a single key is at \
            /kv/BUCKET/KEY, and `torc bucket delete` removes a whole bucket";
        Self::bad("query", "Missing query parameter", detail)
            .with("parameter", "prefix")
            .boxed()
    }

    pub(crate) fn conditional_prefix_delete() -> Refused {
        let detail = "a prefix delete is not atomic, so it cannot honor If-Match or If-None-Match";
        Self::bad("condition", "Condition not supported", detail).boxed()
    }
}
