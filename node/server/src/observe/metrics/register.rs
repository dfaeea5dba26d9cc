//! Registers series with few, fixed labels.

use std::fmt::Debug;

use prometheus_client::{
    metrics::family::Family,
    registry::{Metric, Registry},
};

/// One label with a fixed set of values.
pub(super) type Label = [(&'static str, &'static str); 1];

/// Registers a family of series that differ in one label.
pub(super) fn register_family<M>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> Family<Label, M>
where
    M: Default + Clone + Send + Sync + Debug + 'static,
    Family<Label, M>: Metric,
{
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

/// Registers a series without labels.
pub(super) fn register_unlabelled<M>(registry: &mut Registry, name: &str, help: &str) -> M
where
    M: Default + Clone + Metric,
{
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}
