//! Backs up, restores and imports buckets, as a client of the cluster.
