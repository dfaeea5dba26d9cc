//! Runs tests on each storage engine that is compiled in.

/// The storage engine used when a test does not choose one.
pub const DEFAULT_ENGINE: &str = if cfg!(feature = "rocksdb") { "rocksdb" } else { "fjall" };

/// Declares the tests `NAME::fjall` and `NAME::rocksdb` for a function `NAME(engine: &str)`.
#[macro_export]
macro_rules! on_each_engine {
    ($(#[$attribute:meta])* $test:ident) => {
        mod $test {
            #[test]
            $(#[$attribute])*
            fn fjall() {
                super::$test("fjall");
            }

            #[test]
            #[cfg(feature = "rocksdb")]
            $(#[$attribute])*
            fn rocksdb() {
                super::$test("rocksdb");
            }
        }
    };
}
