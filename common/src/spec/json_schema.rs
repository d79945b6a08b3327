//! The JSON Schema of the job file, for editors. It is derived from the `record!` declarations.
//!
//! The schema accepts every valid job file, and rejects unknown fields, unknown enum values, and
//! misplaced lists and mappings. Formats, ranges and rules between fields are left to validation.

use super::job::JobFields;
use super::json::Json;
use super::walk::FieldOutline;

/// The newest draft of JSON Schema that all versions of yaml-language-server support.
const SCHEMA_DIALECT: &str = "http://json-schema.org/draft-07/schema#";

/// The JSON types that a YAML scalar can have. All are allowed for any scalar field, because the
/// job file parser reads only a scalar's text.
const SCALAR_TYPES: [&str; 3] = ["string", "number", "boolean"];

/// The JSON Schema of the job file, as compact JSON.
#[must_use]
pub fn json_schema() -> String {
    let extension_keys = vec![(r"^(x-|\$schema$)".into(), Json::Bool(true))];
    Schema::record(JobFields::fields())
        .with_keyword("$schema", json_string(SCHEMA_DIALECT))
        .with_keyword("title", json_string("Trainyard job file"))
        .with_keyword("patternProperties", Json::Map(extension_keys))
        .into_json()
        .to_string()
}

/// The JSON Schema of a field's values. `Schema::default()` accepts any value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Schema {
    /// The accepted JSON types; empty if the type is not restricted.
    types: Vec<&'static str>,
    /// The JSON Schema keywords other than `type`, each with its value.
    keywords: Vec<(String, Json)>,
}

impl Schema {
    /// Any scalar.
    pub(crate) fn scalar() -> Schema {
        Schema::default().or_scalar()
    }

    /// One of `words`, in any case. Editors suggest the lowercase spelling.
    pub(crate) fn words(words: &[&str]) -> Schema {
        let patterns: Vec<String> =
            words.iter().map(|word| case_insensitive_pattern(word)).collect();
        let enum_values = Json::List(words.iter().map(|word| json_string(word)).collect());
        let pattern = json_string(&format!("^({})$", patterns.join("|")));
        Schema::any_of([
            Schema::default().with_keyword("enum", enum_values),
            Schema::from_types(&["string"]).with_keyword("pattern", pattern),
        ])
    }

    /// A list, or a single scalar with comma-separated items.
    pub(crate) fn list(item: Schema) -> Schema {
        Schema::from_types(&["array", "null"]).with_keyword("items", item.into_json()).or_scalar()
    }

    /// A mapping whose keys the user chooses.
    pub(crate) fn map(value: Schema) -> Schema {
        Schema::from_types(&["object", "null"])
            .with_keyword("additionalProperties", value.into_json())
    }

    /// A mapping that has only these fields.
    pub(crate) fn record(fields: Vec<FieldOutline>) -> Schema {
        let required_fields = fields.iter().filter(|field| field.default.is_none());
        let required_keys: Vec<Json> =
            required_fields.map(|field| json_string(field.key)).collect();
        let schema = Schema::from_types(&["object", "null"])
            .with_fields(fields)
            .with_keyword("additionalProperties", Json::Bool(false));
        if required_keys.is_empty() {
            schema
        } else {
            schema.with_keyword("required", Json::List(required_keys))
        }
    }

    /// Describes these fields of a mapping, without forbidding other keys.
    pub(crate) fn with_fields(self, fields: Vec<FieldOutline>) -> Schema {
        self.with_keyword(
            "properties",
            Json::Map(fields.into_iter().map(field_to_property).collect()),
        )
    }

    /// Adds the scalar types to the accepted types. If the type was not restricted, only scalars
    /// are accepted afterwards.
    pub(crate) fn or_scalar(mut self) -> Schema {
        self.types.extend(SCALAR_TYPES);
        self
    }

    /// Also accepts a list of scalars.
    pub(crate) fn or_list(mut self) -> Schema {
        self.types.push("array");
        self.with_keyword("items", Schema::scalar().into_json())
    }

    /// Also accepts the values that leave an optional field unset.
    pub(crate) fn or_none(self) -> Schema {
        let unset_values = Json::List(vec![Json::Null, json_string("none")]);
        Schema::any_of([self, Schema::default().with_keyword("enum", unset_values)])
    }

    fn from_types(types: &[&'static str]) -> Schema {
        Schema { types: types.to_vec(), keywords: Vec::new() }
    }

    fn any_of(choices: [Schema; 2]) -> Schema {
        Schema::default().with_keyword("anyOf", Json::List(choices.map(Schema::into_json).into()))
    }

    fn with_keyword(mut self, keyword: &str, value: Json) -> Schema {
        self.keywords.push((keyword.into(), value));
        self
    }

    fn into_json(mut self) -> Json {
        if !self.types.is_empty() {
            let types = Json::List(self.types.into_iter().map(json_string).collect());
            self.keywords.push(("type".into(), types));
        }
        Json::Map(self.keywords)
    }
}

/// The entry for a field in `properties`: its key and its schema.
fn field_to_property(field: FieldOutline) -> (String, Json) {
    let description = format!("{}\n\nType: {}", field.description, field.type_name);
    let schema = (field.schema)().with_keyword("description", Json::Text(description));
    let schema = match field.default {
        // A mapping's default is omitted, because its fields list their own defaults.
        None | Some(Json::Null | Json::Map(_)) => schema,
        Some(default) => schema.with_keyword("default", default),
    };
    (field.key.into(), schema.into_json())
}

/// A pattern that matches `word` in any case; the patterns of JSON Schema have no flags.
fn case_insensitive_pattern(word: &str) -> String {
    let to_character_class = |character: char| {
        if character.is_ascii_alphabetic() {
            format!("[{}{}]", character.to_ascii_lowercase(), character.to_ascii_uppercase())
        } else {
            format!("[{character}]")
        }
    };
    word.chars().map(to_character_class).collect()
}

fn json_string(text: &str) -> Json {
    Json::Text(text.into())
}
