//! Takes, lists and deletes snapshots, and reads as of one.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};

use crate::admin::Admin;
use crate::api::{ChangedSlots, NewSnapshot, Snapshot, SnapshotRenewal, Snapshots};
use crate::call::Retry;
use crate::client::{Client, require_found};
use crate::error::Error;
use crate::options::millis;
use crate::text::encode;
use crate::transport::{Call, Response};

impl NewSnapshot {
    /// Requests a snapshot of these buckets, or of all if there are none, with this lifetime.
    #[must_use]
    pub fn new(buckets: Vec<String>, ttl: Duration) -> Self {
        Self {
            buckets,
            ttl: Some(millis(ttl)),
            ..Self::default()
        }
    }
}

fn target(id: &str) -> String {
    format!("/snapshots/{}", encode(id.as_bytes()))
}

fn temporary_target(id: &str) -> String {
    format!("/temporary-snapshots/{}", encode(id.as_bytes()))
}

fn call(method: Method, target: String) -> Call {
    Call {
        method,
        ..Call::get(target)
    }
}

impl Client {
    /// Returns a client that shares this one's connections, and reads keys, scans and batches as of a snapshot. Nodes
    /// refuse its writes and watches. Reads fail with status 410 once the snapshot has ended.
    #[must_use]
    pub fn at_snapshot(&self, id: &str) -> Self {
        self.with_parameter("snapshot", id)
    }

    /// Takes a snapshot of one bucket, which needs only a token that can read it. It lasts 30 s unless it is renewed.
    ///
    /// # Errors
    /// Like [`Admin::create_snapshot`].
    pub async fn create_temporary_snapshot(&self, bucket: &str) -> Result<Snapshot, Error> {
        let target = format!("/temporary-snapshots?bucket={}", encode(bucket.as_bytes()));
        self.send_once(call(Method::POST, target))
            .await?
            .json("a snapshot")
    }

    /// Lets a temporary snapshot expire 30 s from now.
    ///
    /// # Errors
    /// Like [`Admin::renew_snapshot`].
    pub async fn renew_temporary_snapshot(&self, id: &str) -> Result<(), Error> {
        self.send_once(call(Method::PUT, temporary_target(id)))
            .await
            .map(drop)
    }

    /// Ends a temporary snapshot.
    ///
    /// # Errors
    /// Like [`Admin::renew_snapshot`].
    pub async fn delete_temporary_snapshot(&self, id: &str) -> Result<(), Error> {
        self.send_once(call(Method::DELETE, temporary_target(id)))
            .await
            .map(drop)
    }

    async fn send_json(
        &self,
        method: Method,
        target: String,
        body: &impl serde::Serialize,
    ) -> Result<Response, Error> {
        let mut call = Call {
            method,
            body: serde_json::to_vec(body).unwrap_or_default().into(),
            ..Call::get(target)
        };
        call.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.send_once(call).await
    }

    /// Sends a request that is safe to repeat, but not worth hedging.
    async fn send_once(&self, call: Call) -> Result<Response, Error> {
        let mut operation = self.operation(call, Retry::Always);
        operation.hedge_after = None;
        require_found(self.run(&operation, None).await?)
    }
}

impl Admin {
    /// Takes a snapshot.
    ///
    /// # Errors
    /// When no node responds, or the request is refused. The status is 503 without a majority of some partition, 409
    /// until the upgrade to 0.4.0 is finalized, and 404 from an older node.
    pub async fn create_snapshot(&self, request: &NewSnapshot) -> Result<Snapshot, Error> {
        let response = self
            .client
            .send_json(Method::POST, "/snapshots".to_owned(), request);
        response.await?.json("a snapshot")
    }

    /// Lists the snapshots, oldest first.
    ///
    /// # Errors
    /// Like [`Admin::create_snapshot`].
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        let response = self
            .client
            .send_once(Call::get("/snapshots".to_owned()))
            .await?;
        Ok(response.json::<Snapshots>("the snapshots")?.snapshots)
    }

    /// Lets a snapshot expire after `ttl` from now.
    ///
    /// # Errors
    /// Like [`Admin::create_snapshot`]. The status is 410 if it has ended.
    pub async fn renew_snapshot(&self, id: &str, ttl: Duration) -> Result<(), Error> {
        let renewal = SnapshotRenewal { ttl: millis(ttl) };
        self.client
            .send_json(Method::PUT, target(id), &renewal)
            .await
            .map(drop)
    }

    /// Ends a snapshot.
    ///
    /// # Errors
    /// Like [`Admin::renew_snapshot`].
    pub async fn delete_snapshot(&self, id: &str) -> Result<(), Error> {
        let call = call(Method::DELETE, target(id));
        self.client.send_once(call).await.map(drop)
    }

    /// Returns the slots from `first` on in which a bucket may differ from the snapshot that `id` named in `since`.
    ///
    /// # Errors
    /// Like [`Admin::renew_snapshot`]. The status is 409 if the changes are not known.
    pub async fn changed_slots(
        &self,
        id: &str,
        bucket: &str,
        first: u32,
    ) -> Result<ChangedSlots, Error> {
        let bucket = encode(bucket.as_bytes());
        let call = Call::get(format!(
            "{}/changes?bucket={bucket}&first={first}",
            target(id)
        ));
        self.client.send_once(call).await?.json("the changed slots")
    }

    /// Like [`Admin::record_backup`], with the time of the backup's snapshot.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn record_point(&self, report: &crate::api::PointReport) -> Result<(), Error> {
        self.post("/backup", report).await.map(drop)
    }
}
