//! Netlink attributes: a length, a type, and a payload of bytes or nested attributes (netlink(7)).

/// Flag in the type: the payload consists of attributes (`NLA_F_NESTED`).
const NESTED: u16 = 1 << 15;
/// The mask that removes the flags from an attribute type (`NLA_TYPE_MASK`).
const TYPE_MASK: u16 = (1 << 14) - 1;
/// Size of an attribute's header, in bytes.
const HEADER_LEN: usize = 4;

/// Builds a list of attributes.
#[derive(Default)]
pub(super) struct Attributes(Vec<u8>);

impl Attributes {
    pub(super) fn bytes(mut self, kind: u16, bytes: &[u8]) -> Self {
        // If the length overflows, saturate it and let the kernel reject the message. Callers keep their attributes
        // short enough.
        let length = u16::try_from(HEADER_LEN.saturating_add(bytes.len())).unwrap_or(u16::MAX);
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(bytes);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Appends a `u32` in network byte order, as nf_tables requires.
    #[allow(clippy::doc_markdown, reason = "the name of the subsystem")]
    pub(super) fn number(self, kind: u16, number: u32) -> Self {
        self.bytes(kind, &number.to_be_bytes())
    }

    pub(super) fn signed(self, kind: u16, number: i32) -> Self {
        self.bytes(kind, &number.to_be_bytes())
    }

    pub(super) fn text(self, kind: u16, text: &str) -> Self {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat())
    }

    pub(super) fn nest(self, kind: u16, inner: Self) -> Self {
        let Self(inner) = inner;
        self.bytes_nested(kind, &inner)
    }

    /// Encodes nested attributes in place, which avoids copying long lists.
    pub(super) fn nest_with(self, kind: u16, write: impl FnOnce(Self) -> Self) -> Self {
        let start = self.0.len();
        let Self(mut all) = write(self.bytes_nested(kind, &[]));
        let length = u16::try_from(all.len().saturating_sub(start)).unwrap_or(u16::MAX);
        if let Some(header) = all.get_mut(start..).and_then(|of| of.first_chunk_mut()) {
            *header = length.to_ne_bytes();
        }
        Self(all)
    }

    /// Appends a nested attribute whose contents are already encoded.
    pub(super) fn bytes_nested(self, kind: u16, inner: &[u8]) -> Self {
        self.bytes(kind | NESTED, inner)
    }

    pub(super) fn append(mut self, other: &Self) -> Self {
        self.0.extend(&other.0);
        self
    }

    pub(super) fn end(self) -> Vec<u8> {
        self.0
    }
}

/// Reads a list of attributes. A truncated attribute counts as absent.
#[derive(Clone, Copy)]
pub(super) struct AttributeReader<'a>(pub(super) &'a [u8]);

impl<'a> AttributeReader<'a> {
    pub(super) fn all(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let [a, b, c, d, ..] = *rest else { return None };
            let length = usize::from(u16::from_ne_bytes([a, b]));
            let value = rest.get(HEADER_LEN..length)?;
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            Some((u16::from_ne_bytes([c, d]) & TYPE_MASK, value))
        })
    }

    pub(super) fn get(self, kind: u16) -> Option<&'a [u8]> {
        self.all().find_map(|(found, value)| (found == kind).then_some(value))
    }

    pub(super) fn nested(self, kind: u16) -> Option<Self> {
        self.get(kind).map(Self)
    }

    pub(super) fn number(self, kind: u16) -> Option<u32> {
        self.get(kind)?.try_into().ok().map(u32::from_be_bytes)
    }

    pub(super) fn signed(self, kind: u16) -> Option<i32> {
        self.get(kind)?.try_into().ok().map(i32::from_be_bytes)
    }

    pub(super) fn text(self, kind: u16) -> Option<&'a str> {
        let bytes = self.get(kind)?;
        std::str::from_utf8(bytes.split(|byte| *byte == 0).next()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_attributes_round_trip_through_encoding_and_decoding() {
        let start = || Attributes::default().signed(1, -3);
        let inner = Attributes::default().text(3, "br0").number(4, 7);
        let bytes = start().nest(2, inner).bytes(5, &[9]).end();
        let in_place = start().nest_with(2, |of| of.text(3, "br0").number(4, 7));
        assert_eq!(in_place.bytes(5, &[9]).end(), bytes);
        let read = AttributeReader(&bytes);
        assert_eq!(read.signed(1), Some(-3));
        let inner = read.nested(2).unwrap();
        assert_eq!((inner.text(3), inner.number(4)), (Some("br0"), Some(7)));
        assert_eq!(read.get(5), Some(&[9_u8][..]));
        assert_eq!(read.all().count(), 3);
    }

    #[test]
    fn truncated_netlink_attributes_are_treated_as_absent() {
        let bytes = Attributes::default().number(1, 1).text(2, "four").end();
        for length in 0..bytes.len() {
            let read = AttributeReader(&bytes[..length]);
            assert!(read.all().count() <= 2);
            assert_eq!(read.number(1).is_some(), length >= 8);
        }
        // An attribute whose length field is smaller than its own header must not make the parser loop for ever.
        assert_eq!(AttributeReader(&[0, 0, 1, 0, 0, 0, 1, 0]).all().count(), 0);
    }
}
