//! The last step of a read, which lets one builder serve both typed and untyped buckets.

use std::{convert::identity, fmt, sync::Arc};

use crate::{api::format::ValueName, error::Result};

type Decode<Raw, Out> = dyn Fn(ValueName<'_>, Raw) -> Result<Out> + Send + Sync;

/// Converts what a node returned for one key into what the application receives.
pub(crate) enum Decoder<Raw, Out> {
    /// The identity, which needs no allocation.
    Untyped(fn(Raw) -> Out),
    Typed(Arc<Decode<Raw, Out>>),
}

impl<T> Decoder<T, T> {
    pub(crate) const UNTYPED: Self = Self::Untyped(identity);
}

impl<Raw, Out> Decoder<Raw, Out> {
    pub(crate) fn typed(
        decode: impl Fn(ValueName<'_>, Raw) -> Result<Out> + Send + Sync + 'static,
    ) -> Self {
        Self::Typed(Arc::new(decode))
    }

    pub(super) fn decode(&self, name: ValueName<'_>, raw: Raw) -> Result<Out> {
        match self {
            Self::Untyped(identity) => Ok(identity(raw)),
            Self::Typed(decode) => decode(name, raw),
        }
    }
}

impl<Raw, Out> Clone for Decoder<Raw, Out> {
    fn clone(&self) -> Self {
        match self {
            Self::Untyped(identity) => Self::Untyped(*identity),
            Self::Typed(decode) => Self::Typed(decode.clone()),
        }
    }
}

impl<Raw, Out> fmt::Debug for Decoder<Raw, Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::any::type_name::<Out>())
    }
}
