//! Keeps what an application's type does not show of a value: unknown fields, and digits that it rounds away.
//!
//! Decoding a *stored* value and encoding it again gives the value as it was *shown*. A *new* value is
//! compared with that. Its unchanged parts get their stored bytes back, and its objects their unknown fields.

mod elements;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;

pub(crate) use self::tree::Syntax;
use self::{
    elements::{Fate, follow_elements, locate_elements},
    tree::{Name, Node, Shape},
};
use crate::error::BoxError;

/// How a type sees encoded values.
#[derive(Clone, Copy)]
pub(crate) struct View {
    pub(crate) syntax: Syntax,
    pub(crate) type_name: &'static str,
    /// Decodes a value, and encodes it again.
    pub(crate) round_trip: fn(&[u8]) -> Result<Vec<u8>, BoxError>,
}

/// What becomes of a field that is not stored, and that still has the default with which it was shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defaults {
    Omit,
    Write,
}

/// Why a write would discard something that its type does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    UnrecognisedElement,
    DifferingSiblings,
    PatchedArray,
    /// The unknown fields make the new value decode differently.
    Clash,
    Undecodable,
}

impl View {
    pub(crate) fn can_decode(self, stored: &[u8]) -> bool {
        (self.round_trip)(stored).is_ok()
    }

    /// Adds to `value` what the type does not show of the `stored` values that it replaces.
    pub(crate) fn restore(
        self,
        stored: &[Bytes],
        value: &[u8],
        defaults: Defaults,
    ) -> Result<Vec<u8>, Loss> {
        self.with_reads(stored, |reads| {
            let new = self.syntax.parse(value);
            let attempt = |mut restorer: Restorer| {
                let bytes = restorer.restore(reads, &new)?;
                self.means_the_same(&bytes, value).then_some(bytes).ok_or(Loss::Clash)
            };
            attempt(Restorer { view: self, defaults, aliases: None })
                .or_else(|_| attempt(Restorer::probing(self)))
        })
    }

    /// Fails if a merge patch would replace an array that has something which the type does not show.
    pub(crate) fn check_patch(self, stored: &[Bytes], patch: &[u8]) -> Result<(), Loss> {
        self.with_reads(stored, |reads| {
            let (mut restorer, patch) = (Restorer::probing(self), self.syntax.parse(patch));
            let is_lossy = reads.iter().any(|read| restorer.is_patch_lossy(*read, &patch));
            if is_lossy { Err(Loss::PatchedArray) } else { Ok(()) }
        })
    }

    /// Omits the values that are not of the type: only a read without the type can have returned them.
    fn with_reads<R>(self, stored: &[Bytes], use_reads: impl FnOnce(&[Read<'_>]) -> R) -> R {
        let texts: Vec<_> =
            stored.iter().filter_map(|root| Some((root, (self.round_trip)(root).ok()?))).collect();
        let trees: Vec<_> = (texts.iter())
            .map(|(stored, shown)| (self.syntax.parse(stored), self.syntax.parse(shown)))
            .collect();
        let reads: Vec<_> = (trees.iter())
            .map(|(stored, shown)| Read { root: stored.bytes(), stored, shown: Some(shown) })
            .collect();
        use_reads(&reads)
    }

    fn means_the_same(self, restored: &[u8], value: &[u8]) -> bool {
        let are_equal = |one, other| {
            let (one, other) = ((self.round_trip)(one).ok()?, (self.round_trip)(other).ok()?);
            let (mut one, mut other) = (self.syntax.parse(&one), self.syntax.parse(&other));
            one.sort();
            other.sort();
            Some(one == other)
        };
        // A type that encodes a value differently each time, as with a nonce, allows no comparison.
        restored == value
            || are_equal(restored, value)
                .is_some_and(|is_equal| is_equal || are_equal(value, value) == Some(false))
    }
}

/// True if a value contains NaN or an infinity, for which JSON has only `null`.
pub(crate) fn has_non_finite_float(value: &(impl Serialize + ?Sized)) -> bool {
    quorate_wire::encode_body(&value).is_ok_and(|bytes| {
        Syntax::MessagePack.parse(&bytes).has_scalar(|scalar| {
            scalar.len() > 1 && Syntax::MessagePack.scalar(scalar).is_some_and(|it| it.is_null())
        })
    })
}

/// A part of a stored value, and how the type showed it.
#[derive(Clone, Copy)]
struct Read<'a> {
    /// The whole stored value.
    root: &'a [u8],
    stored: &'a Node<'a>,
    /// `None` for a field that the type does not write.
    shown: Option<&'a Node<'a>>,
}

impl<'a> Read<'a> {
    fn shown_field(self, name: &[u8]) -> Option<&'a Node<'a>> {
        self.shown?.field(name)
    }

    fn shown_elements(self) -> &'a [Node<'a>] {
        self.shown.map_or(&[], Node::elements)
    }
}

/// A field of a stored object, under the name with which the type writes it.
struct Field<'a> {
    name: Name,
    read: Read<'a>,
    is_unknown: bool,
}

/// Returns the stored bytes of a part that is the same in all stored values, and that is unchanged.
fn unchanged_bytes(reads: &[Read<'_>], new: &Node<'_>) -> Option<Vec<u8>> {
    let first = reads.first()?.stored;
    let is_unchanged = reads.iter().all(|read| read.shown == Some(new) && read.stored == first);
    is_unchanged.then(|| first.bytes().to_vec())
}

/// What the type calls a stored field, if it knows it. The key has the field's name, and then the names in
/// the shown object, which stand for its struct.
type Aliases = BTreeMap<Vec<Name>, Option<Name>>;

struct Restorer {
    view: View,
    defaults: Defaults,
    /// Present if the restorer probes the type for aliases and tuples. Each probe decodes a whole value.
    aliases: Option<Aliases>,
}

impl Restorer {
    const fn probing(view: View) -> Self {
        Self { view, defaults: Defaults::Write, aliases: Some(Aliases::new()) }
    }

    fn restore(&mut self, reads: &[Read<'_>], new: &Node<'_>) -> Result<Vec<u8>, Loss> {
        let may_lack_defaults =
            self.defaults == Defaults::Write && matches!(new.shape, Shape::Object(_));
        if !may_lack_defaults && let Some(bytes) = unchanged_bytes(reads, new) {
            return Ok(bytes);
        }
        if reads.is_empty() {
            return Ok(new.bytes().to_vec());
        }
        match new.shape {
            Shape::Object(_) => self.restore_object(reads, new),
            Shape::Array(_) => self.restore_array(reads, new.elements()),
            Shape::Scalar(bytes) => {
                let is_more_exact =
                    |read: &&Read<'_>| read.shown == Some(new) && self.hides(**read);
                let exact: Vec<_> = reads.iter().filter(is_more_exact).copied().collect();
                if exact.is_empty() {
                    return Ok(bytes.to_vec());
                }
                unchanged_bytes(&exact, new).ok_or(Loss::DifferingSiblings)
            }
        }
    }

    fn restore_object(&mut self, reads: &[Read<'_>], new: &Node<'_>) -> Result<Vec<u8>, Loss> {
        let syntax = self.view.syntax;
        let (mut known, mut unknown) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for read in reads {
            for Field { name, read, is_unknown } in self.fields(*read) {
                if new.field(&name).is_some() {
                    known.entry(name).or_default().push(read);
                } else if is_unknown && *unknown.entry(name).or_insert(read.stored) != read.stored {
                    return Err(Loss::DifferingSiblings);
                }
            }
        }
        let mut fields = Vec::new();
        for (name, value) in new.fields() {
            let stored = known.remove(name).unwrap_or_default();
            let is_default =
                stored.is_empty() && reads.iter().all(|read| read.shown_field(name) == Some(value));
            if !is_default || self.defaults == Defaults::Write {
                fields.push(syntax.field(name, &self.restore(&stored, value)?));
            }
        }
        fields.extend(unknown.iter().map(|(name, value)| syntax.field(name, value.bytes())));
        Ok(syntax.object(&fields))
    }

    fn restore_array(&mut self, reads: &[Read<'_>], new: &[Node<'_>]) -> Result<Vec<u8>, Loss> {
        let syntax = self.view.syntax;
        let (mut origins, mut missing) = (vec![Vec::new(); new.len()], Vec::new());
        for read in reads.iter().filter(|read| read.shown.is_some_and(|shown| !shown.is_scalar())) {
            let (stored, shown) = (read.stored.elements(), read.shown_elements());
            let fates = if shown.len() == new.len() && self.is_tuple(*read) {
                (0..new.len()).map(Fate::At).collect()
            } else {
                follow_elements(syntax, shown, new)
            };
            for (stored, position) in stored.iter().zip(locate_elements(syntax, stored, shown)) {
                let position = position.ok_or(Loss::UnrecognisedElement)?;
                let element = Read { stored, shown: Some(&shown[position]), ..*read };
                match fates[position] {
                    Fate::At(place) => origins[place].push(element),
                    Fate::Missing if !stored.is_scalar() => missing.push(element),
                    Fate::Unclear if self.hides(element) => return Err(Loss::UnrecognisedElement),
                    Fate::Missing | Fate::Unclear => {}
                }
            }
        }
        // If there is a new element, it may be a missing one that was changed.
        if origins.iter().any(Vec::is_empty) && missing.into_iter().any(|read| self.hides(read)) {
            return Err(Loss::UnrecognisedElement);
        }
        let elements = new.iter().zip(origins).map(|(element, reads)| {
            unchanged_bytes(&reads, element).map_or_else(|| self.restore(&reads, element), Ok)
        });
        Ok(syntax.array(&elements.collect::<Result<Vec<_>, _>>()?))
    }

    fn is_patch_lossy(&mut self, read: Read<'_>, patch: &Node<'_>) -> bool {
        if matches!(patch.shape, Shape::Array(_)) {
            return self.hides(read);
        }
        self.fields(read).into_iter().any(|field| {
            patch.field(&field.name).is_some_and(|patch| self.is_patch_lossy(field.read, patch))
        })
    }

    /// True if the stored part has anything that was not shown.
    fn hides(&mut self, read: Read<'_>) -> bool {
        let syntax = self.view.syntax;
        let Some(shown) = read.shown.filter(|shown| *shown != read.stored) else { return false };
        match (&read.stored.shape, &shown.shape) {
            (Shape::Object(_), Shape::Object(_)) => self
                .fields(read)
                .into_iter()
                .any(|field| field.is_unknown || self.hides(field.read)),
            (Shape::Array(stored), Shape::Array(shown)) => {
                stored.iter().zip(locate_elements(syntax, stored, shown)).any(|(stored, at)| {
                    at.is_none_or(|at| self.hides(Read { stored, shown: Some(&shown[at]), ..read }))
                })
            }
            _ => !syntax.is_same_scalar(read.stored.bytes(), shown.bytes()),
        }
    }

    /// Returns the stored fields, unless the type has made something else of the object.
    fn fields<'a>(&mut self, read: Read<'a>) -> Vec<Field<'a>> {
        if read.shown.is_some_and(|shown| !matches!(shown.shape, Shape::Object(_))) {
            return Vec::new();
        }
        let field = |(name, stored): (&Name, &'a Node<'a>)| {
            let known = if read.shown_field(name).is_some() {
                Some(name.clone())
            } else {
                self.alias(read, name)
            };
            let is_unknown = known.is_none();
            let name = known.unwrap_or_else(|| name.clone());
            Field {
                read: Read { stored, shown: read.shown_field(&name), ..read },
                name,
                is_unknown,
            }
        };
        read.stored.fields().into_iter().map(field).collect()
    }

    /// Returns the type's own name for a stored field that it reads, but does not write under this name.
    /// Serde reveals it in the error for a field that occurs twice.
    fn alias(&mut self, object: Read<'_>, name: &Name) -> Option<Name> {
        let (view, aliases) = (self.view, self.aliases.as_mut()?);
        let shown = object.shown.into_iter().flat_map(Node::fields).map(|(name, _)| name);
        let key = [name].into_iter().chain(shown).cloned().collect();
        let find = || {
            let mut fields = object.stored.fields();
            fields.push((name, object.stored.field(name)?));
            let encode = |(name, value): (&Name, &Node<'_>)| view.syntax.field(name, value.bytes());
            let doubled = view.syntax.object(&fields.into_iter().map(encode).collect::<Vec<_>>());
            let error = probe(view, object, &doubled)?;
            let (known, _) = error.split_once("duplicate field `")?.1.split_once('`')?;
            Some(view.syntax.name(known))
        };
        aliases.entry(key).or_insert_with(find).clone()
    }

    /// True if the type allows only one length for the array, so that positions identify its elements.
    fn is_tuple(&self, array: Read<'_>) -> bool {
        let stored = array.stored.elements();
        self.aliases.is_some() && {
            let longer: Vec<_> =
                stored.iter().chain(stored.last()).map(|it| it.bytes().to_vec()).collect();
            probe(self.view, array, &self.view.syntax.array(&longer))
                .is_some_and(|error| error.contains("trailing") || error.contains("length"))
        }
    }
}

/// Returns the error with which the type rejects the stored value if a part of it is replaced.
fn probe(view: View, part: Read<'_>, replacement: &[u8]) -> Option<String> {
    let old = part.stored.bytes();
    let (before, rest) = part.root.split_at(old.as_ptr().addr() - part.root.as_ptr().addr());
    let error = (view.round_trip)(&[before, replacement, &rest[old.len()..]].concat()).err()?;
    Some(error.to_string())
}
