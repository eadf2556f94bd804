//! Reads the environment of the systemd unit, so that benchmarks run the daemon as an installation does.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use xtask::shell::root;

/// The unit in the package.
pub(super) const PACKAGED: &str = "node/package/netnode.service";

/// The variables that a unit sets, except for netnode's own settings, which name paths of the real host.
pub(super) fn environment(unit: &Path) -> Result<Vec<(String, String)>> {
    let read = || parse(&fs::read_to_string(root().join(unit))?);
    read().with_context(|| format!("failed to read the environment of {}", unit.display()))
}

fn parse(unit: &str) -> Result<Vec<(String, String)>> {
    let lines = unit.lines().filter_map(|line| line.strip_prefix("Environment="));
    let variable = |word: &str| {
        ensure!(!word.contains(['"', '\'', '\\', '%']), "write `{word}` without quotes or escapes");
        let (name, value) = word.split_once('=').with_context(|| format!("`{word}` lacks `=`"))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    lines
        .flat_map(str::split_whitespace)
        .filter(|word| !word.starts_with("NETNODE_"))
        .map(variable)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_of_a_unit_is_read_without_netnode_settings() {
        let unit = "#Environment=A=1\nEnvironment=B=x=1:y=2 NETNODE_C=3\nEnvironment=D=4\n";
        let expected =
            [("B", "x=1:y=2"), ("D", "4")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(parse(unit).unwrap(), expected);
        assert!(parse("Environment=\"A=1\"").is_err());
        environment(PACKAGED.as_ref()).unwrap();
    }
}
