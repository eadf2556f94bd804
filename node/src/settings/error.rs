//! Configuration errors, which name the setting, its source and the problem.

use std::{fmt, io, path::PathBuf};

use super::{Origin, invisible};

/// An invalid setting, with its source and an explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The setting's name as the user wrote it.
    pub setting: String,
    /// The value as the user wrote it.
    pub text: String,
    /// Where the value was specified.
    pub origin: Origin,
    /// An explanation of why the value is invalid.
    pub what: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setting, text, origin, what } = self;
        let (setting, text) = (invisible::escape(setting), invisible::escape(text));
        if text.is_empty() {
            write!(f, "{setting} ({origin}): {what}")
        } else {
            write!(f, "{setting} = {text} ({origin}): {what}")
        }
    }
}

/// A failure to load or validate the configuration.
#[derive(Debug)]
pub enum SettingsError {
    /// The file can't be read.
    Unreadable {
        /// The path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The file is not valid TOML.
    Syntax {
        /// The path of the configuration file.
        path: PathBuf,
        /// The parser's error, which includes the line.
        error: Box<toml::de::Error>,
        /// A description of the first invisible or misleading character in the invalid line, if any.
        unseen: Option<String>,
    },
    /// One or more settings are invalid.
    Problems(Vec<Problem>),
}

impl SettingsError {
    pub(crate) fn is_missing_file(&self) -> bool {
        matches!(self, Self::Unreadable { error, .. } if error.kind() == io::ErrorKind::NotFound)
    }

    /// Describes the error in one short line.
    pub(crate) fn summary(&self) -> String {
        const MAX_CHARS: usize = 300;
        let text = self.to_string();
        let line = match self {
            // The lines that follow the position quote the file.
            Self::Syntax { error, .. } => {
                format!("{}: {}", text.lines().next().unwrap_or_default(), error.message())
            }
            _ => text.replace('\n', "; "),
        };
        invisible::escape(&line).chars().take(MAX_CHARS).collect()
    }
}

impl std::error::Error for SettingsError {}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { path, error } => {
                write!(f, "failed to read the configuration file {}: {error}", path.display())
            }
            Self::Syntax { path, error, unseen } => {
                let error = error.to_string();
                write!(f, "{} is not valid TOML: {}", path.display(), error.trim_end())?;
                unseen.iter().try_for_each(|unseen| write!(f, "\n{unseen}"))
            }
            Self::Problems(problems) => {
                let lines: Vec<String> = problems.iter().map(Problem::to_string).collect();
                f.write_str(&lines.join("\n"))
            }
        }
    }
}
