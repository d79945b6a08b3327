//! Builds the OpenAPI document from the types of requests and responses.

use super::named_schemas;
use crate::error::WebError;
use crate::webhook_payload::{BudgetEvent, JobEvent, Payload};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

/// The operations that were described so far, and the named schemas that they refer to.
pub(super) struct OpenApiBuilder {
    paths: Value,
    /// Requests and responses have separate generators, because a field with a default is optional
    /// in a request, but always present in a response.
    request_schemas: SchemaGenerator,
    response_schemas: SchemaGenerator,
}

impl OpenApiBuilder {
    pub(super) fn new() -> OpenApiBuilder {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        OpenApiBuilder {
            paths: json!({}),
            request_schemas: settings.clone().for_deserialize().into_generator(),
            response_schemas: settings.for_serialize().into_generator(),
        }
    }

    /// The `content` object of a response with the JSON body `T`. Adds `T` to the named schemas.
    pub(super) fn json_content<T: JsonSchema>(&mut self) -> Value {
        json!({"application/json": {"schema": self.response_schemas.subschema_for::<T>()}})
    }

    /// Describes a GET with the path parameter `P` and the query `Q`.
    pub(super) fn describe_get<P: JsonSchema, Q: JsonSchema>(
        &mut self,
        path: &str,
        summary: &str,
        content: Value,
    ) {
        let mut parameters = Vec::from_iter(path_parameter::<P>(path));
        parameters.extend(query_parameters::<Q>());
        self.paths[path]["get"] = self.operation_object(summary, parameters, content);
    }

    /// Adds range requests to the description of a download.
    pub(super) fn describe_ranges(&mut self, path: &str) {
        let header = |name, description| {
            let schema = json!({"type": "string"});
            json!({"name": name, "in": "header", "description": description, "schema": schema})
        };
        let operation = &mut self.paths[path]["get"];
        operation["parameters"].as_array_mut().expect("the operation was described").extend([
            header("Range", "One range of a file, such as `bytes=1000-`. Archives have no ranges."),
            header("If-Range", "The file's `ETag`. If it has changed, the whole file is returned."),
        ]);
        operation["responses"]["206"] =
            json!({"description": "The requested range", "content": binary_content()});
    }

    /// Describes a POST with the path parameter `P`, the body `B` and the response `R`.
    pub(super) fn describe_post<P: JsonSchema, B: JsonSchema, R: JsonSchema>(
        &mut self,
        path: &str,
        summary: &str,
    ) {
        let content = self.json_content::<R>();
        let parameters = Vec::from_iter(path_parameter::<P>(path));
        let mut operation = self.operation_object(summary, parameters, content);
        let has_required_fields = inline_schema::<B>()["required"].is_array();
        operation["requestBody"] = json!({
            "required": has_required_fields,
            "content": {"application/json": {"schema": self.request_schemas.subschema_for::<B>()}},
        });
        self.paths[path]["post"] = operation;
    }

    /// The document, without `servers`.
    pub(super) fn finish(mut self) -> Value {
        // No operation returns the webhook payloads, but the receivers of webhooks need their
        // schemas. So add them to the named schemas.
        self.response_schemas.subschema_for::<Payload<JobEvent>>();
        self.response_schemas.subschema_for::<Payload<BudgetEvent>>();
        let apply_transforms = true;
        let mut schemas = self.response_schemas.take_definitions(apply_transforms);
        for (name, schema) in self.request_schemas.take_definitions(apply_transforms) {
            assert!(!schemas.contains_key(&name), "a request and a response are named {name}");
            schemas.insert(name, schema);
        }
        named_schemas::replace_maps_with_refs(&mut schemas);
        named_schemas::add_job_spec(&mut schemas);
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

    /// An OpenAPI operation object. Its id is the summary in snake case, without articles.
    fn operation_object(&mut self, summary: &str, parameters: Vec<Value>, content: Value) -> Value {
        let id_words = summary.split(' ').filter(|word| !["a", "an", "the"].contains(word));
        json!({
            "summary": summary,
            "operationId": id_words.collect::<Vec<_>>().join("_").to_lowercase(),
            "parameters": parameters,
            "responses": {
                "200": {"description": "Success", "content": content},
                "default": {"description": "Failure", "content": self.json_content::<WebError>()},
            },
        })
    }
}

/// The `content` object of a response that is a file. Without the schema, generated clients discard
/// the body.
pub(super) fn binary_content() -> Value {
    json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}})
}

/// Describes the `{name}` parameter of a path, if it has one.
fn path_parameter<P: JsonSchema>(path: &str) -> Option<Value> {
    let name = path.split(['{', '}']).nth(1)?;
    Some(json!({"name": name, "in": "path", "required": true, "schema": inline_schema::<P>()}))
}

fn query_parameters<Q: JsonSchema>() -> Vec<Value> {
    let describe_parameter = |(name, schema): (&String, &Value)| {
        let mut schema = schema.clone();
        // An `Option` has the type `[T, "null"]`. A query cannot express null, so keep only `T`,
        // and drop the null default.
        if schema["type"].is_array() {
            schema["type"] = schema["type"][0].take();
            schema.as_object_mut().and_then(|keywords| keywords.remove("default"));
        }
        json!({"name": name, "in": "query", "schema": schema})
    };
    let query_schema = inline_schema::<Q>();
    query_schema["properties"].as_object().into_iter().flatten().map(describe_parameter).collect()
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
