//! The JSON Schema of the job file, for editors. It is derived from the `record!` declarations.
//!
//! The schema accepts every valid job file, and rejects unknown fields, unknown enum values,
//! malformed sizes and durations, and misplaced lists and mappings. Other formats, ranges and rules
//! between fields are left to validation.

use super::job::JobFields;
use super::json::Json;
use super::walk::FieldOutline;

/// The newest draft of JSON Schema that all versions of yaml-language-server support.
const SCHEMA_DIALECT: &str = "http://json-schema.org/draft-07/schema#";

/// The JSON types that a YAML scalar can have. All are allowed for any scalar field, because the
/// job file parser reads only a scalar's text.
const SCALAR_TYPES: [&str; 3] = ["string", "number", "boolean"];

/// Matches the top-level keys that the parser ignores.
const EXTENSION_KEY_PATTERN: &str = r"^(x-|\$schema$)";

/// Matches text with any character outside ASCII. The parser first converts typographic characters,
/// which a pattern cannot do, so such text is left to validation.
const NON_ASCII_PATTERN: &str = r"[^\x00-\x7f]";

/// Matches a decimal number without a sign: `2`, `1.5` or `.5`.
pub(crate) const DECIMAL_PATTERN: &str = r"[0-9]*\.?[0-9]+";

/// The JSON Schema of the job file, as compact JSON.
#[must_use]
pub fn json_schema() -> String {
    let fields = JobFields::fields();
    let known_keys = fields.iter().map(|field| (field.key.into(), Json::Bool(true))).collect();
    let only_known_keys = Schema::default()
        .with_keyword("properties", Json::Map(known_keys))
        .with_keyword("additionalProperties", Json::Bool(false));
    // `patternProperties` gives a confusing message for a mistyped field: validators report that it
    // does not match a regular expression. So use it only for the few files that have an extension
    // key.
    let extension_keys = Json::Map(vec![(EXTENSION_KEY_PATTERN.into(), Json::Bool(true))]);
    let known_or_extension_keys =
        only_known_keys.clone().with_keyword("patternProperties", extension_keys);
    let forbidden_keys = Json::Map(vec![(EXTENSION_KEY_PATTERN.into(), Json::Bool(false))]);
    let has_no_extension_key = Schema::default().with_keyword("patternProperties", forbidden_keys);
    Schema::open_record(fields)
        .with_keyword("$schema", json_string(SCHEMA_DIALECT))
        .with_keyword("title", json_string("Trainyard job file"))
        .with_keyword("if", has_no_extension_key.into_json())
        .with_keyword("then", only_known_keys.into_json())
        .with_keyword("else", known_or_extension_keys.into_json())
        .into_json()
        .to_string()
}

/// The JSON Schema of a field's values. `Schema::default()` accepts any value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Schema {
    /// The accepted JSON types; empty if the type is not restricted.
    types: Vec<&'static str>,
    /// A string must match one of these patterns as a whole; empty if any string is accepted.
    text_patterns: Vec<String>,
    /// The JSON Schema keywords other than `type`, each with its value.
    keywords: Vec<(String, Json)>,
}

impl Schema {
    /// Any scalar.
    pub(crate) fn scalar() -> Schema {
        Schema::default().or_scalar()
    }

    /// Any scalar, since a boolean may also be written as `yes`. Editors suggest the examples.
    pub(crate) fn boolean() -> Schema {
        let examples = Json::List(vec![Json::Bool(true), Json::Bool(false)]);
        Schema::scalar().with_keyword("examples", examples)
    }

    /// A size or a duration: a string that matches `pattern`, or the number 0, which needs no unit.
    pub(crate) fn quantity(pattern: String) -> Schema {
        let zero = Schema::default().with_keyword("const", Json::Int(0));
        // `if` and `else` give a clearer message than `anyOf`: validators report that `90` is not a
        // string.
        let other_values = Schema::from_types(&["string", "null"]);
        Schema { text_patterns: vec![pattern], ..Schema::from_types(&["string", "number"]) }
            .with_keyword("if", zero.into_json())
            .with_keyword("else", other_values.into_json())
    }

    /// One of `words`, in any case. Editors suggest the lowercase spelling.
    pub(crate) fn enumeration(words: &[&str]) -> Schema {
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
        Schema::open_record(fields).with_keyword("additionalProperties", Json::Bool(false))
    }

    /// A mapping that has these fields, and may have other keys.
    fn open_record(fields: Vec<FieldOutline>) -> Schema {
        let required_fields = fields.iter().filter(|field| field.default.is_none());
        let required_keys: Vec<Json> =
            required_fields.map(|field| json_string(field.key)).collect();
        let schema = Schema::from_types(&["object", "null"]).with_fields(fields);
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

    /// Also accepts these words, in any case. Changes nothing if any string is accepted already.
    pub(crate) fn or_words<'a>(mut self, words: impl IntoIterator<Item = &'a str>) -> Schema {
        if !self.text_patterns.is_empty() {
            self.text_patterns.extend(words.into_iter().map(case_insensitive_pattern));
        }
        self
    }

    /// Also accepts the values that leave an optional field unset.
    pub(crate) fn or_none(mut self) -> Schema {
        if self.types.is_empty() {
            let unset_values = Json::List(vec![Json::Null, json_string("none")]);
            return Schema::any_of([self, Schema::default().with_keyword("enum", unset_values)]);
        }
        // Avoid `anyOf`: validators would report only that no alternative matches, and not which
        // field of a mapping is wrong.
        if !self.types.contains(&"string") {
            self.types.push("string");
            self.text_patterns.push("none".into());
        } else if !self.text_patterns.is_empty() {
            self.text_patterns.push("none".into());
        }
        if !self.types.contains(&"null") {
            self.types.push("null");
        }
        self
    }

    fn from_types(types: &[&'static str]) -> Schema {
        Schema { types: types.to_vec(), ..Schema::default() }
    }

    fn any_of(choices: [Schema; 2]) -> Schema {
        Schema::default().with_keyword("anyOf", Json::List(choices.map(Schema::into_json).into()))
    }

    fn with_keyword(mut self, keyword: &str, value: Json) -> Schema {
        self.keywords.push((keyword.into(), value));
        self
    }

    fn into_json(mut self) -> Json {
        if !self.text_patterns.is_empty() {
            let pattern =
                format!(r"^\s*({})\s*$|{NON_ASCII_PATTERN}", self.text_patterns.join("|"));
            self.keywords.push(("pattern".into(), Json::Text(pattern)));
        }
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
pub(crate) fn case_insensitive_pattern(word: &str) -> String {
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

#[cfg(test)]
mod tests {
    use crate::Bytes;
    use crate::spec::gpus::GpuMemory;
    use crate::spec::retry::Backoff;
    use crate::spec::time::DurationMs;
    use crate::spec::walk::Scalar;
    use regex_lite::Regex;

    /// Joins up to four of the `|`-separated `pieces` in every order, and checks that the pattern
    /// of `T` matches each text that `T` can parse.
    fn assert_pattern_covers_parser<T: Scalar>(pieces: &str) {
        let pattern = format!("^({})$", T::scalar_schema().text_patterns.join("|"));
        let pattern = Regex::new(&pattern).unwrap();
        let mut texts = vec![String::new()];
        for _ in 0..4 {
            let extend = |text: String| pieces.split('|').map(move |piece| text.clone() + piece);
            texts = texts.into_iter().flat_map(extend).collect();
        }
        texts.retain(|text| text.trim() == text && T::parse(text).is_ok());
        assert!(texts.len() > 50, "only {} texts are valid", texts.len());
        texts.retain(|text| !pattern.is_match(text));
        assert_eq!(texts, [""; 0]);
    }

    #[test]
    fn duration_patterns_match_all_valid_durations() {
        let pieces = "|0|2|.5| |,|and |H|1m|Secs|MS|1w| days, |-|:30|P|t|1D|..";
        assert_pattern_covers_parser::<DurationMs>(pieces);
        assert_pattern_covers_parser::<Backoff>("|0|1s|2 min| |,|..|P1D|1-2");
    }

    #[test]
    fn size_patterns_match_all_valid_sizes() {
        let pieces = "|0|2|.5|.0| |\t|e1|E-2|e+0|k|G|P|i|I|b|B";
        assert_pattern_covers_parser::<Bytes>(pieces);
        assert_pattern_covers_parser::<GpuMemory>(pieces);
    }
}
