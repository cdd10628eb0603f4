//! Errors of admin operations: plans, commits, aborts, buckets.

use http::StatusCode;
use torc_protocol::cluster_admin::AdminError;
use torc_ring::ConfigError;
use torc_ring::change::StageError;
use torc_shell::service::admin::Failure;
use torc_shell::service::auth::Denial;
use torc_shell::service::plan_space;

use super::{Problem, Refused, shorten};

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused { error, detail } => {
                let mut problem = Problem::operator(error);
                problem.detail = detail.into();
                problem
            }
            Failure::Incomplete { done, error } => {
                let mut problem = Problem::operator(error).with("outcome", "unknown");
                problem.detail = format!("{done}: {}; repeat the request", problem.detail).into();
                problem.boxed()
            }
            Failure::Unconfirmed(nodes) => {
                let detail = format!(
                    "`read_only` is stored, but these nodes have not confirmed it and may still be writing: {}; repeat the request, after starting or removing any that are down",
                    nodes.join(", ")
                );
                let status = StatusCode::SERVICE_UNAVAILABLE;
                Problem::new(status, "read-only-pending", "Change not complete", detail)
                    .with("nodes", nodes)
                    .with("outcome", "unknown")
                    .boxed()
            }
            Failure::DiskSpace(shortages) => {
                let (title, detail) = ("Too little disk space", plan_space::refusal(&shortages));
                let nodes: Vec<String> = shortages.into_iter().map(|it| it.name).collect();
                Problem::new(StatusCode::CONFLICT, "disk-space", title, detail)
                    .with("nodes", nodes)
                    .boxed()
            }
            Failure::IgnoredSelect(advice) => {
                let title = "Cannot finalize the upgrade";
                Problem::new(StatusCode::CONFLICT, "upgrade-blocked", title, advice).boxed()
            }
            Failure::Invalid(detail) => Problem::bad_json(detail),
            Failure::UnknownNode(name) => Problem::no_node(&name),
            Failure::BucketExists(name) => {
                let detail =
                    format!("bucket `{name}` already exists; change it with `torc bucket update`");
                Problem::new(
                    StatusCode::CONFLICT,
                    "bucket-exists",
                    "Bucket exists",
                    detail,
                )
                .boxed()
            }
            Failure::Internal => Problem::admin_timeout(),
        }
    }
}

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    /// Converts an error from the cluster state machine.
    pub(crate) fn operator(error: AdminError) -> Refused {
        let text = error.to_string();
        let conflict = |kind, title, text| Self::new(StatusCode::CONFLICT, kind, title, text);
        let unavailable =
            |kind, title, text| Self::new(StatusCode::SERVICE_UNAVAILABLE, kind, title, text);
        let problem = match error {
            AdminError::Denied(error) => return Denial::from(error).into(),
            AdminError::NotServing | AdminError::NotMember => {
                unavailable("not-ready", "Not ready", text).retry(1)
            }
            AdminError::ClockDrift => {
                unavailable("clock-drift", "Clock not trusted", text).retry(5)
            }
            AdminError::Unknown { version } => {
                unavailable("no-majority", "No response from a majority", text)
                    .with("config_version", version.0)
                    .with("outcome", "unknown")
            }
            AdminError::NoMajority => {
                unavailable("no-majority", "No response from a majority", text)
                    .with("outcome", "not-written")
            }
            AdminError::Contended => {
                conflict("config-busy", "Other config changes in progress", text)
            }
            AdminError::Busy(status) => conflict("change-running", "Ring change in progress", text)
                .with("phase", status.phase.name())
                .with("config_version", status.config.version.0)
                .with("ring_version", status.config.ring_version.0),
            AdminError::Stage(StageError::Running) => {
                conflict("change-running", "Ring change in progress", text)
            }
            AdminError::NothingToAbort => {
                conflict("nothing-to-abort", "No ring change in progress", text)
            }
            AdminError::Moved { now, .. } => {
                conflict("plan-outdated", "Plan outdated", text).with("config_version", now.0)
            }
            AdminError::Overtaken { version } => {
                conflict("overtaken", "Another change was committed first", text)
                    .with("config_version", version.0)
            }
            AdminError::NotFinalized(_)
            | AdminError::Config(ConfigError::NotFinalized(_))
            | AdminError::Stage(StageError::NotFinalized(_)) => {
                conflict("upgrade-not-finalized", "Upgrade not finalized", text)
            }
            AdminError::UpgradeBlocked { .. } => {
                conflict("upgrade-blocked", "Cannot finalize the upgrade", text)
            }
            AdminError::Recovery(_) => conflict("recovery-refused", "Recovery refused", text),
            AdminError::Alive { .. } => conflict("node-alive", "Node is alive", text),
            AdminError::ConflictMode { .. } => {
                conflict("conflict-mode", "Cannot change the conflict mode", text)
            }
            AdminError::Colocate { .. } => conflict("colocate", "Cannot change `colocate`", text),
            AdminError::NoBucket { .. } => Self::new(
                StatusCode::NOT_FOUND,
                "no-such-bucket",
                "No such bucket",
                text,
            ),
            AdminError::TooMany => Self::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too-many-requests",
                "Too many requests",
                text,
            )
            .retry(1),
            AdminError::Stage(_)
            | AdminError::Config(_)
            | AdminError::ReplicasAlone { .. }
            | AdminError::RegionsAlone { .. } => Self::bad("change", "Invalid change", text),
        };
        problem.boxed()
    }

    /// The cluster state machine did not respond in time.
    pub(crate) fn admin_timeout() -> Refused {
        let detail = "the request timed out on this node and may still take effect; check GET \
            /ring/change, then retry";
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "no-answer",
            "Request timed out",
            detail,
        )
        .with("outcome", "unknown")
        .boxed()
    }

    /// An unknown node name or id.
    pub(crate) fn no_node(given: &str) -> Refused {
        let detail = format!(
            "`{}` is neither a ring member nor waiting to join; GET /ring and GET /ring/change \
             list these nodes",
            shorten(given)
        );
        Self::bad("node", "No such node", detail).boxed()
    }
}
