//! Serde for byte strings that are decoded straight into their final type, without a `Vec` in between.

use alloc::vec::Vec;
use core::{fmt, marker::PhantomData, ops::Deref};

use serde::{Deserialize, Deserializer, Serializer, de};

pub(super) fn serialize<S: Serializer>(
    bytes: &impl Deref<Target = [u8]>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub(super) fn deserialize<'de, T: for<'a> From<&'a [u8]>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    deserializer.deserialize_bytes(Visitor(PhantomData))
}

struct Visitor<T>(PhantomData<T>);

impl<'de, T: for<'a> From<&'a [u8]>> de::Visitor<'de> for Visitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a byte string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<T, E> {
        Ok(bytes.into())
    }

    /// Accepts bytes as a list of numbers, which is how formats such as JSON write them.
    fn visit_seq<A: de::SeqAccess<'de>>(self, list: A) -> Result<T, A::Error> {
        self.visit_bytes(&Vec::deserialize(de::value::SeqAccessDeserializer::new(list))?)
    }
}
