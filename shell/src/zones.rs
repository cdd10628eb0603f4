//! Warns of members without a zone among members that have one.
//!
//! Placement prefers distinct zones to even load, and a missing setting is a zone like any other. So one such node
//! beside two zones gets a replica of every key.

use torc_ring::Config;

/// The default of the `zone` setting.
const DEFAULT_ZONE: &str = "default";
/// Names in one warning, which is gossiped.
const NAMES_MAX: usize = 8;

/// Returns a warning if only some members have a zone, after any running ring change.
pub(crate) fn missing_zone_warning(config: &Config) -> Option<String> {
    let members = config.target.as_ref().unwrap_or(&config.current);
    let unzoned = members.iter().filter(|member| member.zone == DEFAULT_ZONE);
    let mut names: Vec<&str> = unzoned.map(|member| member.name.as_str()).collect();
    if names.len() == members.len() {
        return None;
    }
    names.sort_unstable();
    let first = names.first()?;
    let subject = match names.len() {
        1 => format!("{first} has"),
        ..=NAMES_MAX => format!("{} have", names.join(", ")),
        count => format!("{first} and {} more nodes have", count - 1),
    };
    Some(format!(
        "{subject} no zone, but other members do. `{DEFAULT_ZONE}` counts as a separate zone, and a \
         small zone can get a replica of every key: set --zone, and run `torc ring rezone {first} ZONE`."
    ))
}
