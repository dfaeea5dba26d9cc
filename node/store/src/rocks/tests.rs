//! Tests of RocksDB with real files.
