//! Parses the numbers of the command line. Refuses what is out of range and never adjusts it.

use std::{str::FromStr, time::Duration};

use netdb_gossip_core::time::Time;
use netdb_sim::scenario::FEWEST;

/// The maximum number of hosts: such a run takes some 30 GB of memory.
const MAX_HOSTS: usize = 20_000;
/// The longest delay of a link.
const MAX_DELAY: Duration = Duration::from_mins(1);

/// Parses a host count.
pub(super) fn hosts(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(few) if few < FEWEST => Err(format!("scenarios need at least {FEWEST} hosts")),
        Ok(many) if many > MAX_HOSTS => Err(format!("scenarios support at most {MAX_HOSTS} hosts")),
        Ok(hosts) => Ok(hosts),
        Err(_) => Err("expected a number of hosts".into()),
    }
}

/// Parses a positive count.
pub(super) fn one_or_more<T: FromStr + PartialOrd + Default>(text: &str) -> Result<T, String> {
    let number = text.parse().ok().filter(|number| *number > T::default());
    number.ok_or_else(|| "expected 1 or more".into())
}

/// Parses a percentage from 0 to 100.
pub(super) fn percent(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=100.0).contains(share));
    share.ok_or_else(|| "expected 0 to 100".into())
}

/// Parses a link delay in milliseconds.
pub(super) fn delay(text: &str) -> Result<f64, String> {
    let longest = MAX_DELAY.as_secs_f64() * 1000.0;
    let delay = text.parse().ok().filter(|delay| (0.0..=longest).contains(delay));
    delay.ok_or_else(|| format!("expected 0 to {longest} milliseconds"))
}

/// Parses a host index, written as `n3` or `3`.
pub(super) fn host(text: &str) -> Result<usize, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    digits.parse().map_err(|_| "expected a host name such as n0 or n1".into())
}

/// Parses a virtual time in seconds.
pub(super) fn moment(text: &str) -> Result<Time, String> {
    let seconds: f64 = text.parse().map_err(|_| "expected a number of seconds")?;
    let span = Duration::try_from_secs_f64(seconds).map_err(|what| what.to_string())?;
    Ok(Time(0) + span)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_numbers_are_rejected_instead_of_clamped() {
        assert_eq!(hosts("25"), Ok(25));
        assert_eq!(hosts("1").unwrap_err(), "scenarios need at least 2 hosts");
        assert!(hosts("999999999").is_err() && hosts("-1").is_err() && hosts("many").is_err());
        assert_eq!(one_or_more("1"), Ok(1_u64));
        assert!(one_or_more::<u64>("0").is_err() && one_or_more::<usize>("1.5").is_err());
        assert_eq!(percent("0.5"), Ok(0.5));
        assert!(percent("150").is_err() && percent("-1").is_err() && percent("NaN").is_err());
        assert_eq!(delay("20"), Ok(20.0));
        assert!(delay("60001").is_err() && delay("inf").is_err());
        assert_eq!((host("n12"), host("12")), (Ok(12), Ok(12)));
        assert!(host("node3").is_err() && host("-1").is_err());
        assert!(moment("-1").is_err() && moment("soon").is_err() && moment("1e300").is_err());
    }
}
