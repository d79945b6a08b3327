//! The JSON Schema of the job file, for the editor and for the REST API.

use crate::actions::NoParameters;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value};
use std::sync::LazyLock;

static SCHEMA: LazyLock<Map<String, Value>> = LazyLock::new(|| {
    serde_json::from_str(&yard_common::spec::json_schema()).expect("the schema is a JSON object")
});

/// The JSON Schema (draft 7) of the job file, as `yard schema --json-schema` prints it.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JobFileSchema(Map<String, Value>);

/// Handles `GET /job-schema` of the REST API. The `()` stands for a path without parameters.
pub(crate) async fn get(_: AuthenticatedUser, (): (), _: NoParameters) -> Result<JobFileSchema> {
    Ok(JobFileSchema(SCHEMA.clone()))
}

/// Whether job files have this top-level field.
pub(crate) fn is_field(name: &str) -> bool {
    SCHEMA["properties"].get(name).is_some()
}

pub(crate) fn launcher_names() -> Vec<String> {
    let names = SCHEMA["properties"]["launch"]["anyOf"][0]["enum"].as_array();
    names.into_iter().flatten().filter_map(Value::as_str).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn boolean_fields_have_the_examples_that_the_editor_suggests() {
        let fields = &SCHEMA["properties"];
        for field in [&fields["hold"], &fields["spot"], &fields["image"]["properties"]["root"]] {
            assert_eq!(field["examples"], json!([true, false]), "{field}");
        }
        assert_eq!(fields["nodes"].get("examples"), None);
    }
}
