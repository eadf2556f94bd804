//! Groups the commands in `netdbctl --help`, which clap can only print as one list.
//!
//! Only the help template changes. No command is hidden, so man pages and completions stay complete.

use clap::Command;

/// The commands under each heading, by their preferred name.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Common commands", &["status", "doctor", "hosts", "ps", "compose", "why", "dashboard"]),
    ("Networks and services", &["network", "service", "endpoint", "policy", "device", "ipam"]),
    (
        "Cluster management",
        &["join", "leave", "host", "token", "wireguard", "upgrade", "keys", "authority"],
    ),
    ("Monitoring and troubleshooting", &["find", "events", "dns", "lb", "top", "metrics", "stats"]),
    ("Configuration and tools", &["config", "reload", "version", "completions", "man"]),
    ("Replicated database (advanced)", &["table", "scope", "diff", "complete", "debug"]),
];

/// Adds the grouped help to the command line of `netdbctl`.
pub(crate) fn with_groups(command: Command) -> Command {
    let style = command.get_styles().get_header();
    let groups = GROUPS.map(|(heading, names)| {
        let lines: String = names.iter().filter_map(|name| line(&command, name)).collect();
        format!("{style}{heading}:{style:#}\n{lines}\n")
    });
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{style}Global options:{style:#}\n{{options}}{{after-help}}",
        groups.concat()
    );
    command.help_template(template)
}

fn line(parent: &Command, preferred_name: &str) -> Option<String> {
    let command = parent.find_subcommand(preferred_name)?;
    let mut names = command.get_name_and_visible_aliases();
    names.sort_by_key(|name| *name != preferred_name);
    let style = parent.get_styles().get_literal();
    Some(format!("  {style}{:<16}{style:#}{}\n", names.join(", "), command.get_about()?))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let command = with_groups(Args::command());
        let names = GROUPS.iter().flat_map(|(_, names)| *names);
        let mut grouped: Vec<_> =
            names.map(|name| command.find_subcommand(name).unwrap().get_name()).collect();
        let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn the_help_lists_old_command_names_as_aliases_and_fits_80_columns() {
        let help = with_groups(Args::command()).term_width(80).render_help().to_string();
        for part in ["Common commands:\n  status ", "hosts, members", "host, node", "--socket"] {
            assert!(help.contains(part), "{part}: {help}");
        }
        assert_eq!(help.lines().find(|line| line.chars().count() > 80), None);
    }
}
