//! The warning about the build profile of this binary.

/// The warning that a debug build prints when it starts a node. `None` in a release build.
pub const UNOPTIMISED_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this is an unoptimised build, several times slower than a release; for production or \
         benchmarks, run `cargo build --release` and use target/release/quorate",
    )
} else {
    None
};
