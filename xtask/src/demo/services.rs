//! The table of the demo: this machine's `/etc/services`, a few hundred real rows.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};

const PATH: &str = "/etc/services";

/// The services by `name/protocol`; the value has the port and the aliases.
pub(crate) struct Services {
    pub(crate) rows: BTreeMap<String, String>,
}

pub(crate) fn read() -> Result<Services> {
    let text = fs::read_to_string(PATH).with_context(|| {
        format!("failed to read {PATH}; on Debian, install it with `apt-get install netbase`")
    })?;
    let rows = rows(&text);
    ensure!(!rows.is_empty(), "{PATH} names no service");
    Ok(Services { rows })
}

/// Parses lines of the form `name port/protocol [aliases] [# comment]` (services(5)).
fn rows(text: &str) -> BTreeMap<String, String> {
    let row = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let (name, (port, protocol)) = (words.next()?, words.next()?.split_once('/')?);
        let value: Vec<&str> = std::iter::once(port).chain(words).collect();
        Some((format!("{name}/{protocol}"), value.join(" ")))
    };
    text.lines().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_names_ports_and_aliases_are_parsed() {
        let text = "# c\n\nhttp\t80/tcp\twww # web\ndomain 53/tcp\ndomain 53/udp\nbroken\n";
        let rows: Vec<_> = rows(text).into_iter().collect();
        let expected = [("domain/tcp", "53"), ("domain/udp", "53"), ("http/tcp", "80 www")];
        assert_eq!(rows, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
}
