//! Lets Redis commands run at the home of their busy keys.
//!
//! The origin admits them, and applies rate limits and quotas. The home runs them as a short function with their caller's
//! permissions. If they need anything else, they fail there without an effect, and run at the origin.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::io::program::{DELEGATED_BYTES_MAX, Decoder, Encoder, Program, ProgramOutput};
use torc_redis::delegation::{self, decode_replies, encode_replies};
use torc_redis::program::{self, Runs};
use torc_redis::{Blocked, Context, Db, Op, Protocol, Reply};
use torc_ring::BucketId;

use super::Attempt;
use crate::service::auth::Caller;
use crate::service::keys::collections::NodeHost;
use crate::service::keys::{KeyError, KeySet, Keys, OpenBucket, Request};

/// The commands of which a function consists.
pub(super) struct Commands<T> {
    ops: Arc<[Arc<Op>]>,
    /// Turns their replies into the function's result.
    result: fn(Vec<Reply>) -> T,
}

impl<T> Commands<T> {
    pub(super) fn encoder<F>(
        &self,
        attempt: &Attempt<F>,
        keys: &KeySet,
        caller: &Caller,
    ) -> Encoder {
        let (host, context) = (&attempt.host, &attempt.template);
        // The home would lack what this node has found out.
        let is_plain = attempt.full.is_none()
            && attempt.full_disks.is_none()
            && host.counts.is_none()
            && host.listings.is_empty()
            && keys.bytes <= DELEGATED_BYTES_MAX;
        let request = is_plain.then(|| delegation::Request {
            secret_hash: caller.hash.map(Into::into),
            needs_token: caller.enforced,
            is_resp3: context.protocol == Protocol::Resp3,
            database: context.database,
            seed: context.seed,
            value_bytes_max: host.keys.settings().limits.value_bytes,
        });
        let ops = Arc::clone(&self.ops);
        Box::new(move || request.as_ref()?.encode(&ops))
    }

    /// Returns the result in an output that has come from the home.
    pub(super) fn decode(&self, output: &ProgramOutput) -> Option<(T, Option<Blocked>)> {
        let (replies, blocked) = decode_replies(output.get::<Bytes>()?)?;
        (replies.len() == self.ops.len()).then(|| ((self.result)(replies), blocked))
    }
}

impl Keys {
    /// Like [`Self::execute`], for commands, which may run on another node. Returns a reply for each.
    pub async fn execute_commands(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        keys: KeySet,
        ops: Arc<[Arc<Op>]>,
    ) -> Result<(Vec<Reply>, Option<Blocked>), KeyError> {
        let commands = Commands {
            ops: Arc::clone(&ops),
            result: |replies| replies,
        };
        let function = move |db: &mut Db<'_>| Ok(ops.iter().map(|op| op.apply(db)).collect());
        self.execute_function(request, bucket, keys, function, Some(commands), false)
            .await
    }
}

impl Decoder for Keys {
    fn decode(&self, bucket: BucketId, encoded: &Bytes) -> Option<Program> {
        let bucket = self
            .bucket(&self.view().ok()?.bucket(bucket)?.name)
            .ok()
            .filter(|it| it.id() == bucket)?;
        let find =
            |database, sha: &str| self.redis()?.delegated_script(self, &bucket, database, sha);
        let (request, ops) = delegation::Request::decode(encoded, find)?;
        let caller = Caller::new(
            self,
            request.secret_hash.map(Into::into),
            request.needs_token,
        );
        let host = NodeHost::new(&self.charged_to(&caller, bucket.name()), &caller, &bucket);
        let mut keys = KeySet::default();
        for op in &ops {
            keys.add_op(op);
        }
        bucket.authorize_all(&caller, &keys).ok()?;
        keys.adopt_script_keys(&host, &BTreeMap::new());
        keys.is_slow = false;

        let mut template = Context {
            protocol: if request.is_resp3 {
                Protocol::Resp3
            } else {
                Protocol::Resp2
            },
            database: request.database,
            seed: request.seed,
            ..self.context(false)
        };
        template.limits.element_bytes = template.limits.element_bytes.min(request.value_bytes_max);
        let attempt = Attempt {
            function: Arc::new(move |db: &mut Db<'_>| {
                Ok(ops.iter().map(|op| op.apply(db)).collect())
            }),
            host,
            template,
            script_time: None,
            full: None,
            full_disks: None,
            is_trial: false,
            runs: Runs::new(&keys, request.value_bytes_max).into(),
            search: Mutex::default(),
            share: Mutex::default(),
        };
        let mut program = program::delegated(&keys, request.value_bytes_max, move |draft| {
            let (replies, effects) = attempt.run(draft).ok()?.ok()?;
            encode_replies(replies, effects.blocked).filter(|_| effects.published.is_empty())
        });
        program.limits = self.allowance(&keys).program;
        Some(program)
    }
}
