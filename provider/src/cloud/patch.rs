//! The operator's changes to the request that creates a VM.

use crate::error::invalid_request_error;
use serde_json::Value;
use std::str::FromStr;
use yard_core::provision::ProviderError;

/// The value of the setting `patch`, in either format.
#[derive(Clone, Debug)]
pub(crate) enum Patch {
    /// JSON Patch (RFC 6902).
    Operations(json_patch::Patch),
    /// JSON Merge Patch (RFC 7396).
    Merge(Value),
}

impl FromStr for Patch {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Patch, serde_json::Error> {
        match serde_json::from_str(text)? {
            object @ Value::Object(_) => Ok(Patch::Merge(object)),
            other => serde_json::from_value(other).map(Patch::Operations),
        }
    }
}

impl Patch {
    /// Patches a request body. Fails if that changes the value at one of the JSON pointers in
    /// `protected_pointers`.
    pub(crate) fn apply(
        &self,
        body: &mut Value,
        protected_pointers: &[&str],
    ) -> Result<(), ProviderError> {
        let original = body.clone();
        match self {
            Patch::Merge(patch) => json_patch::merge(body, patch),
            Patch::Operations(patch) => json_patch::patch(body, patch).map_err(|error| {
                invalid_request_error(format!("the setting `patch` does not apply: {error}"))
            })?,
        }
        match protected_pointers
            .iter()
            .find(|pointer| original.pointer(pointer) != body.pointer(pointer))
        {
            None => Ok(()),
            Some(pointer) => Err(invalid_request_error(format!(
                "the setting `patch` changes {pointer}, which the cluster needs to manage the VM; \
                 remove that change (an object replaces whole lists: to extend one, write a JSON \
                 Patch)"
            ))),
        }
    }
}

/// The objects in the array at a JSON pointer.
pub(crate) fn objects_at<'a>(
    body: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let array = body.pointer_mut(pointer).and_then(Value::as_array_mut);
    array.into_iter().flatten().filter(|entry| entry.is_object())
}

/// Sets the field `key` of the object at a JSON pointer, unless the field exists, for example
/// because the operator's patch has set it.
pub(crate) fn set_default(body: &mut Value, pointer: &str, key: &str, value: impl Into<Value>) {
    if let Some(Value::Object(object)) = body.pointer_mut(pointer) {
        object.entry(key).or_insert(value.into());
    }
}

/// Recursively removes null fields, which come from settings that are not set.
pub(crate) fn remove_nulls(body: &mut Value) {
    if let Some(object) = body.as_object_mut() {
        object.retain(|_, value| !value.is_null());
        object.values_mut().for_each(remove_nulls);
    }
    body.as_array_mut().into_iter().flatten().for_each(remove_nulls);
}
