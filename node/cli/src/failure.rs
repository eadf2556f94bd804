//! Errors of commands: their text, and the exit codes for scripts.

use std::io::{self, Write};

use netnode_api::{client::ClientError, error::Code};

use crate::{
    terminal::{Terminal, Tone},
    text,
};

/// The exit codes of `netdbctl`.
pub mod exit {
    /// The command succeeded.
    pub const OK: u8 = 0;
    /// The command failed for a reason that has no specific code.
    pub const FAILED: u8 = 1;
    /// The command line is wrong.
    pub const USAGE: u8 = 2;
    /// There is no such row, network or member.
    pub const NOT_FOUND: u8 = 3;
    /// The daemon does not answer, or is just starting or stopping.
    pub const UNREACHABLE: u8 = 4;
    /// The object already exists, or a conflicting operation is in progress.
    pub const CONFLICT: u8 = 5;
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    NotFound(String),
    /// The daemon shut down gracefully during a streaming command.
    #[error("netnode is stopping")]
    Stopped,
    #[error("{0}")]
    Failed(String),
    #[error("failed to write the output: {0}")]
    Output(io::Error),
    /// `diff` found differences and has already printed them, so this failure only sets the exit code.
    #[error("the hosts have different data")]
    Differs,
    /// `doctor` or `why` found faults and has already printed them, so this failure only sets the exit code.
    #[error("faults were found")]
    Faults,
    /// `diff` could not complete the comparison.
    #[error("{0}")]
    DiffFailed(Box<Self>),
    /// Standard output is a broken pipe, because the reading process has closed it.
    #[error("the output was closed")]
    Closed,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::Closed,
            _ => Self::Output(error),
        }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        io::Error::from(error).into()
    }
}

impl Failure {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Client(error) => error.hint(),
            Self::DiffFailed(failure) => failure.hint(),
            _ => None,
        }
    }

    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Client(error) => exit_code(error),
            // Like diff(1), `diff` exits with 2 for any error.
            Self::Usage(_) | Self::DiffFailed(_) => exit::USAGE,
            Self::NotFound(_) => exit::NOT_FOUND,
            Self::Stopped => exit::UNREACHABLE,
            Self::Failed(_) | Self::Output(_) | Self::Differs | Self::Faults => exit::FAILED,
            Self::Closed => exit::OK,
        }
    }

    /// Prints the error and its hint. A closed pipe and results that are already printed produce no message.
    pub(crate) fn report(&self, to: &mut dyn Write, terminal: Terminal) -> io::Result<()> {
        if matches!(self, Self::Closed | Self::Differs | Self::Faults) {
            return Ok(());
        }
        let color = terminal.err_color;
        let message = escape_lines(&self.to_string());
        writeln!(to, "netdbctl: {} {message}", Tone::Bad.paint("error:", color))?;
        let Some(hint) = self.hint() else { return Ok(()) };
        writeln!(to, "  {} {}", Tone::Heading.paint("hint:", color), escape_lines(&hint))
    }
}

/// Escapes control characters except newlines, because a message can quote untrusted text.
fn escape_lines(message: &str) -> String {
    message.split('\n').map(text::escape_controls).collect::<Vec<_>>().join("\n")
}

fn exit_code(error: &ClientError) -> u8 {
    match error {
        ClientError::Unreachable { .. } | ClientError::TimedOut(_) | ClientError::Broken(_) => {
            exit::UNREACHABLE
        }
        ClientError::NotUnderstood(_) => exit::FAILED,
        ClientError::Refused(problem) => match problem.code {
            Code::Invalid => exit::USAGE,
            Code::NotFound | Code::NotAttached => exit::NOT_FOUND,
            Code::Exists | Code::Conflict => exit::CONFLICT,
            Code::Starting | Code::Stopping | Code::Unreachable => exit::UNREACHABLE,
            Code::Reserved
            | Code::TooLarge
            | Code::Full
            | Code::Storage
            | Code::Internal
            | Code::Unknown => exit::FAILED,
        },
    }
}

#[cfg(test)]
mod tests {
    use netnode_api::error::Problem;

    use super::*;

    #[test]
    fn failure_prints_message_and_hint_and_sets_the_exit_code() {
        let problem = Problem::new(Code::NotAttached, "this node is not attached to network blue")
            .with_hint("netdbctl scope attach blue");
        let failure = Failure::from(ClientError::Refused(problem));
        let mut output = Vec::new();
        failure.report(&mut output, Terminal::default()).unwrap();
        let expected = "netdbctl: error: this node is not attached to network blue\n  \
                        hint: netdbctl scope attach blue\n";
        assert_eq!(String::from_utf8(output).unwrap(), expected);
        assert_eq!(failure.code(), exit::NOT_FOUND);
    }

    #[test]
    fn control_characters_in_errors_are_escaped() {
        let failure = Failure::Failed("a\u{9b}2J\u{1b}[31m\nb".to_owned());
        let mut output = Vec::new();
        failure.report(&mut output, Terminal::default()).unwrap();
        let expected = "netdbctl: error: a\\u{9b}2J\\u{1b}[31m\nb\n";
        assert_eq!(String::from_utf8(output).unwrap(), expected);
    }

    #[test]
    fn broken_pipe_exits_successfully_without_output() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        let mut output = Vec::new();
        failure.report(&mut output, Terminal::default()).unwrap();
        assert!(output.is_empty());
        assert_eq!(failure.code(), exit::OK);
    }
}
