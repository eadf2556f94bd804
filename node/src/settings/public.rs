//! Parses `public_services` and `public_addresses`, which decide whether the ports of services open to the internet.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::host::reach::ALL_SERVICES;

use super::text::SettingValue;

/// Maximum number of entries in `public_addresses`. Each is one rule that new connections may have to pass.
const MAX_ADDRESSES: usize = 64;

/// Service names, or `*` for all services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSelection(pub(crate) BTreeSet<String>);

/// Addresses and subnets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressBlocks(pub(crate) Vec<IpNet>);

impl SettingValue for ServiceSelection {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        match words(text).find(|it| *it != ALL_SERVICES && Name::new(it).is_err()) {
            Some(word) => Err(format!(
                "`{word}` is not a service name; expected names from `netdbctl service ls`, or `*` for all services"
            )),
            None => Ok(Self(words(text).map(str::to_owned).collect())),
        }
    }

    fn show(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| Vec::from_iter(self.0.clone()).join(","))
    }
}

impl SettingValue for AddressBlocks {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let read = |word: &str| {
            let block = word.parse::<IpAddr>().map(IpNet::from).ok().or_else(|| word.parse().ok());
            block.filter(|it| it.prefix_len() > 0 && !it.addr().is_unspecified()).ok_or_else(|| {
                format!("`{word}` is not an address or subnet of a host; expected a list such as 10.0.0.5,172.31.0.0/16")
            })
        };
        let all: BTreeSet<_> =
            words(text).map(|it| read(it).map(|it| it.trunc())).collect::<Result<_, _>>()?;
        if all.len() > MAX_ADDRESSES {
            return Err(format!("must have at most {MAX_ADDRESSES} addresses or subnets"));
        }
        Ok(Self(all.into_iter().collect()))
    }

    fn show(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| Vec::from_iter(self.0.iter().map(IpNet::to_string)).join(","))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', ' ']).map(str::trim).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_addresses_are_addresses_or_subnets_and_anything_else_is_named_in_the_error() {
        let read = |text: &str| AddressBlocks::read(text).map(|it| it.show().unwrap());
        assert_eq!(read("10.0.0.5 , 172.31.4.9/16").unwrap(), "10.0.0.5/32,172.31.0.0/16");
        for wrong in ["eth0", "0.0.0.0", "::/0", "10.0.0.5:80"] {
            assert!(read(wrong).unwrap_err().contains(wrong));
        }
        let many: Vec<_> = (1..=65).map(|it| format!("10.0.0.{it}")).collect();
        assert!(read(&many.join(",")).unwrap_err().contains("at most 64"));
        assert!(ServiceSelection::read("shop_web, a/b").unwrap_err().contains("a/b"));
    }
}
