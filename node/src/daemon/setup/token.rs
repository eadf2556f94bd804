//! Gets the token for `netnode join`. Unlike an argument, input stays out of `ps` and the shell's history.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use netdb::TOKEN_PREFIX;
use netnode_api::text_input;

use crate::{EXIT_USAGE, Failure};

/// Maximum number of bytes read as a token.
const MAX_TOKEN_BYTES: u64 = 4096;
/// The argument that stands for standard input.
const STDIN: &str = "-";

/// Returns the token from the command line, or else from the terminal or a pipe.
pub(super) fn obtain(argument: Option<&str>, if_needed: bool) -> Result<String, Failure> {
    if let Some(token) = argument.filter(|it| *it != STDIN) {
        return Ok(token.to_owned());
    }
    let mut input = io::stdin().lock();
    let read = if input.is_terminal() { ask(&mut input, &mut io::stderr()) } else { read(input) };
    let token = read.map_err(|error| {
        Failure::new(format!("failed to read the join token from standard input: {error}"))
    })?;
    // With `--if-needed`, a member needs no token.
    if token.is_empty() && argument.is_none() && !if_needed {
        let failure = Failure::new("no join token was entered").with_hint(
            "get it with `netdbctl token show` on a host of the cluster. In a script, pipe it into this command",
        );
        return Err(Failure { code: EXIT_USAGE, ..failure });
    }
    Ok(token)
}

/// Explains a failed join if the first argument may have been meant as a host's name.
pub(super) fn with_hint_for(argument: Option<&str>, failure: Failure) -> Failure {
    if argument.is_none_or(|it| it == STDIN || it.contains(TOKEN_PREFIX)) {
        return failure;
    }
    failure.with_hint(
        "the first argument was taken for the token. If it is a host's name, put `-` before it",
    )
}

fn ask(keyboard: &mut impl BufRead, screen: &mut impl Write) -> io::Result<String> {
    write!(screen, "Join token: ")?;
    let mut line = Vec::new();
    keyboard.take(MAX_TOKEN_BYTES).read_until(b'\n', &mut line)?;
    if !line.ends_with(b"\n") {
        writeln!(screen)?;
    }
    read(&*line)
}

fn read(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take(MAX_TOKEN_BYTES).read_to_end(&mut bytes)?;
    Ok(text_input::decode(&bytes)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_around_a_join_token_is_trimmed() {
        assert_eq!(read("  ndb1-abc\n".as_bytes()).unwrap(), "ndb1-abc");
        assert_eq!(read(&b"\xff\xfen\0\r\0\n\0"[..]).unwrap(), "n");
    }

    #[test]
    fn a_terminal_is_read_only_up_to_the_end_of_the_line() {
        let (mut keyboard, mut screen) = (" ndb1-abc \nnetdbctl status\n".as_bytes(), Vec::new());
        assert_eq!(ask(&mut keyboard, &mut screen).unwrap(), "ndb1-abc");
        assert_eq!((keyboard, &*screen), (&b"netdbctl status\n"[..], &b"Join token: "[..]));
    }
}
