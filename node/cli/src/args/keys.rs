//! Arguments of `netdbctl keys` and `netdbctl token`.

use clap::Subcommand;

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Keys {
    /// List the cluster keys on this host and show the progress of a rotation
    #[command(alias = "ls", after_help = help::KEYS)]
    List {
        #[command(flatten)]
        format: Format,
    },
    /// Replace the cluster key on all hosts
    #[command(after_help = help::KEYS)]
    Rotate {
        /// Wait until every running host uses the new key, which takes about a minute
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Print the join token
    #[command(after_help = help::TOKEN)]
    Show {
        #[command(flatten)]
        json: Json,
    },
    /// Create a new join token and revoke the current token immediately
    #[command(after_help = help::TOKEN)]
    Rotate {
        /// Time until the token expires, for example 90s, 30m, 7d or `never` (default: 24h)
        #[arg(long, value_name = "TIME", value_parser = parse_expiry)]
        expires: Option<Expiry>,
        #[command(flatten)]
        json: Json,
    },
}

/// The lifetime of a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The token expires after this many seconds.
    After(u64),
    Never,
}

fn parse_expiry(text: &str) -> Result<Expiry, String> {
    if text == "never" { Ok(Expiry::Never) } else { parse_duration_secs(text).map(Expiry::After) }
}

/// Parses a duration such as `90s` or `24h`.
pub(super) fn parse_duration_secs(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let factor = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return Err("expected a number and a unit, for example 90s, 30m, 24h or 7d".to_owned()),
    };
    let number: u64 = number.parse().map_err(|_| format!("{number:?} is not a whole number"))?;
    match number.checked_mul(factor) {
        Some(0) => Err("the duration must be greater than zero".to_owned()),
        None => Err("the duration is too long".to_owned()),
        Some(secs) => Ok(secs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_a_positive_integer_and_a_unit() {
        assert_eq!(parse_duration_secs("24h"), Ok(86_400));
        assert_eq!(parse_duration_secs("90s"), Ok(90));
        for wrong in ["24", "h", "1w", "-1s", "0s", "1.5h", "99999999999999999999s"] {
            assert!(parse_duration_secs(wrong).is_err(), "{wrong}");
        }
    }
}
