//! `torc bench`: the load generator of `torc-loadtest`, its progress and its reports.

pub(crate) mod args;
mod buckets;
mod compare;
mod keys;
mod network;
mod nodes;
mod quorums;
mod report;
mod run;
mod sweep;
mod watch;

use std::process::ExitCode;

use torc_loadtest::report::Environment;

use self::args::{BenchArgs, BenchCommand};
use crate::support::{VERSION, is_light_build};

pub(crate) async fn run(args: BenchArgs) -> anyhow::Result<ExitCode> {
    if is_light_build(VERSION) && !matches!(args.command, BenchCommand::Clean(_)) {
        eprintln!(
            "warning: this is the light build of torc, which generates load several times slower than the optimized \
             one. To measure torc, run the benchmark from `make build` or `make install`."
        );
    }
    let environment = Environment::capture(VERSION);
    match args.command {
        BenchCommand::Run(args) => run::run(&args, &environment).await,
        BenchCommand::Sweep(args) => sweep::run(&args, &environment).await,
        BenchCommand::Clean(args) => keys::clean(&args).await,
        BenchCommand::Compare(args) => compare::run(&args, &environment).await,
    }
}
