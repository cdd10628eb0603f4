//! Changes the cluster's limits of background work.

use torc_client::api::RatesUpdate;
use torc_protocol::cluster_admin::AdminError;
use torc_ring::Feature;
use torc_ring::rates::Rate;

use super::admin::Failure;
use super::config_update::update_extensions_by;
use super::{Handle, Requester};
use crate::config::{format_size, parse_size};

/// Returns the limits to set or remove, or why the request is invalid.
pub fn parse(update: &RatesUpdate) -> Result<Vec<(Rate, Option<u64>)>, String> {
    let rate = |name: &str| {
        let names = Rate::ALL.map(Rate::name).join(", ");
        let found = Rate::ALL.into_iter().find(|it| it.name() == name);
        found.ok_or(format!("unknown limit; the limits are {names}"))
    };
    let mut changes = Vec::new();
    for (name, text) in &update.set {
        let rate = rate(name)?;
        if update.reset.contains(name) {
            return Err(format!("`{name}` is both set and reset"));
        }
        let Some(limit) = parse_size(text).filter(|it| rate.range().contains(it)) else {
            let [least, most] = [*rate.range().start(), *rate.range().end()].map(format_size);
            return Err(format!(
                "`{name}` must be a size from {least} to {most}, such as 64MiB"
            ));
        };
        changes.push((rate, Some(limit)));
    }
    for name in &update.reset {
        changes.push((rate(name)?, None));
    }
    if changes.is_empty() {
        return Err("`set` or `reset` must name a limit".to_owned());
    }
    Ok(changes)
}

/// Stores the changes in the config, from which every member takes them.
pub async fn update(
    handle: &Handle,
    client: Requester,
    changes: &[(Rate, Option<u64>)],
) -> Result<(), Failure> {
    update_extensions_by(handle, client, |config, extensions| {
        config
            .require(Feature::LargeNodes)
            .map_err(AdminError::from)?;
        for &(rate, limit) in changes {
            extensions.rates.set(rate, limit);
        }
        Ok(())
    })
    .await
}
