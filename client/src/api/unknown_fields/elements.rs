//! Finds out which elements of two arrays correspond to each other.

use std::collections::BTreeMap;

use super::tree::{Node, Shape, Syntax};

/// What the application has done with an element of an array.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// It is now at this position, and may have changed.
    At(usize),
    /// It was removed, or changed beyond recognition.
    Missing,
    /// It is one of several equal elements, of which only some are left.
    Unclear,
}

/// Returns the fate of each element of `old`. An element is recognised if it is unchanged, or else by its
/// [identity], if that is unique in both arrays.
pub(super) fn follow_elements(syntax: Syntax, old: &[Node<'_>], new: &[Node<'_>]) -> Vec<Fate> {
    let mut fates = vec![Fate::Missing; old.len()];
    let [before, after] = [old, new].map(|all| positions_by(all, |node| identity(syntax, node)));
    for (identity, from) in before {
        if let ([from], Some([to])) = (&from[..], after.get(&identity).map(Vec::as_slice)) {
            fates[*from] = Fate::At(*to);
        }
    }
    let [before, after] = [old, new].map(|all| positions_by(all, Some));
    for (element, from) in before {
        let Some(to) = after.get(element) else { continue };
        for (number, position) in from.iter().enumerate() {
            fates[*position] =
                if from.len() <= to.len() { Fate::At(to[number]) } else { Fate::Unclear };
        }
    }
    fates
}

/// Returns the position at which a type shows each stored element; `None` if it may have dropped the element.
/// Positions differ if the type is a set.
pub(super) fn locate_elements(
    syntax: Syntax,
    stored: &[Node<'_>],
    shown: &[Node<'_>],
) -> Vec<Option<usize>> {
    let positions = positions_by(shown, Some);
    let locate = |(position, element): (usize, &Node<'_>)| {
        let fits = |other: &Node<'_>| agrees(syntax, element, other);
        (shown.get(position).is_some_and(fits).then_some(position))
            .or_else(|| Some(positions.get(&element)?[0]))
            .or_else(|| if element.is_scalar() { None } else { shown.iter().position(fits) })
            // The type has rounded or respelled something.
            .or_else(|| (stored.len() == shown.len()).then_some(position))
    };
    stored.iter().enumerate().map(locate).collect()
}

fn positions_by<'a, Key: Ord>(
    elements: &'a [Node<'a>],
    key: impl Fn(&'a Node<'a>) -> Option<Key>,
) -> BTreeMap<Key, Vec<usize>> {
    let mut positions = BTreeMap::<_, Vec<_>>::new();
    for (position, element) in elements.iter().enumerate() {
        if let Some(key) = key(element) {
            positions.entry(key).or_default().push(position);
        }
    }
    positions
}

/// Returns the first string or number in an element, with the name of its field. Structs usually declare
/// their id or name first.
fn identity<'a>(syntax: Syntax, element: &'a Node<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let fields = element.fields().into_iter().map(|(name, field)| (&name[..], field));
    let mut parts: Vec<_> =
        fields.chain(element.elements().iter().map(|part| (&[][..], part))).collect();
    parts.sort_by_key(|(_, part)| !part.is_scalar());
    parts.into_iter().find_map(|(name, part)| {
        if !part.is_scalar() {
            return identity(syntax, part);
        }
        let is_flag =
            syntax.scalar(part.bytes()).is_some_and(|value| value.is_boolean() || value.is_null());
        (!is_flag).then(|| (name, part.bytes()))
    })
}

/// True if two parts are the same, as far as both have the same fields.
fn agrees(syntax: Syntax, one: &Node<'_>, other: &Node<'_>) -> bool {
    match (&one.shape, &other.shape) {
        (Shape::Object(one), Shape::Object(other)) => one
            .iter()
            .all(|(name, field)| other.get(name).is_none_or(|other| agrees(syntax, field, other))),
        (Shape::Array(one), Shape::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(a, b)| agrees(syntax, a, b))
        }
        (Shape::Scalar(one), Shape::Scalar(other)) => syntax.is_same_scalar(one, other),
        _ => false,
    }
}
