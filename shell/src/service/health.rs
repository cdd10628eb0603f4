//! The node's health and metrics, side services included.

use torc_client::api::{Component, Components, Health, HealthStatus, Membership};

use super::Handle;
use crate::metrics::{Scrape, SideGauges};
use crate::side::Side;
use crate::status::{CacheState, Condition, NotReady, State};
use crate::transport::Build;

impl Handle {
    /// Returns the runtime's state with the condition of the side services.
    #[must_use]
    pub fn state(&self) -> State {
        let mut state = self.keys().runtime().state();
        if let Some(cache) = &self.side().cache {
            state.cache = cache.condition();
        }
        if let Some(queue) = &self.side().queue {
            state.queue = queue.condition();
        }
        state
    }

    #[doc(hidden)]
    pub fn cache_state(&self) -> Option<CacheState> {
        self.side().cache.as_ref().map(|cache| cache.state())
    }

    /// Returns the status of every component.
    #[doc(hidden)]
    pub fn health(&self) -> Health {
        let state = self.state();
        let store = if self.keys().runtime().is_disk_stalled() {
            let reason = "disk stalled: writes do not complete".to_owned();
            component(&Condition::Down { reason })
        } else if self.keys().runtime().ailment() == Some(NotReady::DiskUnreadable) {
            let reason = "disk unreadable: every read fails".to_owned();
            component(&Condition::Down { reason })
        } else if state.disk_corrupt {
            degraded("corrupt data: writes are refused until it is healed; see the findings")
        } else if state.damage.is_some() {
            degraded("corrupt data: some reads fail until it is healed; see the findings")
        } else if state.disk_full {
            degraded(
                "disk full: writes are refused, reads served. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on this node. Expired values are freed after a few minutes (plus queue.lifetime with a queue), if a majority of the members is up",
            )
        } else {
            HealthStatus::Ok.into()
        };
        let clock = if state.clock_trusted {
            HealthStatus::Ok.into()
        } else {
            degraded("clock exceeds the allowed drift: new writes are refused")
        };
        let membership = self.membership(&state);
        let (cache, queue) = (component(&state.cache), component(&state.queue));
        let all_ok = [&store, &membership.health, &clock, &cache, &queue]
            .iter()
            .all(|part| matches!(part.status, HealthStatus::Ok | HealthStatus::Absent));
        let status = match membership.health.status {
            HealthStatus::Down => HealthStatus::Down,
            _ if all_ok && !state.findings.iter().any(|finding| finding.unhealthy) => {
                HealthStatus::Ok
            }
            _ => HealthStatus::Degraded,
        };
        Health {
            status,
            findings: state.findings,
            components: Components {
                store,
                membership,
                clock,
                cache,
                queue,
            },
        }
    }

    fn membership(&self, state: &State) -> Membership {
        if let Err(reason) = self.ready_for_clients() {
            let reason = reason.to_string();
            return Membership {
                health: component(&Condition::Down { reason }),
                members: None,
                alive: None,
                recovering: None,
            };
        }
        let view = self.view();
        let members = view.as_ref().map_or(&[][..], |view| &view.config.current);
        let alive = state.alive(members);
        let recovering = view.as_ref().map_or(0, |view| view.config.recovering.len());
        let status = if alive < members.len() || recovering > 0 {
            HealthStatus::Degraded
        } else {
            HealthStatus::Ok
        };
        Membership {
            health: status.into(),
            members: Some(members.len()),
            alive: Some(alive),
            recovering: Some(recovering),
        }
    }
}

fn degraded(reason: &str) -> Component {
    Component {
        status: HealthStatus::Degraded,
        reason: Some(reason.to_owned()),
    }
}

fn component(condition: &Condition) -> Component {
    match condition {
        Condition::Absent => HealthStatus::Absent.into(),
        Condition::Ok => HealthStatus::Ok.into(),
        Condition::Degraded { reason } => degraded(reason),
        Condition::Down { reason } => Component {
            status: HealthStatus::Down,
            reason: Some(reason.clone()),
        },
    }
}

impl Scrape {
    /// The node as it is now.
    #[must_use]
    pub fn of(handle: &Handle) -> Self {
        let parts = handle.parts();
        let peers = parts.map_or_else(Vec::new, |parts| parts.transport.peers());
        Self {
            metrics: handle.shared_metrics(),
            named_peers: None,
            side: gauges(handle.side()),
            view: handle.view(),
            state: handle.state(),
            agreement: handle.agreement(),
            upkeep: handle.keys().runtime().upkeep(),
            estimates: handle.keys().runtime().estimates(),
            region_lag: handle.keys().runtime().region_lag(),
            lag: handle
                .view()
                .map(|view| handle.keys().runtime().lag(&view.config)),
            floors: handle.floors(),
            intents: handle.keys().runtime().intents(),
            backups: handle.backups().snapshot(),
            points: handle.backups().points(),
            change_logs: parts.map_or_else(Vec::new, |parts| parts.store.change_logs()),
            bucket_sizes: handle
                .keys()
                .sizes()
                .all()
                .into_iter()
                .map(|(id, it)| (id, it.bytes))
                .collect(),
            buckets: handle.keys().runtime().tenants().metrics.clone(),
            binary: Build::own().binary,
            ready: handle.ready_for_clients().is_ok(),
            node: handle.node(),
            rtt: peers
                .into_iter()
                .filter_map(|peer| Some((peer.node, peer.rtt?)))
                .collect(),
            wan: parts
                .map(|parts| parts.transport.wan_traffic())
                .unwrap_or_default(),
            store: parts.map(|parts| parts.store.properties()),
            pending_write: parts.map(|parts| parts.store.pending_write_age()),
            certificate_end: parts.map(|parts| parts.transport.certificate_end()),
        }
    }
}

fn gauges(side: &Side) -> SideGauges {
    SideGauges {
        cache: side.cache.as_ref().map(|cache| cache.state()),
        queue: side.queue.as_ref().map(|queue| queue.state()),
        workers: side.queue.as_ref().map_or(0, |queue| queue.workers()),
        outbox: side.outbox.as_ref().map(|outbox| outbox.waiting()),
    }
}
