//! The commands of a fix, which run without a shell, and their equivalent in shell syntax.

use alloc::{format, string::String, vec::Vec};
use core::fmt;

/// A program's name and its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arguments(Vec<String>);

/// One step of a fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Runs a command.
    Run(Arguments),
    /// Runs the second command if the first fails.
    Unless(Arguments, Arguments),
    /// Runs the second command once for each word that the first prints, with that word as its last argument.
    ForEach(Arguments, Arguments),
}

impl Arguments {
    /// Splits a line at its spaces. Names in the line must be plain words.
    pub fn split(line: &str) -> Self {
        Self(line.split_ascii_whitespace().map(Into::into).collect())
    }

    /// Appends one argument.
    #[must_use]
    pub fn with(mut self, argument: &str) -> Self {
        self.0.push(argument.into());
        self
    }

    /// The program's name, followed by the arguments.
    pub fn words(&self) -> &[String] {
        &self.0
    }
}

impl fmt::Display for Arguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.,/=+".contains(c);
        let quote = |word: &String| {
            if word.chars().all(is_plain) {
                word.clone()
            } else {
                format!("'{}'", word.replace('\'', r"'\''"))
            }
        };
        f.write_str(&self.0.iter().map(quote).collect::<Vec<_>>().join(" "))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Run(command) => command.fmt(f),
            Self::Unless(test, command) => write!(f, "({test} >/dev/null 2>&1 || {command})"),
            Self::ForEach(list, command) => write!(f, "{list} | xargs -rn1 {command}"),
        }
    }
}
