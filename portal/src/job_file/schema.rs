//! The JSON Schema of the job file, for the editor and for the REST API.

use crate::actions::NoParameters;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::sync::LazyLock;

static SCHEMA: LazyLock<Map<String, Value>> = LazyLock::new(|| {
    serde_json::from_str(&yard_common::spec::json_schema()).expect("the schema is a JSON object")
});

/// The JSON Schema (draft 7) of the job file, as `yard schema --json-schema` prints it.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JobFileSchema(Map<String, Value>);

/// A job file as a JSON object.
#[derive(Default, Deserialize)]
pub(crate) struct JobFields(Map<String, Value>);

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

impl JobFields {
    pub(crate) fn into_json(self) -> String {
        Value::Object(self.0).to_string()
    }
}

/// Names and describes the top-level fields, but leaves their types open. Nearly every field of the
/// full schema is a union of short and long forms, for each of which a client generator would
/// invent a type name.
impl JsonSchema for JobFields {
    fn schema_name() -> Cow<'static, str> {
        "JobFields".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let fields = SCHEMA["properties"].as_object().into_iter().flatten();
        let properties: Map<String, Value> = fields
            .map(|(name, field)| (name.clone(), json!({"description": field["description"]})))
            .collect();
        json_schema!({
            "type": "object",
            "description": "The fields of a job file. `GET /job-schema` returns their types.",
            "properties": properties,
        })
    }
}
