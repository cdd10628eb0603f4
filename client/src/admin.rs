//! A client of the admin listener: the ring, buckets, a key's replicas and the cluster's status.

mod monitor;
mod operations;
mod rates;
mod restores;
mod safe_to_stop;
mod storage;

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::safe_to_stop::StopVerdict;
use crate::api::{
    BucketDetails, BucketList, BucketUpdate, Buckets, PlanReport, RingEdit, RingEdits,
};
use crate::call::{Operation, Retry};
use crate::change::{BucketView, BucketWish, Change, ChangeView, Decided, PlanView};
use crate::client::{Client, require_found};
use crate::credentials::Credentials;
use crate::error::Error;
use crate::options::{ClientConfig, Routing};
use crate::ring::{OwnersView, RingReport, RingView, VerifyView};
use crate::status::{Status, StatusReport};
use crate::text::encode;
use crate::transport::{Call, Response};

/// A node's anti-entropy status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Agreement {
    /// The node.
    pub node: String,
    /// Replica pairs: one for each partition of a bucket on the node and each of its other
    /// replicas.
    pub pairs: u64,
    /// Pairs that may differ and are compared first.
    pub doubts: u64,
    /// Seconds since the least recently verified pair was verified.
    pub age_seconds: f64,
    /// Target for that age, in seconds.
    pub target_seconds: f64,
}

/// A client of one or more admin listeners.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) client: Client,
}

impl Admin {
    /// Creates a client of these admin addresses. It uses the first one that responds.
    ///
    /// # Errors
    /// When no address is given, or one is invalid.
    pub fn new(addresses: Vec<String>, deadline: Duration) -> Result<Self, Error> {
        Self::with_credentials(addresses, deadline, Credentials::default())
    }

    /// Creates a client that uses a token, TLS or both.
    ///
    /// # Errors
    /// Like [`Self::new`].
    pub fn with_credentials(
        addresses: Vec<String>,
        deadline: Duration,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        let config = ClientConfig {
            deadline,
            routing: Routing::InOrder,
            attempts_max: addresses.len().max(1),
            ..ClientConfig::new(addresses)
        };
        Ok(Self {
            client: Client::with_credentials(config, credentials)?,
        })
    }

    /// Returns the ring.
    ///
    /// # Errors
    /// When no node responds, or the request is refused.
    pub async fn ring(&self) -> Result<RingView, Error> {
        self.client.ring().await
    }

    /// Returns the ring with its regions.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn ring_report(&self) -> Result<RingReport, Error> {
        self.get("/ring".to_owned()).await?.json("the ring")
    }

    /// Returns the replicas of a key.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn owners(&self, bucket: &str, key: &[u8]) -> Result<OwnersView, Error> {
        let target = format!("/ring/owners?{}", key_query(bucket, key));
        self.get(target).await?.json("a key's replicas")
    }

    /// Returns the state of a key on each of its replicas.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn verify(&self, bucket: &str, key: &[u8]) -> Result<VerifyView, Error> {
        let target = format!("/ring/verify?{}", key_query(bucket, key));
        self.get(target).await?.json("a replica comparison")
    }

    /// Returns the cluster's status as one node sees it, with a health verdict.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn status(&self) -> Result<Status, Error> {
        Ok(self.status_report().await?.status)
    }

    /// Returns [`Admin::status`] together with the state of the regions.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn status_report(&self) -> Result<StatusReport, Error> {
        let ring = self.ring_report().await?;
        let cluster = self.cluster_with_quorums().await?;
        let change = if ring.ring.changing {
            Some(self.change().await?)
        } else {
            None
        };
        // An older node, or one that is starting, cannot report this. The verdict does not depend on it.
        let agreement = self.agreement().await.ok().map(|seen| seen.age_seconds);
        Ok(StatusReport::judge(
            &ring,
            cluster,
            change.as_ref(),
            agreement,
        ))
    }

    /// Makes the node compare all of its replicas with their peers, ahead of other anti-entropy work.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn repair(&self) -> Result<Agreement, Error> {
        let call = Call {
            method: Method::POST,
            ..Call::get("/repair".to_owned())
        };
        let operation = self.client.operation(call, Retry::Always);
        let response = require_found(self.client.run(&operation, None).await?)?;
        response.json("the anti-entropy status")
    }

    /// Gives up the keys that no replica can read. A node that has the only copy of damaged keys must be asked itself.
    ///
    /// # Errors
    /// Like [`Admin::ring`], and with status 409 if no keys are lost, or their replicas are still healing.
    pub async fn accept_loss(&self) -> Result<(), Error> {
        let call = Call {
            method: Method::POST,
            ..Call::get("/repair/accept-loss".to_owned())
        };
        let operation = self.client.operation(call, Retry::IfNotWritten);
        require_found(self.client.run(&operation, None).await?).map(drop)
    }

    /// Returns the node's anti-entropy status: how recently its replicas were verified against their peers.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn agreement(&self) -> Result<Agreement, Error> {
        self.get("/repair".to_owned())
            .await?
            .json("the anti-entropy status")
    }

    /// Checks whether the node is ready. Returns `Ok(Err(reason))` if it reports that it is not.
    ///
    /// # Errors
    /// When the node does not respond.
    pub async fn ready(&self) -> Result<Result<(), String>, Error> {
        let mut operation = self.operation("/health/ready".to_owned());
        operation.attempts_max = 1;
        match self.client.run(&operation, None).await {
            Ok(response) => require_found(response).map(|_| Ok(())),
            Err(Error::Refused { problem, .. }) => Ok(Err(problem.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Returns the effect that these ring changes would have, without changing anything.
    ///
    /// # Errors
    /// When no node responds, or the request is refused because the changes are not possible.
    pub async fn plan(&self, changes: &[Change]) -> Result<PlanView, Error> {
        Ok(self.plan_with_warnings(changes).await?.plan)
    }

    /// Returns [`Admin::plan`] together with the node's warnings about the resulting ring.
    ///
    /// # Errors
    /// Like [`Admin::plan`].
    pub async fn plan_with_warnings(&self, changes: &[Change]) -> Result<PlanReport, Error> {
        self.plan_edits(&edits(changes)).await
    }

    /// Like [`Admin::plan_with_warnings`], also for changes of a bucket's regions.
    ///
    /// # Errors
    /// Like [`Admin::plan`].
    pub async fn plan_edits(&self, changes: &[RingEdit]) -> Result<PlanReport, Error> {
        self.plan_request(&RingEdits::new(changes.to_vec())).await
    }

    /// Like [`Admin::plan_edits`], with all options of the request.
    ///
    /// # Errors
    /// Like [`Admin::plan`]; also `disk-space` if members lack the space and the request has no `force`.
    pub async fn plan_request(&self, request: &RingEdits) -> Result<PlanReport, Error> {
        self.post("/ring/plan", request).await?.json("a plan")
    }

    /// Starts these changes. Returns once a majority of the members has stored the decision; the data moves afterwards.
    /// With `version`, it commits only if the configuration still has that version, the plan's.
    ///
    /// # Errors
    /// Like [`Admin::plan`]; also when a change is running, and when the outcome is unknown.
    pub async fn commit(&self, changes: &[Change], version: Option<u64>) -> Result<Decided, Error> {
        self.commit_edits(&edits(changes), version).await
    }

    /// Like [`Admin::commit`], also for changes of a bucket's regions.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn commit_edits(
        &self,
        changes: &[RingEdit],
        version: Option<u64>,
    ) -> Result<Decided, Error> {
        let request = RingEdits {
            config_version: version,
            ..RingEdits::new(changes.to_vec())
        };
        self.commit_request(&request).await
    }

    /// Like [`Admin::commit_edits`], with all options of the request.
    ///
    /// # Errors
    /// Like [`Admin::commit`] and [`Admin::plan_request`].
    pub async fn commit_request(&self, request: &RingEdits) -> Result<Decided, Error> {
        self.post("/ring/commit", request)
            .await?
            .json("a committed change")
    }

    /// Aborts the running ring change.
    ///
    /// # Errors
    /// Like [`Admin::commit`]; also when none is running.
    pub async fn abort(&self) -> Result<Decided, Error> {
        let body = serde_json::json!({});
        self.post("/ring/abort", &body)
            .await?
            .json("a committed change")
    }

    /// Returns the status of the ring change: which data moves, and its progress.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn change(&self) -> Result<ChangeView, Error> {
        Ok(self.change_report().await?.change)
    }

    /// Like [`Admin::change`], with what the change waits for.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn change_report(&self) -> Result<crate::api::ChangeReport, Error> {
        let response = self.get("/ring/change".to_owned()).await?;
        response.json("the ring change status")
    }

    /// Returns all buckets.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn buckets(&self) -> Result<Vec<BucketView>, Error> {
        let buckets = self.bucket_details().await?;
        Ok(buckets.into_iter().map(|bucket| bucket.settings).collect())
    }

    /// Creates a bucket, or changes its settings.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn put_bucket(&self, name: &str, settings: &BucketWish) -> Result<BucketView, Error> {
        let body = serde_json::to_vec(settings).unwrap_or_default();
        let response = self.send(Method::PUT, bucket(name), body).await?;
        response.json("a bucket")
    }

    /// Returns all buckets, with the settings that [`BucketView`] lacks.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn bucket_details(&self) -> Result<Vec<crate::api::Bucket>, Error> {
        let response = self.get("/buckets".to_owned()).await?;
        Ok(response.json::<Buckets>("the buckets")?.buckets)
    }

    /// Returns one bucket, with the progress of its index.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn bucket(&self, name: &str) -> Result<crate::api::Bucket, Error> {
        self.get(bucket(name)).await?.json("a bucket")
    }

    /// Creates or changes a bucket, with the settings that [`BucketWish`] lacks.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn set_bucket(
        &self,
        name: &str,
        settings: &crate::api::BucketRequest,
    ) -> Result<crate::api::Bucket, Error> {
        let body = serde_json::to_vec(settings).unwrap_or_default();
        self.send(Method::PUT, bucket(name), body)
            .await?
            .json("a bucket")
    }

    /// Returns all buckets, with the settings that [`crate::api::Bucket`] lacks.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn list_buckets(&self) -> Result<Vec<BucketDetails>, Error> {
        let response = self.get("/buckets".to_owned()).await?;
        Ok(response.json::<BucketList>("the buckets")?.buckets)
    }

    /// Creates or changes a bucket, with the settings that [`crate::api::BucketRequest`] lacks.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn update_bucket(
        &self,
        name: &str,
        update: &BucketUpdate,
    ) -> Result<BucketDetails, Error> {
        let body = serde_json::to_vec(update).unwrap_or_default();
        let response = self.send(Method::PUT, bucket(name), body).await?;
        response.json("a bucket")
    }

    /// Makes an existing bucket refuse writes, or take them again. After `true` has succeeded, no write is in
    /// flight, so a backup is consistent.
    ///
    /// # Errors
    /// Like [`Admin::commit`]. After the problem `read-only-pending`, the setting is stored but some members have
    /// not confirmed it: call this again.
    pub async fn set_read_only(&self, name: &str, read_only: bool) -> Result<(), Error> {
        let update = BucketUpdate {
            read_only: Some(read_only),
            ..BucketUpdate::default()
        };
        self.update_existing_bucket(name, &update).await
    }

    /// Sets the size of an existing bucket's change log on each node, such as `256MiB`. `None` deletes the log.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn set_changes(&self, name: &str, size: Option<&str>) -> Result<(), Error> {
        let update = BucketUpdate {
            changes: Some(size.map(str::to_owned)),
            ..BucketUpdate::default()
        };
        self.update_existing_bucket(name, &update).await
    }

    /// Sets the storage quota of an existing bucket, such as `10GiB`. `None` removes it.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn set_quota(&self, name: &str, size: Option<&str>) -> Result<(), Error> {
        let update = BucketUpdate {
            quota: Some(size.map(str::to_owned)),
            ..BucketUpdate::default()
        };
        self.update_existing_bucket(name, &update).await
    }

    async fn update_existing_bucket(&self, name: &str, update: &BucketUpdate) -> Result<(), Error> {
        // The update would create a bucket that does not exist.
        self.bucket(name).await?;
        self.update_bucket(name, update).await.map(drop)
    }

    /// Returns all buckets with every setting, including those that this version does not know.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn buckets_json(
        &self,
    ) -> Result<Vec<serde_json::Map<String, serde_json::Value>>, Error> {
        #[derive(serde::Deserialize)]
        struct Untyped {
            buckets: Vec<serde_json::Map<String, serde_json::Value>>,
        }
        let response = self.get("/buckets".to_owned()).await?;
        Ok(response.json::<Untyped>("the buckets")?.buckets)
    }

    /// Creates or changes a bucket, with settings as [`Admin::buckets_json`] returns them.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn put_bucket_json(
        &self,
        name: &str,
        settings: &serde_json::Value,
    ) -> Result<BucketView, Error> {
        let body = settings.to_string().into_bytes();
        self.send(Method::PUT, bucket(name), body)
            .await?
            .json("a bucket")
    }

    /// Reports that a backup of these buckets has completed, for the node's metric.
    ///
    /// # Errors
    /// Like [`Admin::ring`].
    pub async fn record_backup(&self, buckets: Vec<String>) -> Result<(), Error> {
        let body = serde_json::json!(crate::api::BackupReport { buckets });
        self.post("/backup", &body).await.map(drop)
    }

    /// Deletes a bucket with all of its keys.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn delete_bucket(&self, name: &str) -> Result<(), Error> {
        self.send(Method::DELETE, bucket(name), Vec::new()).await?;
        Ok(())
    }

    pub(crate) async fn post(
        &self,
        target: &str,
        body: &impl Serialize,
    ) -> Result<Response, Error> {
        let body = serde_json::to_vec(body).unwrap_or_default();
        self.send(Method::POST, target.to_owned(), body).await
    }

    /// Sends a request that changes state. It is retried on the next node only if it certainly had no effect.
    pub(crate) async fn send(
        &self,
        method: Method,
        target: String,
        body: Vec<u8>,
    ) -> Result<Response, Error> {
        let mut call = Call::get(target);
        (call.method, call.body) = (method, body.into());
        let json = HeaderValue::from_static("application/json");
        call.headers.insert(CONTENT_TYPE, json);
        let operation = self.client.operation(call, Retry::IfNotWritten);
        require_found(self.client.run(&operation, None).await?)
    }

    pub(crate) async fn get(&self, target: String) -> Result<Response, Error> {
        require_found(self.client.run(&self.operation(target), None).await?)
    }

    fn operation(&self, target: String) -> Operation {
        self.client.operation(Call::get(target), Retry::Always)
    }
}

fn edits(changes: &[Change]) -> Vec<RingEdit> {
    changes.iter().cloned().map(RingEdit::from).collect()
}

fn bucket(name: &str) -> String {
    format!("/buckets/{}", encode(name.as_bytes()))
}

fn key_query(bucket: &str, key: &[u8]) -> String {
    format!("bucket={}&key={}", encode(bucket.as_bytes()), encode(key))
}
