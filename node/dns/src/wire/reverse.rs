//! Names for reverse lookups: `in-addr.arpa` and `ip6.arpa`.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// The address in a lower-case reverse name (RFC 1035, section 3.5; RFC 3596, section 2.5); `None` for
/// other names and for the reverse names of address ranges.
pub fn address(name: &str) -> Option<IpAddr> {
    if let Some(labels) = name.strip_suffix(".in-addr.arpa") {
        return parse_v4(labels).map(IpAddr::V4);
    }
    parse_v6(name.strip_suffix(".ip6.arpa")?).map(IpAddr::V6)
}

/// The reverse name of an address.
pub fn name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let mut name = String::new();
            for byte in address.octets().into_iter().rev() {
                // Writing to a String can't fail.
                let _ = write!(name, "{:x}.{:x}.", byte & 0xf, byte >> 4);
            }
            name + "ip6.arpa"
        }
    }
}

fn parse_v4(labels: &str) -> Option<Ipv4Addr> {
    // The standard parser accepts exactly four decimal numbers without leading zeros.
    let [d, c, b, a] = labels.parse::<Ipv4Addr>().ok()?.octets();
    Some(Ipv4Addr::new(a, b, c, d))
}

fn parse_v6(labels: &str) -> Option<Ipv6Addr> {
    let is_nibble = |label: &str| matches!(label.as_bytes(), [digit] if digit.is_ascii_hexdigit());
    let digits: String = labels.rsplit('.').collect();
    if digits.len() != 32 || !labels.split('.').all(is_nibble) {
        return None;
    }
    u128::from_str_radix(&digits, 16).ok().map(Ipv6Addr::from_bits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn partial_or_invalid_reverse_names_yield_no_address() {
        assert_eq!(address("1.2.0.10.in-addr.arpa"), Some("10.0.2.1".parse().unwrap()));
        for other in [
            "2.0.10.in-addr.arpa",
            "in-addr.arpa",
            "1.1.2.0.10.in-addr.arpa",
            "01.2.0.10.in-addr.arpa",
            "256.2.0.10.in-addr.arpa",
            "0.ip6.arpa",
            "web",
            "",
        ] {
            assert_eq!(address(other), None, "{other}");
        }
        let six = name("2001:db8::1".parse().unwrap());
        assert_eq!(address(&six), Some("2001:db8::1".parse().unwrap()));
        assert_eq!(address(&format!("0.{six}")), None);
        assert_eq!(address(&six.replacen('1', "10", 1)), None);
    }

    proptest! {
        #[test]
        fn addresses_round_trip_through_reverse_names(four: u32, six: u128) {
            for expected in [IpAddr::V4(four.into()), IpAddr::V6(six.into())] {
                prop_assert_eq!(address(&name(expected)), Some(expected));
            }
        }
    }
}
