//! Messages about the build profile and Cargo features of this binary.

/// The warning that a debug build prints when it starts a node. `None` in a release build.
pub const UNOPTIMISED_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this is an unoptimised build, several times slower than a release; for production or \
         benchmarks, run `cargo build --release` and use target/release/quorate",
    )
} else {
    None
};

/// Returns the error text for using `capability` in a binary that lacks the Cargo feature `feature`.
pub fn missing_feature_message(capability: &str, feature: &str) -> String {
    format!(
        "this binary was built without {capability}; use a released package, or build it with \
         `cargo build --release --features {feature}`"
    )
}
