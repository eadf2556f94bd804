//! What is made from the tables of commands and settings: shell completions, manual pages, a configuration file.

use std::{fs, io::Write, path::Path};

use clap_complete::Shell;

use crate::{
    Failure,
    args::command,
    settings::{Profile, Settings, table::SETTINGS},
};

const CONFIG_HEAD: &str = "\
# netnode's settings. What stands behind a # holds without being said: remove the # to say otherwise.
# `netnode config check` finds mistakes. `systemctl reload netnode` brings into force what is marked as live, and
# `systemctl restart netnode` all of it; containers stay connected meanwhile.
";

pub(crate) fn completions(shell: Shell, out: &mut dyn Write) -> Result<(), Failure> {
    // Into memory first: the generator panics if it can't write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "netnode", &mut script);
    Ok(out.write_all(&script)?)
}

/// One page for each command.
pub(crate) fn man(dir: &Path, out: &mut dyn Write) -> Result<(), Failure> {
    let failed = |error| {
        Failure::new(format!("the manual pages can't be written to {}: {error}", dir.display()))
    };
    fs::create_dir_all(dir).map_err(failed)?;
    // A page has room for what the short help leaves out.
    let command = command().disable_help_subcommand(true);
    let command = command.mut_args(|arg| arg.hide_short_help(false));
    clap_mangen::generate_to(command, dir).map_err(failed)?;
    Ok(writeln!(out, "wrote the manual pages to {}", dir.display())?)
}

const MANUAL_HEAD: &str = "\
# Configuration

Each setting is a key of `/etc/netnode/netnode.toml`, an environment variable and a flag of `netnode`: `probe_period = \"1s\"`,
`NETNODE_PROBE_PERIOD=1s`, `--probe-period 1s`. Flags override variables, and these the file. Times have a unit: `ms`, `s`,
`m`, `h` or `d`.

| to | type |
| --- | --- |
| check a file | `netnode config check --config new.toml` |
| apply changes of settings marked *live* | `systemctl reload netnode` |
| apply all changes; containers stay connected | `systemctl restart netnode` |
| see what a running node uses, and who set it | `netdbctl config show` |

Defaults are those of the profile `lan`. This page is made by `netnode config manual > docs/reference/configuration.md`, and a test
compares the two.
";

/// `docs/reference/configuration.md`.
pub(crate) fn manual() -> String {
    use std::fmt::Write as _;

    let defaults = Settings::of_profile(Profile::default());
    let (mut page, mut group) = (MANUAL_HEAD.to_owned(), "");
    for setting in SETTINGS {
        if group != setting.group {
            group = setting.group;
            // Writing to a String can't fail.
            let _ = write!(page, "\n## {group}\n\n| setting | default | |\n| --- | --- | --- |\n");
        }
        let default = (setting.get)(&defaults).map_or_else(String::new, |text| format!("`{text}`"));
        let live = if setting.live { " *(live)*" } else { "" };
        let help = setting.help.replace('|', "\\|");
        let _ = writeln!(page, "| `{}` | {default} | {help}{live} |", setting.name);
    }
    page
}

/// A configuration file that says nothing yet.
pub(crate) fn config(out: &mut dyn Write) -> Result<(), Failure> {
    let defaults = Settings::of_profile(Profile::default());
    write!(out, "{CONFIG_HEAD}")?;
    let mut group = "";
    for setting in SETTINGS {
        if group != setting.group {
            group = setting.group;
            writeln!(out, "\n\n# === {group} ===")?;
        }
        let live = if setting.live { ", live" } else { "" };
        writeln!(out, "\n# {} ({}{live}).", setting.help, setting.value)?;
        match (setting.get)(&defaults) {
            Some(value) => writeln!(out, "#{} = {}", setting.name, toml::Value::String(value))?,
            None => writeln!(out, "#{} =", setting.name)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_in_docs_is_up_to_date() {
        let there = include_str!("../../docs/reference/configuration.md");
        let how = "docs/reference/configuration.md is out of date: netnode config manual > docs/reference/configuration.md";
        assert!(there == manual(), "{how}");
    }
    use crate::settings::Sources;

    #[test]
    fn the_configuration_file_has_every_setting_as_it_is_by_default() {
        let mut text = Vec::new();
        config(&mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        let read = |text: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, text).unwrap();
            let config = Some(file.path().to_owned());
            Sources { config, ..Sources::default() }.resolve().unwrap()
        };
        let untouched = read(&text);
        let said =
            |name| text.lines().filter(|line| line.starts_with(&format!("#{name} ="))).count();
        assert!(SETTINGS.iter().all(|setting| said(setting.name) == 1), "{text}");
        // As somebody does who wants to say all of it.
        let lines = text.lines().filter(|line| !line.ends_with(" ="));
        let whole: Vec<&str> = lines
            .map(|line| {
                line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line)
            })
            .collect();
        let whole = read(&whole.join("\n"));
        assert_eq!(format!("{:?}", whole.settings), format!("{:?}", untouched.settings));
        assert_ne!(whole.origin("mtu"), untouched.origin("mtu"));
    }

    #[test]
    fn completions_know_every_command_and_setting() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut script = Vec::new();
            completions(shell, &mut script).unwrap();
            let script = String::from_utf8(script).unwrap();
            for sub in command().get_subcommands() {
                assert!(script.contains(sub.get_name()), "{shell}: {}", sub.get_name());
            }
            for setting in SETTINGS {
                // fish writes long options without their dashes.
                let flag = setting.flag();
                assert!(script.contains(flag.trim_start_matches('-')), "{shell}: {flag}");
            }
        }
    }

    #[test]
    fn every_command_has_a_page_with_examples_and_the_first_has_every_setting() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("man1");
        man(&to, &mut Vec::new()).unwrap();
        let subs = command();
        let subs = subs.get_subcommands().map(|sub| format!("netnode-{}.1", sub.get_name()));
        for page in subs.chain(["netnode.1".to_owned(), "netnode-config-show.1".to_owned()]) {
            let text = fs::read_to_string(to.join(&page)).unwrap();
            assert!(text.contains("Examples:"), "{page}");
        }
        let first = fs::read_to_string(to.join("netnode.1")).unwrap();
        for setting in SETTINGS {
            assert!(first.contains(&setting.variable()), "{}", setting.name);
        }
        assert!(man(Path::new("/dev/null/x"), &mut Vec::new()).is_err());
    }
}
