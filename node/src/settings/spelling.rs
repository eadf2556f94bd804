//! Finds values that parse, but don't do what they say. A daemon must still start with them, and must not guess their
//! meaning: a corrected label could open a published port.

use super::table::Setting;

/// Describes what is wrong with a value, and gives the accepted spelling.
pub(super) fn mistake(setting: &Setting, text: &str) -> Option<String> {
    match (setting.name, setting.value) {
        ("docker_engine", _) => in_path(without_unix_scheme(text)),
        (_, "PATH") => in_path(text),
        ("labels", _) => in_labels(text),
        ("log_level", _) => in_log_level(text),
        _ => None,
    }
}

/// Rewrites a range from the library, such as "none, or at least 1 min", as a setting spells it.
pub(super) fn of_range(range: &str) -> String {
    let spell = |word| match word {
        "ms" => word.to_owned(),
        "s" | "h" | "min" | "day" | "days" => word.chars().take(1).collect(),
        "min," => "m,".to_owned(),
        "none," => " never,".to_owned(),
        _ => format!(" {word}"),
    };
    range.split(' ').map(spell).collect::<String>().trim_start().to_owned()
}

/// Accepts a socket as `DOCKER_HOST` spells it.
pub(super) fn without_unix_scheme(text: &str) -> &str {
    text.strip_prefix("unix://").filter(|it| it.starts_with('/')).unwrap_or(text)
}

fn in_path(text: &str) -> Option<String> {
    if text.trim() != text {
        Some(format!("the spaces are part of the path; write {}", text.trim()))
    } else if let Some((scheme, path)) = text.split_once(":/") {
        let path = path.strip_prefix('/').unwrap_or(path);
        let example = if path.starts_with('/') { path } else { "a full path on this host" };
        Some(format!("this is not a path, because it starts with `{scheme}:`; write {example}"))
    } else {
        let is_for_shell = text.starts_with(['~', '$']);
        is_for_shell.then(|| "netnode doesn't expand `~` or variables; write the full path".into())
    }
}

fn in_labels(text: &str) -> Option<String> {
    let has_space = |label: &&str| {
        let (name, value) = label.split_once('=').unwrap_or((label, ""));
        name.contains(char::is_whitespace)
            || value.starts_with(char::is_whitespace)
            || (value.contains(char::is_whitespace) && value.contains('='))
    };
    let label = text.split(',').map(str::trim).find(has_space)?;
    Some(format!(
        "`{label}` is one label that contains its spaces; write labels as edge,zone=a. The services that select a \
         corrected label then open their ports on this host"
    ))
}

/// `tracing` takes an unknown level in a list for the name of a target.
fn in_log_level(text: &str) -> Option<String> {
    let is_typo = |word: &&str| {
        let is_close = |level| strsim::osa_distance(&word.to_ascii_lowercase(), level) <= 1;
        word.parse::<tracing::level_filters::LevelFilter>().is_err()
            && super::text::LOG_LEVELS.into_iter().chain(["warning"]).any(is_close)
    };
    let word = text.split(',').map(str::trim).find(is_typo)?;
    Some(format!("`{word}` is not a level; write one of {}", super::text::LOG_LEVELS.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::table::find;

    #[test]
    fn a_value_that_would_not_work_gets_its_accepted_spelling() {
        for (name, text, advice) in [
            ("docker_engine", "unix:///run/docker.sock", ""),
            ("docker_engine", "tcp://127.0.0.1:2375", "write a full path on this host"),
            ("docker_engine", "unix:/run/docker.sock", "write a full path"),
            ("docker_engine", "unix://run/docker.sock", "write a full path"),
            ("docker_plugin", "unix:///run/a.sock", "write /run/a.sock"),
            ("socket", "/run/a.sock ", "write /run/a.sock"),
            ("state_dir", "~/netnode", "full path"),
            ("state_dir", "/srv/net node", ""),
            ("labels", "edge , site=New York", ""),
            ("labels", "zone = a", "edge,zone=a"),
            ("labels", "edge zone=a", "edge,zone=a"),
            ("labels", "zone=a rack=1", "edge,zone=a"),
            ("log_level", "warning,netdb=debug", "`warning` is not a level"),
            ("log_level", "WARN,netdb,foca=debug", ""),
        ] {
            let found = mistake(find(name).unwrap(), text).unwrap_or_default();
            assert!(
                found.contains(advice) && found.is_empty() == advice.is_empty(),
                "{text}: {found}"
            );
        }
    }
}
