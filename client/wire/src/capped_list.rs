//! Lists in requests whose elements take much more memory than their encoding.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, SeqAccess, Visitor},
};

/// A list that decodes at most `MAX` elements, and only counts the others.
#[derive(Debug)]
pub struct CappedList<T, const MAX: usize>(Result<Vec<T>, usize>);

impl<T, const MAX: usize> CappedList<T, MAX> {
    /// Returns the elements, or their number if there are more than `MAX`.
    pub fn into_elements(self) -> Result<Vec<T>, usize> {
        self.0
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for CappedList<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(ListVisitor(PhantomData))
    }
}

struct ListVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ListVisitor<T, MAX> {
    type Value = CappedList<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while elements.len() < MAX {
            match items.next_element()? {
                Some(element) => elements.push(element),
                None => return Ok(CappedList(Ok(elements))),
            }
        }
        let mut count = MAX;
        while let Some(IgnoredAny) = items.next_element()? {
            count += 1;
        }
        Ok(CappedList(if count == MAX { Ok(elements) } else { Err(count) }))
    }
}
