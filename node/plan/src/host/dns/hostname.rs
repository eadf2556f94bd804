//! The host name of a container, which only that container can look up: it stands for a line in its `/etc/hosts`.

use alloc::{string::String, vec::Vec};
use core::net::IpAddr;

use super::{Family, Verdict, View, view::before};

/// A container's host name, and its addresses on its first network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hostname {
    /// In lower case.
    pub name: String,
    /// The addresses that it resolves to.
    pub addresses: Vec<IpAddr>,
}

impl Hostname {
    /// Whether a name is this one, with or without our domain.
    pub fn is(&self, name: &str, domain: &str) -> bool {
        name == self.name || before(name, domain) == Some(&self.name)
    }

    /// As [`View::addresses`], for the container with this host name. The name goes before all others. Its first label
    /// (`hostname -s`) counts where nothing else is called so.
    pub fn addresses(
        &self,
        view: &View<'_>,
        (name, family): (&str, Family),
        random: u64,
        out: &mut Vec<IpAddr>,
    ) -> Verdict {
        let short = before(name, view.domain).unwrap_or(name);
        if !self.is(name, view.domain) {
            let verdict = view.addresses(name, family, random, out);
            let is_free = matches!(verdict, Verdict::NoName | Verdict::NotOurs);
            if !is_free || self.name.split('.').next() != Some(short) {
                return verdict;
            }
        }
        out.extend(self.addresses.iter().filter(|address| family.has(address)));
        if out.is_empty() { Verdict::NoData } else { Verdict::Found }
    }
}
