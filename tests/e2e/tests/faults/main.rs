//! Crashes, partitions, full disks and power cuts, with checked histories.

mod carts;
mod change_logs;
mod changes;
mod chaos;
mod clocks;
mod costs;
mod counters;
mod crowds;
mod damage;
mod disk_full;
mod disk_space;
mod failures;
mod hangs;
mod hints;
mod lag;
mod large_nodes;
mod linearizable;
mod mirror;
mod operator_errors;
mod power_loss;
mod regions;
mod settings;
mod sickness;
mod slow_disk;
mod transactions;
mod zones;
