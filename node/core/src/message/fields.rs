//! How fields are encoded where serde's derive does not fit. The modules are for `serde(with)`.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_wire::{Frame, FrameReader, Response};
use scoped_tls::scoped_thread_local;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error, ser};

scoped_thread_local! {
    /// The frame that is being decoded. Serde does not pass it to the fields.
    static FRAME: Frame
}

/// Decodes a message from this frame. Without a frame, decoding a message panics.
pub(super) fn within<T>(frame: &Frame, decode: impl FnOnce() -> T) -> T {
    FRAME.set(frame, decode)
}

/// The id in the header of the frame.
pub(super) fn frame_id() -> u64 {
    FRAME.with(|frame| frame.id)
}

/// A slice keeps its whole frame in memory. That may be twice its own size, and this much more.
const KEPT_BYTES_MAX: usize = 512;

/// A part of the frame: a slice of it, or a copy if the frame is much larger. Otherwise one cached
/// record of a parcel would keep all the others in memory.
pub(super) fn share(part: &[u8]) -> Bytes {
    FRAME.with(|frame| {
        if frame.body.len() <= 2 * part.len() + KEPT_BYTES_MAX {
            frame.body.slice_ref(part)
        } else {
            Bytes::copy_from_slice(part)
        }
    })
}

/// Bytes, or an option or a list of them, as parts of the frame. See [`share`].
pub(super) mod slice {
    use super::{Bytes, Deserialize, Deserializer, Serialize, Serializer, share};

    pub(crate) trait Slices<'de> {
        type Parts: Deserialize<'de>;
        fn share(parts: Self::Parts) -> Self;
    }

    impl<'de> Slices<'de> for Bytes {
        type Parts = &'de [u8];

        fn share(part: &[u8]) -> Self {
            share(part)
        }
    }

    impl<'de> Slices<'de> for Option<Bytes> {
        type Parts = Option<&'de [u8]>;

        fn share(part: Self::Parts) -> Self {
            part.map(share)
        }
    }

    impl<'de> Slices<'de> for Vec<Bytes> {
        type Parts = Vec<&'de [u8]>;

        fn share(parts: Self::Parts) -> Self {
            parts.into_iter().map(share).collect()
        }
    }

    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        bytes: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        bytes.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, T: Slices<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        T::Parts::deserialize(deserializer).map(T::share)
    }
}

/// For `serde(skip_serializing_if)`: readers use the default for a missing field.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The error for a code that this release does not know.
pub(super) fn unknown<E: Error>(what: &str, code: u8) -> E {
    E::custom(format_args!("the {what} {code} is not known here"))
}

/// Declares a module for an enum without fields, which is encoded as its number.
macro_rules! codes {
    ($module:ident: $type:ident { $($variant:ident),+ }) => {
        mod $module {
            use serde::{Deserialize, Deserializer, Serializer};

            use super::$type;

            pub(super) fn serialize<S: Serializer>(
                value: &$type,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                serializer.serialize_u8(match value {
                    $($type::$variant => $type::$variant as u8,)+
                })
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<$type, D::Error> {
                let code = u8::deserialize(deserializer)?;
                let mut known = [$($type::$variant),+].into_iter();
                known.find(|value| *value as u8 == code).ok_or_else(|| {
                    $crate::message::fields::unknown(stringify!($module), code)
                })
            }
        }
    };
}
pub(super) use codes;

/// Declares a module for a list of tuples, which is encoded as a list of maps with these names.
macro_rules! rows {
    ($module:ident { $($(#[$attribute:meta])* $name:ident: $type:ty),+ $(,)? }) => {
        mod $module {
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            #[allow(clippy::wildcard_imports, reason = "the types of the fields")]
            use super::*;

            #[derive(Serialize, Deserialize)]
            struct Row {
                $($(#[$attribute])* $name: $type),+
            }

            pub(super) fn serialize<S: Serializer>(
                rows: &[($($type),+)],
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                let rows = rows.iter().cloned();
                serializer.collect_seq(rows.map(|($($name),+)| Row { $($name),+ }))
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<Vec<($($type),+)>, D::Error> {
                let rows = Vec::<Row>::deserialize(deserializer)?;
                Ok(rows.into_iter().map(|row| ($(row.$name),+)).collect())
            }
        }
    };
}
pub(super) use rows;

/// Declares a module for a `u128`, which is encoded as two fields.
macro_rules! halves {
    ($module:ident { $high:ident, $low:ident }) => {
        mod $module {
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            #[derive(Serialize, Deserialize)]
            struct Halves {
                $high: u64,
                $low: u64,
            }

            #[expect(clippy::cast_possible_truncation, reason = "the halves of a number")]
            pub(super) fn serialize<S: Serializer>(
                number: &u128,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                let ($high, $low) = ((number >> 64) as u64, *number as u64);
                Halves { $high, $low }.serialize(serializer)
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<u128, D::Error> {
                let Halves { $high, $low } = Halves::deserialize(deserializer)?;
                Ok(u128::from($high) << 64 | u128::from($low))
            }
        }
    };
}
pub(super) use halves;

/// A message without fields: an empty map, so that later releases can add some.
pub(super) mod empty {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Empty {}

    pub(crate) fn serialize<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
        Empty {}.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
        Empty::deserialize(deserializer).map(|Empty {}| ())
    }
}

/// A duration in nanoseconds.
pub(super) mod nanoseconds {
    use super::{Deserialize, Deserializer, Duration, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        duration: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_nanos)
    }
}

/// A response to a client, as the frame that the client receives.
pub(super) mod response {
    use super::{
        BytesMut, Deserializer, Error as _, FrameReader, Response, Serializer, ser::Error as _,
        slice,
    };

    pub(crate) fn serialize<S: Serializer>(
        response: &Response,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut frame = BytesMut::new();
        response
            .append_to(&mut frame, 0)
            .map_err(S::Error::custom)?;
        serializer.serialize_bytes(&frame)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Response, D::Error> {
        let mut reader = FrameReader::new();
        reader.feed(slice::deserialize(deserializer)?);
        let frame = reader.next_frame().map_err(D::Error::custom)?;
        let frame = frame.filter(|_| reader.is_at_boundary());
        let frame = frame.ok_or_else(|| D::Error::custom("not exactly one frame"))?;
        Response::decode(frame.kind, &frame.body).map_err(D::Error::custom)
    }
}
