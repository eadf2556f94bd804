//! Reads the configuration file: flat TOML, one key per setting.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    ops::Range,
    path::Path,
};

use netnode_api::text_input;
use strsim::levenshtein;
use toml::{Spanned, Value};

use super::{
    Assignment, Origin, Problem, SettingsError, invisible,
    table::{self, SETTINGS, Setting},
};

/// Maximum size of a configuration file, in bytes.
pub(super) const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns the file's text and its assignments. Invalid keys and values are added to `problems`.
pub(super) fn read(
    path: &Path,
    problems: &mut Vec<Problem>,
) -> Result<(String, Vec<Assignment>), SettingsError> {
    let unreadable = |error| SettingsError::Unreadable { path: path.into(), error };
    let unusable = |what: String| unreadable(io::Error::other(what));
    let mut content = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut content).map_err(unreadable)?;
    if content.len() as u64 > MAX_FILE_BYTES {
        return Err(unusable(format!("the file is larger than {MAX_FILE_BYTES} bytes")));
    }
    let content = text_input::decode(&content).map_err(unreadable)?;
    let content = normalise_line_endings(&content);
    let values: BTreeMap<Spanned<String>, Value> = toml::from_str(&content).map_err(|error| {
        let line = error.span().and_then(|at| content.lines().nth(line_number(&content, at) - 1));
        let unseen = line.and_then(invisible::describe_in_line);
        SettingsError::Syntax { path: path.into(), error: Box::new(error), unseen }
    })?;
    let mut given = Vec::new();
    for (key, value) in values {
        let line = line_number(&content, key.span());
        let origin = Origin::File { path: path.display().to_string(), line };
        let key = key.into_inner();
        let Some(setting) = table::find(&key) else {
            let what = unknown_key_message(&key);
            problems.push(Problem { setting: key, text: String::new(), origin, what });
            continue;
        };
        if let Some(text) = to_flag_syntax(setting, &value) {
            given.push(Assignment { setting, name: key, text, origin });
        } else {
            let or_list = if setting.is_list() { ", or an array of these values" } else { "" };
            let what = format!("expected a string or an integer{or_list}");
            problems.push(Problem { setting: key, text: value.to_string(), origin, what });
        }
    }
    Ok((content, given))
}

fn line_number(content: &str, span: Range<usize>) -> usize {
    content.as_bytes().iter().take(span.start).filter(|byte| **byte == b'\n').count() + 1
}

/// Replaces bare carriage returns, which some editors write and TOML rejects. Byte offsets are preserved.
fn normalise_line_endings(content: &str) -> String {
    let parts: Vec<String> = content.split("\r\n").map(|part| part.replace('\r', "\n")).collect();
    parts.join("\r\n")
}

/// Converts a TOML value to the syntax of the equivalent flag.
fn to_flag_syntax(setting: &Setting, value: &Value) -> Option<String> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        _ => None,
    };
    match value {
        Value::Boolean(on) if setting.is_switch() => Some(on.to_string()),
        Value::Array(items) if setting.is_list() => {
            Some(items.iter().map(text).collect::<Option<Vec<_>>>()?.join(","))
        }
        // A TOML table holds labels, and becomes a list of `NAME=VALUE` pairs.
        Value::Table(items) if setting.is_list() => {
            let item = |(name, value): (&String, &Value)| Some(format!("{name}={}", text(value)?));
            Some(items.iter().map(item).collect::<Option<Vec<_>>>()?.join(","))
        }
        value => text(value),
    }
}

fn unknown_key_message(key: &str) -> String {
    let nearest =
        SETTINGS.iter().flat_map(Setting::names).map(|name| (levenshtein(key, name), name)).min();
    match nearest {
        Some((distance, name)) if distance <= 3 => {
            format!("unknown setting; did you mean {name}?")
        }
        _ => "unknown setting; run `netnode --help-all` to list all settings".to_owned(),
    }
}
