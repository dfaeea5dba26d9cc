//! Tests of documents: a comparison with a model of histories, and one history for each rule.

mod limits;
mod merge_patch;
mod merge_rules;
mod reference_model;
mod replica_fixture;
mod unseen_values;
