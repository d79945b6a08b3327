//! Gives a name to every object in the OpenAPI document. A client generator makes up a name, such
//! as `SpecType1`, for an object that has none.

use serde_json::{Map, Value, json};

/// The document's `components.schemas`.
type Schemas = Map<String, Value>;

const SCALAR_TYPES: [&str; 3] = ["string", "number", "boolean"];

/// Replaces the inline schema of each map in an object's fields by a reference to a named schema,
/// such as `StringMap`.
pub(super) fn replace_maps_with_refs(schemas: &mut Schemas) {
    let mut maps = Schemas::new();
    let properties = schemas.values_mut().filter_map(|schema| schema.get_mut("properties"));
    for field in properties.filter_map(Value::as_object_mut).flat_map(Map::values_mut) {
        replace_map_with_ref(field, &mut maps);
    }
    for (name, map) in maps {
        define(schemas, &name, map);
    }
}

/// Adds the schema `Spec` for a submitted job file: either its text, or its fields as a `JobSpec`
/// object. [`simplify`] adds the schemas of `JobSpec` and of the objects nested in it.
pub(super) fn add_job_spec(schemas: &mut Schemas) {
    let editor_schema = serde_json::from_str(&yard_common::spec::json_schema());
    let job_spec = simplify(&editor_schema.expect("the schema is JSON"), "job", schemas);
    schemas.insert("Spec".into(), json!({"anyOf": [{"type": "string"}, job_spec]}));
}

fn replace_map_with_ref(field: &mut Value, maps: &mut Schemas) {
    if let Some(items) = field.get_mut("items") {
        return replace_map_with_ref(items, maps);
    }
    if !has_type(field, "object") || field.get("properties").is_some() {
        return;
    }
    let mut values = field.get("additionalProperties").cloned().unwrap_or(json!(true));
    replace_map_with_ref(&mut values, maps);
    let name = format!("{}Map", type_name(&values));
    let mut reference =
        define(maps, &name, json!({"type": "object", "additionalProperties": values}));
    if has_type(field, "null") {
        reference = json!({"anyOf": [reference, {"type": "null"}]});
    }
    *field = with_description_of(field, reference);
}

/// The name of the type that a schema describes, such as `String`, `NullableUint32` or
/// `MetricValue`.
fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|path| path.rsplit_once('/')) {
        return name.into();
    }
    if let Some(items) = schema.get("items") {
        return format!("{}List", type_name(items));
    }
    if let Some(variant) = schema["anyOf"].get(0) {
        return format!("Nullable{}", type_name(variant));
    }
    let names = [&schema["format"], &schema["type"], &schema["type"][0]];
    let name = pascal_case(names.into_iter().find_map(Value::as_str).unwrap_or("json"));
    if has_type(schema, "null") { format!("Nullable{name}") } else { name }
}

/// Converts the schema with which editors validate a job field into one for client generators: a
/// union of a named object, a list and scalars. The result has no defaults, because a generated
/// client would send them as if the user had set them.
///
/// An object is added to `schemas`, and named after the field's `key`: `job` becomes `JobSpec`.
fn simplify(schema: &Value, key: &str, schemas: &mut Schemas) -> Value {
    // The items of a list or map are named in the singular: each of `mounts` is a `MountSpec`.
    let item_key = key.strip_suffix('s').unwrap_or(key);
    let mut variants = Vec::new();
    if has_type(schema, "object") {
        let mut object = json!({"type": "object"});
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            object["properties"][name] = with_description_of(field, simplify(field, name, schemas));
        }
        if let Some(required) = schema.get("required") {
            object["required"] = required.clone();
        }
        match &schema["additionalProperties"] {
            Value::Null => {}
            Value::Bool(is_open) => object["additionalProperties"] = json!(is_open),
            values => object["additionalProperties"] = simplify(values, item_key, schemas),
        }
        variants.push(define(schemas, &format!("{}Spec", pascal_case(key)), object));
    }
    if has_type(schema, "array") {
        variants
            .push(json!({"type": "array", "items": simplify(&schema["items"], item_key, schemas)}));
    }
    let scalar_types = SCALAR_TYPES.into_iter().filter(|name| has_type(schema, name));
    variants.extend(scalar_types.map(|name| json!({"type": name})));
    match variants.len() {
        // An enumeration's schema has no `type`, and so yields no variant. Accept any value: the
        // field's description lists the valid ones.
        0 => json!({}),
        1 => variants.remove(0),
        _ => json!({"anyOf": variants}),
    }
}

/// Adds a named schema, and returns a reference to it.
fn define(schemas: &mut Schemas, name: &str, schema: Value) -> Value {
    let defined = schemas.entry(name).or_insert_with(|| schema.clone());
    assert!(*defined == schema, "two different schemas are named {name}");
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn with_description_of(original: &Value, mut schema: Value) -> Value {
    if let Some(description) = original.get("description") {
        schema["description"] = description.clone();
    }
    schema
}

fn has_type(schema: &Value, name: &str) -> bool {
    let types = &schema["type"];
    types == name || types.as_array().is_some_and(|types| types.contains(&json!(name)))
}

fn pascal_case(snake_case: &str) -> String {
    let capitalize = |word: &str| {
        let (initial, rest) = word.split_at_checked(1).unwrap_or_default();
        initial.to_ascii_uppercase() + rest
    };
    snake_case.split('_').map(capitalize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The paths of the objects and enumerations that are defined inline below `value`.
    fn unnamed_types(value: &Value, path: &str) -> Vec<String> {
        let children: Vec<(String, &Value)> = match value {
            Value::Object(map) => map.iter().map(|(key, child)| (key.clone(), child)).collect(),
            Value::Array(list) => list.iter().map(|child| (String::new(), child)).collect(),
            _ => Vec::new(),
        };
        let mut paths = Vec::new();
        for (key, child) in children {
            let path = format!("{path}/{key}");
            if has_type(child, "object") || child["enum"].is_array() {
                paths.push(path.clone());
            }
            paths.extend(unnamed_types(child, &path));
        }
        paths
    }

    #[test]
    fn every_object_and_enumeration_has_a_name() {
        let document = crate::api::register_operations().openapi.finish();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        let mut paths = unnamed_types(&document["paths"], "paths");
        paths.extend(schemas.iter().flat_map(|(name, schema)| unnamed_types(schema, name)));
        assert_eq!(paths, [""; 0]);
        for name in ["Spec", "JobSpec", "ResourcesSpec", "MountSpec", "StringMap"] {
            assert!(schemas.contains_key(name), "{name}");
        }
    }
}
