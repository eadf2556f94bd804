//! Derives, parses and formats the MAC addresses of endpoints.

use core::{fmt, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};

use super::NetworkId;

/// A 48-bit MAC address (EUI-48).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Mac(pub [u8; 6]);

/// The text is not a hardware address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a MAC address such as 02:42:0a:00:00:02")]
pub struct ParseMacError;

impl Mac {
    /// Derives a MAC address from a network and an IP address. An endpoint that is recreated with the same IP
    /// address gets the same MAC address, so neighbour entries stay valid. IPv4 addresses of one network
    /// never collide.
    pub fn of(network: NetworkId, address: IpAddr) -> Self {
        let last: [u8; 4] = match address {
            IpAddr::V4(address) => address.octets(),
            IpAddr::V6(address) => address.octets().last_chunk().copied().unwrap_or_default(),
        };
        let mut bytes: [u8; 6] = network.0.first_chunk().copied().unwrap_or_default();
        for (byte, of_address) in bytes.iter_mut().skip(2).zip(last) {
            *byte ^= of_address;
        }
        Self::random(bytes)
    }

    /// A hardware address from random bytes: locally administered, unicast (IEEE 802, section 8.2).
    pub fn random(random: [u8; 6]) -> Self {
        let mut bytes = random;
        let [first, ..] = &mut bytes;
        *first = *first & 0b1111_1100 | 0b10;
        Self(bytes)
    }

    /// Whether the address is valid for an interface, meaning that it is neither multicast nor all zeros.
    pub fn is_an_interfaces(self) -> bool {
        let [first, ..] = self.0;
        first & 1 == 0 && self.0 != [0; 6]
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| alloc::format!("{byte:02x}")).join(":"))
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Mac {
    type Err = ParseMacError;

    fn from_str(text: &str) -> Result<Self, ParseMacError> {
        let mut bytes = [0; 6];
        let mut pairs = text.split([':', '-']);
        for byte in &mut bytes {
            let pair = pairs.next().filter(|pair| pair.len() == 2).ok_or(ParseMacError)?;
            if !pair.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Err(ParseMacError);
            }
            *byte = u8::from_str_radix(pair, 16).map_err(|_| ParseMacError)?;
        }
        if pairs.next().is_some() { Err(ParseMacError) } else { Ok(Self(bytes)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_is_derived_from_the_network_and_ip_address() {
        let of = |network: u8, text: &str| Mac::of(NetworkId([network; 16]), text.parse().unwrap());
        assert_eq!(of(1, "10.0.0.2"), of(1, "10.0.0.2"));
        let others = [of(1, "10.0.0.3"), of(1, "10.1.0.2"), of(9, "10.0.0.2"), of(1, "fd00::2")];
        assert!(others.iter().all(|mac| mac.is_an_interfaces() && *mac != of(1, "10.0.0.2")));
    }
}
