//! The arguments that a write accepts as its value, whether owned or borrowed.

use std::borrow::Cow;

use bytes::Bytes;

/// A value for a [`Bucket`](crate::Bucket): text or bytes. A borrowed value is copied, and an owned one is
/// not.
pub trait IntoBytes {
    /// Converts the value.
    fn into_bytes(self) -> Bytes;
}

impl<T: AsRef<[u8]> + ?Sized> IntoBytes for &T {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl IntoBytes for Cow<'_, str> {
    fn into_bytes(self) -> Bytes {
        self.into_owned().into()
    }
}

macro_rules! into_bytes_without_copy {
    ($($owned:ty),+) => {$(
        impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        }
    )+};
}
into_bytes_without_copy!(Bytes, String, Vec<u8>, Box<[u8]>);

/// A value for a [`TypedBucket<T>`](crate::TypedBucket): a `T` or a `&T`. A `&str` also stands for a
/// `String`, and a slice for a `Vec`.
pub trait AsValue<T> {
    /// Calls `read` with the value.
    fn with_value<R>(&self, read: impl FnOnce(&T) -> R) -> R;
}

impl<T> AsValue<T> for T {
    fn with_value<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(self)
    }
}

impl<T> AsValue<T> for &T {
    fn with_value<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(self)
    }
}

impl AsValue<String> for &str {
    fn with_value<R>(&self, read: impl FnOnce(&String) -> R) -> R {
        read(&(*self).to_owned())
    }
}

impl<T: Clone> AsValue<Vec<T>> for &[T] {
    fn with_value<R>(&self, read: impl FnOnce(&Vec<T>) -> R) -> R {
        read(&self.to_vec())
    }
}
