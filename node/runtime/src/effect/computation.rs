//! Work that takes too long for the node's lock, such as planning a change of a large ring.
//!
//! A computation owns its inputs and has no side effects, so it can run at any time, on any thread.

use std::{any::Any, fmt, sync::Arc};

/// A function that the server evaluates while the node handles other inputs.
#[derive(Clone)]
pub struct Computation(Arc<dyn Fn() -> Computed + Send + Sync>);

/// The result of a [`Computation`]. Only the node knows its type.
#[derive(Debug)]
pub struct Computed(Box<dyn Any + Send>);

impl Computation {
    /// Wraps a function whose result depends only on what it has captured.
    pub fn new<T: Any + Send>(function: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self(Arc::new(move || Computed(Box::new(function()))))
    }

    /// Evaluates the function. This can take seconds.
    #[must_use]
    pub fn run(self) -> Computed {
        (self.0)()
    }
}

impl fmt::Debug for Computation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Computation")
    }
}

impl Computed {
    /// Returns the result.
    ///
    /// # Panics
    ///
    /// If the function has returned another type.
    #[must_use]
    pub fn into_result<T: Any>(self) -> T {
        *self.0.downcast().expect("the node knows what it has asked for")
    }
}
