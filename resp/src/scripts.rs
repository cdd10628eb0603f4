//! `EVAL`, `EVALSHA` and `SCRIPT`.

use bytes::Bytes;
use torc_redis::args::is;
use torc_redis::{Error, Eval, Op, Reply};
use torc_shell::service::keys::{Access, OpenBucket};

use super::session::Session;
use crate::state::ScriptOwner;

/// Maximum number of names in `SCRIPT EXISTS`.
const NAMES_MAX: usize = 256;

/// One of the four commands that call a script.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) has_source: bool,
    pub(super) access: Access,
}

impl Session {
    /// Returns the selected database, or else the first that the caller may use. `SELECT` needs no permission.
    fn script_owner(&self) -> ScriptOwner<'_> {
        let (buckets, role) = (self.shared.databases.names(), Access::Read.role());
        let mut numbers = std::iter::once(self.database).chain(0..buckets.len());
        let database = numbers.find(|it| self.caller.require_on(role, &buckets[*it], None).is_ok());
        ScriptOwner { database, buckets }
    }

    /// Returns a bucket in which a script without keys can run, if the selected database has none yet, and the token
    /// is for another. Such a token must not create one.
    fn substitute_bucket(&self) -> Option<OpenBucket> {
        let (databases, name) = (&self.shared.databases, self.bucket_name());
        let is_foreign = self.caller.is_scoped() && self.caller.charged_bucket(name) != name;
        if !is_foreign || !databases.is_implicit(self.database) || self.keys().bucket(name).is_ok()
        {
            return None;
        }
        let mut buckets = databases
            .names()
            .iter()
            .flat_map(|it| self.keys().bucket(it));
        buckets.find(OpenBucket::supports_conditions)
    }

    /// Finds or compiles the script of a call.
    pub(super) async fn parse_call(&self, call: Call, args: &[Bytes]) -> Result<Op, Error> {
        let (rest, keys) = (Eval::split(&args[1..])?, self.keys());
        // Each key that the script uses is authorized by itself.
        self.caller.require(Access::Read.role())?;
        if self.substitute_bucket().is_none() {
            self.bucket().await?.require_transactions()?;
        }
        let script = if call.has_source {
            self.shared
                .state
                .scripts
                .load(keys, self.request(), self.script_owner(), &args[0], false)
                .await?
        } else {
            let found = self
                .shared
                .state
                .scripts
                .find(keys, self.request(), self.script_owner(), &args[0])
                .await?;
            found.ok_or(Error::fixed(
                "NOSCRIPT No matching script. Please use EVAL.",
            ))?
        };
        Ok(Op::Eval(Eval::new(
            script,
            rest,
            call.access == Access::Write,
        )))
    }

    /// Like [`Self::parse_call`] for `EVALSHA`, if the call is valid, and this node knows the script to be fast.
    pub(super) fn parse_known_call(&self, call: Call, args: &[Bytes]) -> Option<Op> {
        self.caller.require(Access::Read.role()).ok()?;
        let script = self
            .shared
            .state
            .scripts
            .cached(self.script_owner(), &args[0])
            .filter(|it| !it.is_slow())?;
        let rest = Eval::split(&args[1..]).ok()?;
        Some(Op::Eval(Eval::new(
            script,
            rest,
            call.access == Access::Write,
        )))
    }

    pub(super) async fn eval(&self, call: Call, args: &[Bytes]) -> Result<Reply, Error> {
        let _slot = self.admit(call.access)?;
        let op = self.parse_call(call, args).await?;
        let Some(bucket) = self.substitute_bucket() else {
            return self.run_admitted(&self.bucket().await?, op).await;
        };
        let caller = self.caller.outside_scope();
        let (set, mut request) = self.key_set(op.key_count(), |set| set.add_op(&op)).await?;
        request.caller = &caller;
        let run = self
            .keys()
            .execute_commands(request, &bucket, set, [op.into()].into());
        Ok(Box::pin(run).await?.0.remove(0))
    }

    pub(super) async fn script(&self, args: &[Bytes]) -> Result<Reply, Error> {
        let (_slot, keys) = (self.admit(Access::Read)?, self.keys());
        match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
            (b"load", [source]) => {
                if self.shared.databases.is_implicit(self.database)
                    && self.substitute_bucket().is_none()
                {
                    self.bucket().await?;
                }
                let script = self
                    .shared
                    .state
                    .scripts
                    .load(keys, self.request(), self.script_owner(), source, true)
                    .await?;
                Ok(Reply::bulk(script.sha.clone()))
            }
            (b"exists", names) if names.len() > NAMES_MAX => Err(Error::limit(format!(
                "SCRIPT EXISTS takes at most {NAMES_MAX} names"
            ))),
            (b"exists", names @ [_, ..]) => {
                let mut flags = Vec::new();
                for sha in names {
                    flags.push(Reply::count(
                        self.shared
                            .state
                            .scripts
                            .find(keys, self.request(), self.script_owner(), sha)
                            .await?
                            .is_some(),
                    ));
                }
                Ok(Reply::Array(flags))
            }
            (b"flush", modes)
                if modes.len() <= 1 && modes.iter().all(|it| is(it, "sync") || is(it, "async")) =>
            {
                self.shared
                    .state
                    .scripts
                    .flush(
                        keys,
                        &self.shared.state.channels,
                        self.request(),
                        self.script_owner(),
                    )
                    .await?;
                self.audit_entry("script flush", 200).log_action();
                Ok(Reply::OK)
            }
            (b"flush", _) => Err(Error::fixed(
                "ERR SCRIPT FLUSH only support SYNC|ASYNC option",
            )),
            // A script stops by itself, and none keeps the node from serving.
            (b"kill", []) => Err(Error::fixed("NOTBUSY No scripts in execution right now.")),
            (b"load", _) => Err(Error::arity("script|load")),
            (b"exists", _) => Err(Error::arity("script|exists")),
            _ => Err(Error::subcommand(
                &args[0],
                "SCRIPT LOAD, EXISTS, FLUSH and KILL",
            )),
        }
    }
}
