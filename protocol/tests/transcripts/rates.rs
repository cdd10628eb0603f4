//! The rates of background work.

use crate::nodes::{A, B, C, Cluster, Tune};
use torc_protocol::shard_io::{Input, View};
use torc_protocol::time::SECOND;
use torc_ring::rates::Rate;
use torc_ring::{ConfigError, Feature};

const KEYS: usize = 1_024;
/// An eighth of the missed data.
const RATE: u64 = 512 << 10;

/// Returns a cluster in which C has missed 4 MiB, for which A holds hints.
fn with_hints(tune: Tune) -> Cluster {
    let mut cluster = Cluster::with(3, tune);
    cluster.believe_dead(A, &[C]);
    cluster.isolate(C);
    for number in 0..KEYS {
        cluster.write(A, &number.to_be_bytes(), &[7; 4 << 10]);
    }
    cluster.advance(2 * SECOND);
    assert_eq!(cluster.hints_waiting(A), KEYS as u64);
    cluster.heal();
    cluster.believe_dead(A, &[]);
    cluster
}

/// Returns a cluster in which C lacks 4 MiB, and only C knows that it must compare.
fn with_gap(tune: Tune) -> Cluster {
    let mut cluster = Cluster::with(3, tune);
    let record = cluster.record(1, &[7; 4 << 10]);
    for number in 0..KEYS {
        for id in [A, B] {
            cluster.plant(id, &number.to_be_bytes(), record.clone());
        }
    }
    cluster.repair();
    cluster.input(C, Input::Repair);
    cluster
}

/// Returns the whole seconds until C has all keys.
fn seconds_to_catch_up(mut cluster: Cluster) -> u64 {
    let seconds = (1..100).find(|_| {
        cluster.advance(SECOND);
        cluster.records(C).len() == KEYS
    });
    seconds.expect("C catches up")
}

#[test]
fn only_a_default_hint_rate_rises() {
    let set = with_hints(|_, settings| settings.hint_rate = RATE);
    assert!(seconds_to_catch_up(set) >= 8);
    let default = with_hints(|_, it| (it.hint_rate, it.raises_hint_rate) = (RATE, true));
    assert!(seconds_to_catch_up(default) <= 2);
}

#[test]
fn only_a_default_repair_rate_rises_on_both_sides() {
    let default = with_gap(|_, it| (it.repair_rate, it.raises_repair_rate) = (RATE / 4, true));
    let set_on_servers =
        with_gap(|id, it| (it.repair_rate, it.raises_repair_rate) = (RATE / 4, id == C));
    let set_on_fetcher =
        with_gap(|id, it| (it.repair_rate, it.raises_repair_rate) = (RATE / 4, id != C));
    let seconds = [default, set_on_servers, set_on_fetcher].map(seconds_to_catch_up);
    assert!(seconds[1] >= 16 && seconds[2] >= 28, "{seconds:?}");
    assert!(2 * seconds[0] < seconds[1], "{seconds:?}");
}

#[test]
fn rate_in_the_config_replaces_the_setting_at_once() {
    let slow_hints = with_hints(|_, settings| settings.hint_rate = 1);
    let slow_repair = with_gap(|_, settings| settings.repair_rate = 1);
    for (mut cluster, rate) in [(slow_hints, Rate::Hints), (slow_repair, Rate::AntiEntropy)] {
        cluster.advance(5 * SECOND);
        let config = &cluster.view(A).config;
        let mut extensions = config.extensions.clone();
        extensions.rates.set(rate, Some(64 << 20));
        let view = View::new(config.with_extensions(extensions));
        assert!(cluster.records(C).len() < KEYS / 2);
        for id in [A, B, C] {
            cluster.apply_view(id, &view);
        }
        assert!(seconds_to_catch_up(cluster) <= 6, "{rate:?}");
    }
}

#[test]
fn config_holds_only_valid_rates_and_only_after_the_upgrade() {
    let mut config = Cluster::new(3).view(A).config.clone();
    config.cluster_version = Feature::LargeNodes.version();
    config.extensions.rates.set(Rate::Hints, Some(0));
    assert!(config.validate().is_err());
    config.extensions.rates.set(Rate::Hints, Some(1_024));
    assert_eq!(config.validate(), Ok(()));
    config.cluster_version = Feature::SiblingCopies.version();
    assert!(matches!(
        config.validate(),
        Err(ConfigError::NotFinalized(_))
    ));
}
