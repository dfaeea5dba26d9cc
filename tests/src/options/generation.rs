//! Names for the classes of fault of earlier versions of the simulator.

/// The classes of fault that a seed can draw. Old generations remain, so that a seed that once
/// failed keeps its meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Generation {
    /// The first eight classes.
    First,
    /// More faults of disks and links, forged contexts, ring changes.
    Second,
    /// Brownouts, narrow links, impatient clients, values that expire.
    Third,
    /// Garbage collection, hints, lost directories.
    Fourth,
    /// Faults aimed at the steps of ring changes and at restored directories.
    Fifth,
    /// Directories that are lost while writes wait.
    Sixth,
    /// Nodes that learn late of their commits.
    Seventh,
    /// Owners that are replaced in turn.
    Eighth,
    /// Clients that are owed an answer.
    Ninth,
    /// Clients of strong keys.
    Tenth,
    /// Competing proposers, and keys that share leaves.
    Eleventh,
    /// Listings during faults.
    Twelfth,
    /// Keys that reach their limit of bytes.
    Thirteenth,
    /// Joining nodes that lose their directory.
    Fourteenth,
    /// All classes.
    Newest,
}

impl Generation {
    const NAMED: [(&'static str, Self); 14] = [
        ("first", Self::First),
        ("second", Self::Second),
        ("third", Self::Third),
        ("fourth", Self::Fourth),
        ("fifth", Self::Fifth),
        ("sixth", Self::Sixth),
        ("seventh", Self::Seventh),
        ("eighth", Self::Eighth),
        ("ninth", Self::Ninth),
        ("tenth", Self::Tenth),
        ("eleventh", Self::Eleventh),
        ("twelfth", Self::Twelfth),
        ("thirteenth", Self::Thirteenth),
        ("fourteenth", Self::Fourteenth),
    ];

    /// The generation of that name; none if there is none. The newest one has no name yet.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let mut named = Self::NAMED.into_iter();
        named.find(|(known, _)| *known == name).map(|(_, of)| of)
    }

    /// Its name, if it has one.
    #[must_use]
    pub fn name(self) -> Option<&'static str> {
        let mut named = Self::NAMED.into_iter();
        named.find(|(_, of)| *of == self).map(|(name, _)| name)
    }
}
