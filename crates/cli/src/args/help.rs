//! The top-level help, which lists the commands in groups.

use clap::Command;

const GROUPS: [(&str, &str); 9] = [
    ("Try it", "dev lab"),
    ("Resources", "get describe apply edit delete validate explain"),
    ("Migration", "import migrate"),
    ("Troubleshooting", "check diagnose inspect plan gui"),
    ("Changes", "history diff rollback watch wait"),
    ("Operations", "cluster zone backup restore token generate"),
    ("Components", "global remote dp ingress egress"),
    ("Installation", "install uninstall"),
    ("Client", "config version completion man"),
];

/// Makes `-h` list the names in each group, and `--help` also describe each command.
pub(super) fn with_groups(command: Command) -> Command {
    let short = GROUPS.map(|(group, names)| format!("  {group:<16} {}", names.replace(' ', ", ")));
    let long = GROUPS.map(|(group, names)| {
        let commands = names.split(' ').filter_map(|name| command.find_subcommand(name));
        let lines = commands.map(|it| {
            format!("\n  {:<11} {}", it.get_name(), it.get_about().cloned().unwrap_or_default())
        });
        format!("{group}:{}", lines.collect::<String>())
    });
    command
        .help_template(
            "{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}",
        )
        .before_help(format!("Commands:\n{}", short.join("\n")))
        .before_long_help(long.join("\n\n"))
        .after_help(
            "Run `higuma --help` for descriptions, or `higuma COMMAND --help` for examples.",
        )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn every_command_is_in_a_group() {
        let root = crate::args::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let grouped = super::GROUPS.iter().flat_map(|(_, names)| names.split(' '));
        assert_eq!(
            visible.map(clap::Command::get_name).collect::<BTreeSet<_>>(),
            grouped.collect()
        );
    }
}
