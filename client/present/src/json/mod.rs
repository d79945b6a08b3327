//! The public JSON of Trainyard, as types: `-o json`, the REST API and webhooks.
//!
//! Every field is a released JSON key: never rename or remove one, or change its type. `None` is
//! printed as `null`, unless the field has `skip_serializing_if` or is flattened. Doc comments
//! become the descriptions in the OpenAPI document, so write them for users. A key that ends in
//! `_wall_ms` is a Unix time, and one that ends in `_cluster_ms` is on the cluster's monotonic
//! clock.

mod access;
mod backups;
mod bucket;
mod checkpoint_status;
mod cluster;
mod common;
mod constraint;
mod data;
mod diagnosis;
mod explanation;
mod goodput;
mod history;
mod job;
mod job_details;
mod machine;
mod managed_pool;
mod metrics;
mod node;
mod node_inventory;
pub(crate) mod parameters;
mod pool;
mod queue;
mod readiness;
mod volume;
mod watchdog;

pub use access::*;
pub use backups::*;
pub use bucket::*;
pub use checkpoint_status::*;
pub use cluster::*;
pub use common::*;
pub use constraint::*;
pub use data::*;
pub use diagnosis::*;
pub use explanation::*;
pub use goodput::*;
pub use history::*;
pub use job::*;
pub use job_details::*;
pub use machine::*;
pub use managed_pool::*;
pub use metrics::*;
pub use node::*;
pub use node_inventory::*;
pub use pool::*;
pub use queue::*;
pub use readiness::*;
pub use volume::*;
pub use watchdog::*;

use serde::Serialize;
use serde_json::Value;

/// Serializes an object. Its keys are sorted alphabetically, and all output formats print them in
/// that order.
///
/// # Panics
/// If the object has a map whose keys are not strings. No type of this module has one.
pub fn to_value(object: impl Serialize) -> Value {
    serde_json::to_value(object).expect("all map keys are strings")
}

/// Serializes `extra_fields`, and adds its keys to the JSON `object`.
pub(crate) fn add_fields(object: &mut Value, extra_fields: impl Serialize) {
    if let Value::Object(fields) = to_value(extra_fields) {
        for (key, value) in fields {
            object[key] = value;
        }
    }
}

/// Converts a list of protobuf messages to a list of the corresponding JSON type.
pub fn convert_all<M, T: From<M>>(messages: impl IntoIterator<Item = M>) -> Vec<T> {
    messages.into_iter().map(T::from).collect()
}

/// Maps an empty string, which in protobuf means an absent value, to `None`.
fn none_if_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

#[cfg(test)]
mod tests;
