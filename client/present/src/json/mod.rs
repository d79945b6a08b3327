//! The public JSON of Trainyard, as types: `-o json`, the REST API and webhooks.
//!
//! A field is a released key: never rename or remove one, or change its type. An `Option` is
//! printed as `null`, unless the field says that it is skipped. Doc comments become the
//! descriptions in the OpenAPI document, so write them for users. A key that ends in `_wall_ms` is
//! a Unix time, and one that ends in `_cluster_ms` is on the cluster's monotonic clock.

mod access;
mod cluster;
mod common;
mod explanation;
mod history;
mod job;
mod job_details;
mod machine;
mod managed_pool;
mod metrics;
mod node;
mod node_facts;
mod pool;
mod queue;
mod volume;

pub use access::*;
pub use cluster::*;
pub use common::*;
pub use explanation::*;
pub use history::*;
pub use job::*;
pub use job_details::*;
pub use machine::*;
pub use managed_pool::*;
pub use metrics::*;
pub use node::*;
pub use node_facts::*;
pub use pool::*;
pub use queue::*;
pub use volume::*;

use serde::Serialize;
use serde_json::Value;

/// The JSON of an object, with its keys in alphabetical order, as all formats print them.
///
/// # Panics
/// If the object has a map whose keys are not strings. No type of this module has one.
pub fn to_value(object: impl Serialize) -> Value {
    serde_json::to_value(object).expect("all map keys are strings")
}

/// Adds the keys of `part` to a JSON object.
pub(crate) fn extend(object: &mut Value, part: impl Serialize) {
    if let Value::Object(fields) = to_value(part) {
        for (key, value) in fields {
            object[key] = value;
        }
    }
}

/// Converts each message to its JSON type.
pub fn all<M, T: From<M>>(messages: impl IntoIterator<Item = M>) -> Vec<T> {
    messages.into_iter().map(T::from).collect()
}

/// None for an empty string, by which protobuf marks an absent one.
fn nonempty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

#[cfg(test)]
mod tests;
