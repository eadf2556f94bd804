//! Decides what counts as a machine's ID, and whether two IDs prove that the machines differ.
//!
//! A doubtful value must never count as another machine, because that would take a working host out of its cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Sequences that vendors ship on every board. Values that repeat one digit are placeholders too.
const PLACEHOLDER_UUIDS: [u128; 3] = [
    0x0300_0200_0400_0500_0006_0007_0008_0009,
    0x1234_5678_1234_5678_90ab_cdde_efaa_bbcc,
    0x0123_4567_89ab_cdef_0123_4567_89ab_cdef,
];
/// A serial number that is a part of one of these sequences is a placeholder.
const COUNTING: [&str; 2] = ["0123456789abcdef", "1234567890"];

/// The ID that a machine's firmware reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MachineId {
    /// The system UUID of SMBIOS, in lower case.
    Uuid(String),
    /// The serial number in the device tree, in lower case.
    Serial(String),
}

impl MachineId {
    /// Returns `None` for a placeholder, and for text that is not a UUID.
    pub(super) fn uuid(text: &str) -> Option<Self> {
        let text = normalise(text);
        let value = uuid_value(&text)?;
        let is_known = PLACEHOLDER_UUIDS.iter().any(|it| is_same_uuid(*it, value));
        (!is_known && !repeats_one_digit(&text)).then_some(Self::Uuid(text))
    }

    /// Returns `None` for a placeholder, such as zeros or "Not Settable".
    pub(super) fn serial(text: &str) -> Option<Self> {
        let text = normalise(text);
        let is_number = text.chars().all(|it| it.is_ascii_graphic())
            && text.chars().any(|it| it.is_ascii_digit());
        let counts = COUNTING.iter().any(|it| it.contains(text.trim_start_matches('0')));
        (is_number && !counts && !repeats_one_digit(&text)).then_some(Self::Serial(text))
    }

    /// Whether the IDs belong to different machines. IDs of different kinds prove nothing.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Uuid(one), Self::Uuid(other)) => uuid_value(one)
                .zip(uuid_value(other))
                .is_some_and(|(one, other)| !is_same_uuid(one, other)),
            (Self::Serial(one), Self::Serial(other)) => one != other,
            _ => false,
        }
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uuid(text) => write!(f, "firmware UUID {text}"),
            Self::Serial(text) => write!(f, "serial number {text}"),
        }
    }
}

/// Strings in the device tree end with a NUL byte.
fn normalise(text: &str) -> String {
    text.trim_matches(|it: char| it == '\0' || it.is_whitespace()).to_ascii_lowercase()
}

fn repeats_one_digit(text: &str) -> bool {
    let mut digits = text.chars().filter(|it| *it != '-');
    digits.next().is_none_or(|first| digits.all(|it| it == first))
}

fn uuid_value(text: &str) -> Option<u128> {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]).then_some(())?;
    u128::from_str_radix(&text.replace('-', ""), 16).ok()
}

/// SMBIOS 2.6 made the first three fields little-endian, so an update of the firmware or hypervisor can reverse them.
fn is_same_uuid(one: u128, other: u128) -> bool {
    let mut reversed = one.to_be_bytes();
    for (left, right) in [(0, 3), (1, 2), (4, 5), (6, 7)] {
        reversed.swap(left, right);
    }
    one == other || reversed == other.to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "4c4c4544-0042-3510-8052-b4c04f4d3732";

    #[test]
    fn placeholders_are_not_ids() {
        for text in [
            "",
            "Not Settable",
            "Not Present\n",
            "00000000-0000-0000-0000-000000000000",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF\n",
            "11111111-1111-1111-1111-111111111111",
            "03000200-0400-0500-0006-000700080009",
            "00020003-0004-0005-0006-000700080009",
            "12345678-1234-5678-90AB-CDDEEFAABBCC",
            "4c4c4544-0042-3510-8052",
        ] {
            assert_eq!(MachineId::uuid(text), None, "{text}");
        }
        for text in
            ["\0", "0000000000000000\0", "ffffffff", "Not Settable", "unknown", "0123456789"]
        {
            assert_eq!(MachineId::serial(text), None, "{text}");
        }
    }

    #[test]
    fn a_uuid_in_another_byte_order_or_case_is_the_same_machine() {
        let differs =
            |text| MachineId::uuid(UUID).unwrap().differs_from(&MachineId::uuid(text).unwrap());
        assert!(!differs("4C4C4544-0042-3510-8052-B4C04F4D3732\n"));
        assert!(!differs("44454c4c-4200-1035-8052-b4c04f4d3732"));
        assert!(differs("44454c4c-0042-3510-8052-b4c04f4d3732"));
        assert!(differs("4c4c4544-0042-3510-8052-b4c04f4d3733"));
    }

    #[test]
    fn only_ids_of_one_kind_are_compared() {
        let serial = |text| MachineId::serial(text).unwrap();
        let (uuid, board) = (MachineId::uuid(UUID).unwrap(), serial("10000000A3B2C1D0\0"));
        assert!(!board.differs_from(&serial("10000000a3b2c1d0")));
        assert!(board.differs_from(&serial("10000000a3b2c1d1")));
        assert!(!board.differs_from(&uuid) && !uuid.differs_from(&board));
    }
}
