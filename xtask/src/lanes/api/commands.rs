//! Reads the commands, aliases, options and arguments from the generated references. Descriptions and the names of
//! placeholders must not count, because no script depends on them.

use super::surface::Surface;

/// Adds the commands of one reference page.
pub(super) fn add_to(surface: &mut Surface, page: &str) {
    let (mut command, mut position) = ("", 0);
    for line in page.lines() {
        if let Some(heading) = heading(line) {
            (command, position) = (heading, 0);
            surface.add(parent(command), command, None);
        } else if line.starts_with("Alias: `") {
            for alias in code_spans(line) {
                surface.add(command, &format!("{} {alias}", parent(command)), None);
            }
        } else if let Some(usage) = line.strip_prefix("Usage: ") {
            surface.require(command, required(command, usage));
        } else if line.starts_with("| `") {
            let (syntax, description) = line.split_once(" | ").unwrap_or_default();
            let is_positional = !syntax.starts_with("| `-");
            position += usize::from(is_positional);
            for form in code_spans(syntax) {
                let flag = form.split([' ', '[', '=', '.']).next().unwrap_or(form);
                let name = if is_positional {
                    argument(command, position)
                } else {
                    format!("{command} {flag}")
                };
                let value = if syntax.contains('<') { "takes a value" } else { "takes no value" };
                surface.add(command, &name, (!is_positional).then(|| value.to_owned()));
                for value in values(description) {
                    surface.add(&name, &format!("{name} {value}"), None);
                }
            }
        }
    }
}

/// Adds the flags of `netnode` that the reference of settings lists, under both names if a setting has two.
pub(super) fn add_settings_to(surface: &mut Surface, page: &str) {
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let names = row.split("Also named ").filter_map(|part| code_spans(part).next());
        for name in names {
            surface.add("netnode", &format!("netnode --{}", name.replace('_', "-")), None);
        }
    }
}

fn heading(line: &str) -> Option<&str> {
    match line.strip_prefix("##") {
        Some(rest) => Some(rest.trim_start_matches('#').trim()),
        None => line.strip_prefix("# ")?.strip_suffix(" command reference"),
    }
}

/// The options and arguments that a usage line shows outside brackets and groups of alternatives.
fn required(command: &str, usage: &str) -> Vec<String> {
    let (mut names, mut position) = (Vec::new(), 0);
    let mut words = usage.split(' ');
    while let Some(word) = words.next() {
        if word.starts_with("--") {
            names.push(format!("{command} {word}"));
            words.next();
        } else if word.starts_with('<') && !word.starts_with("<-") && !word.contains("|-") {
            position += 1;
            names.push(argument(command, position));
        }
    }
    names
}

fn values(description: &str) -> impl Iterator<Item = &str> {
    let (_, rest) = description.split_once(". Values: ").unwrap_or_default();
    code_spans(rest.split(". ").next().unwrap_or(rest))
}

fn argument(command: &str, position: usize) -> String {
    format!("{command} ARGUMENT{position}")
}

fn parent(command: &str) -> &str {
    command.rsplit_once(' ').unwrap_or_default().0
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use super::{super::surface::assert_breaks, *};

    const CLI: &str = include_str!("../../../../docs/reference/cli.md");
    const SETTINGS: &str = include_str!("../../../../docs/reference/configuration.md");

    // The real pages are the samples, so that a change of their layout can't disable the check.
    #[test]
    fn breaking_changes_of_commands_are_found() {
        let find = "Usage: netdbctl find [OPTIONS] <NAME|ADDRESS|PORT>";
        let cases: &[(&str, &str, &[&str])] = &[
            ("## netdbctl members\n", "## netdbctl machines\n", &["netdbctl members"]),
            ("# netdbctl device add\n", "# netdbctl device new\n", &["netdbctl device add"]),
            ("Alias: `hosts`.", "", &["netdbctl hosts"]),
            ("| `--timeout <SECONDS>`", "| `--wait <SECONDS>`", &["netdbctl --timeout"]),
            ("| `--timeout <SECONDS>`", "| `--timeout`", &["netdbctl --timeout"]),
            ("| `-V`, `--version`", "| `--version`", &["netdbctl -V"]),
            ("`auto`, `always`, `never`", "`auto`, `never`", &["netdbctl --color always"]),
            ("| `<NAME\\|ADDRESS\\|PORT>` |", "|", &["netdbctl find ARGUMENT1"]),
            (find, &format!("{find} <HOST>"), &["netdbctl find ARGUMENT2"]),
            (find, &format!("{find} --host <HOST>"), &["netdbctl find --host"]),
            (find, "Usage: netdbctl find [OPTIONS] [TEXT] [HOST]", &[]),
            (
                "| `--timeout <SECONDS>` | ",
                "| `--new` | New |\n| `--timeout <TIME>` | Reworded",
                &[],
            ),
        ];
        assert_breaks(CLI, add_to, cases);
    }

    #[test]
    fn removed_settings_are_found() {
        let cases: &[(&str, &str, &[&str])] = &[
            ("| `state_dir` |", "| `directory` |", &["netnode --state-dir"]),
            ("Also named `give_up_after`", "", &["netnode --give-up-after"]),
        ];
        assert_breaks(SETTINGS, add_settings_to, cases);
    }
}
