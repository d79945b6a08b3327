//! Builds the OpenAPI document from the types of requests and responses.

use crate::error::WebError;
use crate::notify::payload::{BudgetEvent, JobEvent, Payload};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

/// The operations that were described so far, and the named schemas that they refer to.
pub(super) struct OpenApi {
    paths: Value,
    /// In a request, a field with a default is optional; a response always has it.
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl OpenApi {
    pub(super) fn new() -> OpenApi {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        OpenApi {
            paths: json!({}),
            requests: settings.clone().for_deserialize().into_generator(),
            responses: settings.for_serialize().into_generator(),
        }
    }

    /// The `content` of a JSON response.
    pub(super) fn json_response<T: JsonSchema>(&mut self) -> Value {
        json!({"application/json": {"schema": self.responses.subschema_for::<T>()}})
    }

    /// Describes a GET with the path parameter `P` and the query `Q`.
    pub(super) fn get<P: JsonSchema, Q: JsonSchema>(
        &mut self,
        path: &str,
        summary: &str,
        content: Value,
    ) {
        let mut parameters = Vec::from_iter(path_parameter::<P>(path));
        parameters.extend(query_parameters::<Q>());
        self.paths[path]["get"] = self.operation(summary, parameters, content);
    }

    /// Describes a POST with the path parameter `P`, the body `B` and the response `R`.
    pub(super) fn post<P: JsonSchema, B: JsonSchema, R: JsonSchema>(
        &mut self,
        path: &str,
        summary: &str,
    ) {
        let content = self.json_response::<R>();
        let parameters = Vec::from_iter(path_parameter::<P>(path));
        let mut operation = self.operation(summary, parameters, content);
        operation["requestBody"] = json!({
            "required": inline_schema::<B>()["required"].is_array(),
            "content": {"application/json": {"schema": self.requests.subschema_for::<B>()}},
        });
        self.paths[path]["post"] = operation;
    }

    /// The document, without `servers`.
    pub(super) fn finish(mut self) -> Value {
        // No operation returns them, but the receivers of webhooks need their schemas.
        self.responses.subschema_for::<Payload<JobEvent>>();
        self.responses.subschema_for::<Payload<BudgetEvent>>();
        let mut schemas = self.responses.take_definitions(true);
        for (name, schema) in self.requests.take_definitions(true) {
            assert!(!schemas.contains_key(&name), "a request and a response are named {name}");
            schemas.insert(name, schema);
        }
        json!({
            "openapi": "3.1.0",
            "info": {"title": "Trainyard", "version": env!("CARGO_PKG_VERSION")},
            "security": [{"token": []}],
            "paths": self.paths,
            "components": {
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
                "schemas": schemas,
            },
        })
    }

    fn operation(&mut self, summary: &str, parameters: Vec<Value>, content: Value) -> Value {
        let words = summary.split(' ').filter(|word| !["a", "an", "the"].contains(word));
        json!({
            "summary": summary,
            "operationId": words.collect::<Vec<_>>().join("_").to_lowercase(),
            "parameters": parameters,
            "responses": {
                "200": {"description": "Success", "content": content},
                "default": {"description": "Failure", "content": self.json_response::<WebError>()},
            },
        })
    }
}

fn path_parameter<P: JsonSchema>(path: &str) -> Option<Value> {
    let name = path.split(['{', '}']).nth(1)?;
    Some(json!({"name": name, "in": "path", "required": true, "schema": inline_schema::<P>()}))
}

fn query_parameters<Q: JsonSchema>() -> Vec<Value> {
    let parameter = |(name, schema): (&String, &Value)| {
        let mut schema = schema.clone();
        // A query has no null; an optional parameter is left out.
        if schema["type"].is_array() {
            schema["type"] = schema["type"][0].take();
            schema.as_object_mut().and_then(|keywords| keywords.remove("default"));
        }
        json!({"name": name, "in": "query", "schema": schema})
    };
    inline_schema::<Q>()["properties"].as_object().into_iter().flatten().map(parameter).collect()
}

/// A schema without references.
fn inline_schema<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    schema.remove("title");
    schema.to_value()
}
