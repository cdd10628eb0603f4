//! Lists the commands of `torc --help` in groups, which clap cannot do by itself.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

/// Each heading and its commands, in the order in which the README introduces them.
const GROUPS: &[(&str, &str)] = &[
    ("Demo and benchmark", "demo bench"),
    ("Key", "get put delete ls watch batch bucket"),
    ("Cluster", "serve ring upgrade config"),
    (
        "Monitoring and repair",
        "status top health verify repair rates compact",
    ),
    ("Side service", "worker autoscale"),
    ("Linearizable bucket", "incr expire lock txn"),
    (
        "Backup and migration",
        "backup restore snapshot import export changes mirror",
    ),
    ("Access", "context token auth pki"),
    ("Other", "completions man"),
];

/// Replaces the list of subcommands in the help of `cli` with [`GROUPS`].
///
/// The result marks its subcommands as hidden, so do not generate man pages or completions from it.
pub(crate) fn with_groups(cli: Command) -> Command {
    let style = *cli.get_styles().get_header();
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in GROUPS {
        let list = render_list(&cli, names);
        let _ = writeln!(
            template,
            "{style}{heading} commands:{style:#}\n{}",
            list.ansi()
        );
    }
    template.push_str("{all-args}{after-help}");
    cli.help_template(template)
        .override_usage("torc [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

/// Has clap align and wrap the descriptions of these subcommands.
fn render_list(cli: &Command, names: &str) -> StyledStr {
    let commands = names
        .split(' ')
        .filter_map(|name| cli.find_subcommand(name));
    let ordered = commands
        .enumerate()
        .map(|(position, command)| command.clone().display_order(position));
    Command::new("torc")
        .subcommands(ordered)
        .disable_help_subcommand(true)
        .help_template("{subcommands}")
        .render_help()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let cli = crate::Cli::command();
        let mut defined: Vec<_> = cli.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }
}
