//! The host's resolvers from its `resolv.conf`, and the `resolv.conf` of a sandbox.
//!
//! Sockets to the resolvers are opened in the host's network namespace, so a loopback address means the
//! host's: the stub of systemd-resolved at 127.0.0.53 works as it is. Only addresses that lead back to
//! this server have to be left out.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6},
};

use crate::limits::{MAX_KEPT, MAX_UPSTREAMS};

/// The port of DNS (RFC 1035, 4.2).
const PORT: u16 = 53;
/// The option for the number of dots from which a name is tried before the search list.
const NDOTS: &str = "ndots:";

/// The name servers of a `resolv.conf` in order, without repetitions and without those that `is_ours`.
///
/// Unreadable lines are skipped, as the C library does. `scope` returns the index of an interface by
/// name, for addresses such as `fe80::1%eth0`; an address with an unknown interface is left out.
pub fn upstreams(
    text: &str,
    is_ours: impl Fn(IpAddr) -> bool,
    scope: impl Fn(&str) -> Option<u32>,
) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for line in text.lines() {
        let (keyword, mut words) = split(line);
        if keyword != "nameserver" {
            continue;
        }
        let Some(address) = words.next().and_then(|word| address(word, &scope)) else { continue };
        if !is_ours(address.ip()) && !found.contains(&address) && found.len() < MAX_UPSTREAMS {
            found.push(address);
        }
    }
    found
}

/// The `resolv.conf` of a sandbox whose server is at `at`, on a host with the file `host`; names in the
/// tables end with `domain`.
///
/// The host's search list and options are copied, up to [`MAX_KEPT`] bytes. Our own domain is searched
/// first, so that no name in the host's domains hides a container. Without a search list, names are
/// tried as they are (`ndots:0`, as in Docker); with one, that option would keep musl from searching at
/// all.
pub fn of_sandbox(host: &str, at: IpAddr, domain: &str) -> String {
    let mut text =
        format!("# What was here before comes back when netnode lets go.\nnameserver {at}\n");
    let (mut left, mut has_ndots) = (MAX_KEPT, false);
    let (mut searched, mut options) = (search_list(host), String::new());
    for line in host.lines() {
        let (keyword, mut words) = split(line);
        if keyword == "options" && line.len() < left {
            left -= line.len() + 1;
            has_ndots |= words.any(|word| word.starts_with(NDOTS));
            options.push_str(line.trim_ascii());
            options.push('\n');
        }
    }
    // systemd-resolved writes "." for an empty search list, and musl resolves nothing with that.
    searched.retain(|name| *name != "." && *name != domain);
    searched.retain(|name| {
        let fits = name.len() < left;
        left -= if fits { name.len() + 1 } else { 0 };
        fits
    });
    if !searched.is_empty() {
        searched.insert(0, domain);
        // Writing to a String can't fail.
        let _ = writeln!(text, "search {}", searched.join(" "));
    }
    text.push_str(&options);
    if searched.is_empty() && !has_ndots {
        text.push_str("options ndots:0\n");
    }
    text
}

/// The search list of a `resolv.conf`, in lower case and without trailing dots.
pub fn search_domains(text: &str) -> Vec<String> {
    let domains = search_list(text).into_iter().map(|domain| domain.trim_end_matches('.'));
    domains.filter(|domain| !domain.is_empty()).map(str::to_ascii_lowercase).collect()
}

/// The last line counts, and "domain" is a search list with one entry (resolv.conf(5)).
fn search_list(text: &str) -> Vec<&str> {
    let last = text.lines().rev().find_map(|line| match split(line) {
        ("search", words) => Some(words.collect()),
        ("domain", words) => Some(words.take(1).collect()),
        _ => None,
    });
    last.unwrap_or_default()
}

/// The keyword of a line, and its arguments. An indented line has no keyword: the C libraries ignore
/// it.
fn split(line: &str) -> (&str, impl Iterator<Item = &str>) {
    let mut words = line.split(|c: char| c.is_ascii_whitespace());
    (words.next().unwrap_or_default(), words.filter(|word| !word.is_empty()))
}

fn address(word: &str, scope: impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    let Some((address, interface)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse().ok()?, PORT));
    };
    let address: Ipv6Addr = address.parse().ok()?;
    let scope = interface.parse().ok().or_else(|| scope(interface))?;
    Some(SocketAddrV6::new(address, PORT, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<String> {
        let ours = |address: IpAddr| address.to_string() == "127.0.0.11";
        let scope = |name: &str| (name == "eth0").then_some(7);
        upstreams(text, ours, scope).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn name_servers_are_read_in_their_order() {
        let text = "\
# nameserver 1.1.1.1
domain example.org
nameserver\t127.0.0.53
nameserver 127.0.0.11
nameserver 2001:db8::1 # with words behind
options edns0
nameserver 127.0.0.53
nameserver fe80::1%eth0
nameserver fe80::1%gone
nameserver fe80::2%3
nameserver ten
nameserver
 nameserver 10.0.0.1
";
        assert_eq!(
            read(text),
            ["127.0.0.53:53", "[2001:db8::1]:53", "[fe80::1%7]:53", "[fe80::2%3]:53"]
        );
        assert!(read("").is_empty());
    }

    #[test]
    fn those_beyond_the_bound_are_left_out() {
        let line = |n| format!("nameserver 10.0.0.{n}");
        let lines: Vec<String> = (0..=MAX_UPSTREAMS).map(line).collect();
        assert_eq!(read(&lines[..MAX_UPSTREAMS].join("\n")).len(), MAX_UPSTREAMS);
        assert_eq!(read(&lines.join("\n")).len(), MAX_UPSTREAMS);
    }

    fn of(host: &str) -> Vec<String> {
        let text = of_sandbox(host, [127, 0, 0, 11].into(), "our.internal");
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn a_sandbox_searches_as_its_host_does_and_asks_us_alone() {
        let host = "\
# search commented.example
nameserver 192.0.2.1
domain old.example
search example.org\tcorp.example
 search indented.example
options edns0 timeout:3
sortlist 10.0.0.0
";
        let us = "nameserver 127.0.0.11";
        let search = "search our.internal example.org corp.example";
        assert_eq!(of(host), [us, search, "options edns0 timeout:3"]);
        let own = [us, "search our.internal example.org", "options edns0 ndots:2"];
        assert_eq!(of("domain example.org\noptions edns0 ndots:2"), own);
        // The sandbox's file names this server, and not the host's resolver.
        let text = of_sandbox(host, [127, 0, 0, 11].into(), "our.internal");
        assert_eq!(upstreams(&text, |_| false, |_| None), ["127.0.0.11:53".parse().unwrap()]);
    }

    #[test]
    fn where_nothing_is_searched_names_are_asked_for_as_they_are() {
        for host in ["", "search .", "search our.internal", "search a.example\nsearch ."] {
            assert_eq!(of(host), ["nameserver 127.0.0.11", "options ndots:0"], "{host}");
        }
        assert_eq!(of("options ndots:3"), ["nameserver 127.0.0.11", "options ndots:3"]);
    }

    #[test]
    fn entries_beyond_the_limit_are_left_out() {
        let name = |bytes: usize| "x".repeat(bytes - 1);
        assert!(of(&format!("search {}", name(MAX_KEPT)))[1].ends_with(&name(MAX_KEPT)));
        assert_eq!(of(&format!("search {}", name(MAX_KEPT + 1))), of(""));
        let option = format!("options {}", name(MAX_KEPT - "options ".len()));
        assert!(of(&option).contains(&option));
        assert_eq!(of(&format!("{option}x")), of(""));
        assert_eq!(of(&format!("search a\n{option}")), of(&option), "options come first");
    }
}
