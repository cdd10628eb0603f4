//! The members and the lag of each region. A cluster without regions has none of these series.

use std::fmt;

use prometheus_client::metrics::MetricType;

use super::scrape::{Out, Scrape};

impl Scrape {
    pub(super) fn regions(&self, out: &mut Out<'_>) -> fmt::Result {
        let config = self.view.as_ref().map(|view| &view.config);
        let config = config.filter(|it| crate::regions::are_named(it));
        let members = |region: &str| {
            let current = config.iter().flat_map(|it| &it.current);
            current
                .filter(|it| it.region == region)
                .map(|it| it.id)
                .collect::<Vec<_>>()
        };
        let mut gauge = |name, help, value: &dyn Fn(&str) -> Option<f64>| {
            let mut family = out.family(name, help, MetricType::Gauge)?;
            for region in config.iter().flat_map(|it| it.regions()) {
                if let Some(value) = value(region) {
                    family
                        .encode_family(&[("region", region)])?
                        .encode_gauge(&value)?;
                }
            }
            Ok::<(), fmt::Error>(())
        };
        let own = config.and_then(|it| it.region_of(self.node));
        gauge(
            "torc_region_info",
            "1 for the region of this node",
            &|region| (own == Some(region)).then_some(1.0),
        )?;
        gauge("torc_region_nodes", "Members in the region", &|region| {
            Some(members(region).len() as f64)
        })?;
        gauge(
            "torc_region_nodes_live",
            "Members in the region that this node considers alive",
            &|region| {
                let mut live = members(region);
                live.retain(|id| !self.state.dead.contains(id));
                Some(live.len() as f64)
            },
        )?;
        let help = "1 if the region may lack more than torc_region_lag_seconds shows: a member is dead, \
                    or replicas are being filled or compared";
        gauge("torc_region_lag_unknown", help, &|region| {
            let lag = self.lag.as_ref()?.of_region(config?, region);
            Some(f64::from(!lag.known || !self.state.dead.is_empty()))
        })?;
        let help = "Age of this node's oldest write that a replica in the region has not confirmed";
        gauge("torc_region_lag_seconds", help, &|region| {
            Some(
                self.region_lag
                    .get(region)
                    .map_or(0.0, std::time::Duration::as_secs_f64),
            )
        })
    }
}
