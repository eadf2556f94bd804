//! Reads the configuration file: flat TOML, one key per setting.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    ops::Range,
    path::Path,
};

use netnode_api::text_input;
use serde::Deserialize as _;
use strsim::levenshtein;
use toml::{
    Spanned, Value,
    de::{DeString, DeTable, ValueDeserializer},
};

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
    let content = read_text(path)?;
    let values: BTreeMap<Spanned<String>, Value> = toml::from_str(&content).map_err(|error| {
        let line = error.span().and_then(|at| content.lines().nth(line_number(&content, at) - 1));
        let unseen = line.and_then(invisible::describe_in_line);
        SettingsError::Syntax { path: path.into(), error: Box::new(error), unseen }
    })?;
    let given = assignments((path, &content), values, problems);
    Ok((content, given))
}

/// Returns the assignments that are legible in a file with mistakes.
pub(super) fn salvage(path: &Path) -> Vec<Assignment> {
    let content = read_text(path).unwrap_or_default();
    let (table, errors) = DeTable::parse_recoverable(&content);
    let errors: Vec<_> = errors.iter().filter_map(toml::de::Error::span).collect();
    // The parser guesses what a malformed line means, and keeps the first of two lines with one key.
    let is_intact = |key: &Spanned<DeString<'_>>, value: Range<usize>| {
        let rest = content.get(value.end..).unwrap_or_default();
        let lines = key.span().start..=value.end + rest.find('\n').unwrap_or(rest.len());
        errors.iter().all(|at| {
            let quoted = content.get(at.clone()).unwrap_or_default().trim_matches(['"', '\'']);
            !lines.contains(&at.start) && quoted != key.get_ref()
        })
    };
    let intact = table.into_inner().into_iter().filter(|(key, value)| is_intact(key, value.span()));
    let values = intact.filter_map(|(key, value)| {
        let value = Value::deserialize(ValueDeserializer::from(value)).ok()?;
        Some((Spanned::new(key.span(), key.into_inner().into_owned()), value))
    });
    assignments((path, &content), values.collect(), &mut Vec::new())
}

fn read_text(path: &Path) -> Result<String, SettingsError> {
    let unreadable = |error| SettingsError::Unreadable { path: path.into(), error };
    let mut content = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut content).map_err(unreadable)?;
    if content.len() as u64 > MAX_FILE_BYTES {
        let what = format!("the file is larger than {MAX_FILE_BYTES} bytes");
        return Err(unreadable(io::Error::other(what)));
    }
    Ok(normalise_line_endings(&text_input::decode(&content).map_err(unreadable)?))
}

fn assignments(
    (path, content): (&Path, &str),
    values: BTreeMap<Spanned<String>, Value>,
    problems: &mut Vec<Problem>,
) -> Vec<Assignment> {
    let mut given = Vec::new();
    for (key, value) in values {
        let line = line_number(content, key.span());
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
            let or_list = if setting.is_list { ", or an array of these values" } else { "" };
            let what = format!("expected a string or an integer{or_list}");
            problems.push(Problem { setting: key, text: value.to_string(), origin, what });
        }
    }
    given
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
        // An empty text would select the default instead.
        Value::Array(items) if items.is_empty() && setting.value.ends_with("|none") => {
            Some("none".to_owned())
        }
        Value::Array(items) if setting.is_list => {
            Some(items.iter().map(text).collect::<Option<Vec<_>>>()?.join(","))
        }
        // A TOML table holds labels, and becomes a list of `NAME=VALUE` pairs.
        Value::Table(items) if setting.is_list => {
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
