//! Reading and resolving concurrent values, for buckets with `conflict: siblings`.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, ETAG};
use http::{HeaderValue, Method, StatusCode};

use crate::api;
use crate::call::Operation;
use crate::client::{Client, Meta, Value, Written, read};
use crate::error::Error;
use crate::options::{ReadOptions, WriteOptions};
use crate::problem::Problem;
use crate::text::Text;
use crate::transport::Response;

/// All concurrent values of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Siblings {
    /// The values, oldest first; none if the key is absent.
    pub values: Vec<Value>,
    /// For [`WriteOptions::context`]: that write replaces exactly these values.
    pub context: Option<String>,
}

impl Error {
    /// Returns whether a read of one value found several. [`Client::get_siblings`] returns them.
    #[must_use]
    pub fn has_siblings(&self) -> bool {
        self.problem().is_some_and(|problem| problem.status == 300)
    }
}

impl Client {
    /// Reads all concurrent values of a key.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn get_siblings(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Siblings, Error> {
        let operation = self.siblings_operation(bucket, key, options);
        siblings(self.run(&operation, Some((bucket, key))).await?)
    }

    /// Waits until the key's ETag differs from `etag` and returns all its values, or `None` after `wait`.
    /// Without an ETag it waits until the key exists. It works in every conflict mode.
    ///
    /// # Errors
    /// Like [`Client::get`].
    pub async fn watch_siblings(
        &self,
        bucket: &str,
        key: &[u8],
        etag: Option<&str>,
        wait: Duration,
        options: &ReadOptions,
    ) -> Result<Option<Siblings>, Error> {
        let mut operation = self.siblings_operation(bucket, key, options);
        operation.wait_for_change(etag.unwrap_or("\"none\""), wait)?;
        let response = self.run(&operation, Some((bucket, key))).await?;
        let is_unchanged = response.status == StatusCode::NOT_MODIFIED;
        (!is_unchanged).then(|| siblings(response)).transpose()
    }

    fn siblings_operation(&self, bucket: &str, key: &[u8], options: &ReadOptions) -> Operation {
        let mut operation = self.read_operation(Method::GET, bucket, key, options);
        operation.call.headers.insert(
            ACCEPT,
            HeaderValue::from_static("application/json, */*;q=0.5"),
        );
        operation.takes_siblings = true;
        operation
    }

    /// Reads a key's values and replaces them with the one that `merge` returns. Values that others
    /// write meanwhile are kept. The context in `writing` is ignored.
    ///
    /// # Errors
    /// Like [`Client::put`].
    pub async fn resolve<V: Into<Bytes>>(
        &self,
        bucket: &str,
        key: &[u8],
        reading: &ReadOptions,
        writing: &WriteOptions,
        merge: impl FnOnce(&[Value]) -> V,
    ) -> Result<Written, Error> {
        let Siblings { values, context } = self.get_siblings(bucket, key, reading).await?;
        self.put(
            bucket,
            key,
            merge(&values),
            &WriteOptions {
                context,
                ..writing.clone()
            },
        )
        .await
    }
}

fn siblings(response: Response) -> Result<Siblings, Error> {
    if response.status != StatusCode::MULTIPLE_CHOICES {
        return read(response).map(|read| Siblings {
            values: read.value.into_iter().collect(),
            context: read.context,
        });
    }
    let document: api::Siblings = response.json("a list of siblings")?;
    let values = document
        .siblings
        .into_iter()
        .map(|sibling| decode(&response, sibling));
    Ok(Siblings {
        values: values.collect::<Result<_, _>>()?,
        context: Some(document.context),
    })
}

fn decode(response: &Response, sibling: api::Sibling) -> Result<Value, Error> {
    let bytes = Text::from_json(sibling.value, Some(&sibling.encoding))
        .bytes()
        .ok_or_else(|| Error::Malformed {
            node: response.node.clone(),
            what: "a sibling in base64",
        })?;
    let meta = Meta {
        etag: response.header(ETAG.as_str()),
        content_type: Some(sibling.content_type).filter(|media| !media.is_empty()),
        last_modified: None,
        length: Some(bytes.len() as u64),
        expires_ms: sibling.expires_ms,
    };
    Ok(Value { bytes, meta })
}

/// Returns the error of a call that can return only one value.
pub(crate) fn unexpected(response: Response) -> Error {
    let detail = b"the key has several concurrent values; read them with get_siblings";
    Error::Refused {
        node: response.node,
        problem: Box::new(Problem::read(response.status, None, detail)),
    }
}
