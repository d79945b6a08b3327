//! Reads typed values from the syntax tree, and collects all problems instead of stopping at the
//! first.
//!
//! Each type that can appear in a job file implements [`SpecValue`], which reads it from a tree
//! node and writes it as JSON. The macros `record!` and `keyword_enum!` in `declare.rs` implement
//! the trait for mappings and for keyword enums. An invalid value is reported and replaced by its
//! default, so that the rest of the file can be checked; the file is rejected in any case.
//!
//! A parser returns an [`Issue`], which becomes a *problem* once the walk has added the field and
//! its location. A value that is valid but probably unintended causes a warning, whether it
//! comes from a file, a script or a flag.

use super::json::Json;
use super::json_schema::Schema;
use super::nearest::closest_match;
use super::problem::{Issue, Problems, escaped_excerpt};
use super::scalar::{UNLIMITED_KEYWORDS, check_decimal, check_unambiguous};
use super::tree::{Key, Location, Node, Style, Value, issue_to_problem};
use super::typography::{is_typographic_quote, normalize_typography};
use crate::limits::SPEC_ENTRIES_MAX;
use crate::{Diagnostic, ErrorCode};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// A type that can be the value of a field in a job file.
pub(crate) trait SpecValue: Sized + Clone + PartialEq {
    /// The maximum length of a list of this type.
    const LIST_MAX: usize = SPEC_ENTRIES_MAX;

    /// Reads a value from `node`. Returns `None` after reporting a problem to `walk`.
    fn read(node: &Node, walk: &mut Walk) -> Option<Self>;

    /// Converts the value to JSON, from which `read` returns the same value.
    fn write(&self, detail: JsonDetail) -> Json;

    /// Splits a scalar into items, if the user wrote one in place of a list of this type. On
    /// failure, returns a suggested fix.
    fn split(_: &str) -> Result<Vec<String>, String> {
        Err("start each item with a dash".into())
    }

    /// Whether the given lower-case text is a keyword for "no limit", which leaves an optional
    /// field of this type unset.
    fn is_unlimited(_: &str) -> bool {
        false
    }

    /// The name of the type for the job file reference, in Markdown.
    fn type_name() -> String {
        "mapping".into()
    }

    /// The fields of a mapping, for the schema and the reference.
    fn field_outlines() -> Vec<FieldOutline> {
        Vec::new()
    }

    /// The values that `read` accepts, for the JSON Schema. The default is a mapping with the
    /// fields of `field_outlines`, or any value if there are none.
    fn schema() -> Schema {
        let fields = Self::field_outlines();
        if fields.is_empty() { Schema::default() } else { Schema::record(fields) }
    }
}

/// The description of a field, for `yard schema` and the job file reference.
#[derive(Clone, Debug)]
pub(crate) struct FieldOutline {
    pub(crate) key: &'static str,
    /// See [`SpecValue::type_name`].
    pub(crate) type_name: String,
    /// `None` for a required field.
    pub(crate) default: Option<Json>,
    /// The field's documentation for users.
    pub(crate) description: String,
    /// The subfields, if the field is a mapping or a list of mappings.
    pub(crate) subfields: Vec<FieldOutline>,
    /// See [`SpecValue::schema`].
    pub(crate) schema: fn() -> Schema,
}

/// How the text of a scalar is checked and normalized before it is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// A value with a fixed syntax, such as a number, a duration or a keyword. Typographic
    /// characters are converted to ASCII. Quotes are needed only for a number that YAML could read
    /// in another base.
    Structured,
    /// An octal number. Like `Structured`, but a leading zero needs no quotes.
    Octal,
    /// A name. Typographic characters are converted to ASCII. Text that YAML could read as another
    /// type, such as `no`, needs quotes.
    Name,
    /// Free text, which is kept unchanged. It needs quotes in the same cases as a name.
    Text,
}

/// A [`SpecValue`] that is written as a single scalar.
pub(crate) trait Scalar: Sized + Clone + PartialEq {
    /// A description of the expected value, for messages: `a duration such as 90m`.
    const EXPECTED: &'static str;
    /// The maximum length of a list of this type.
    const LIST_MAX: usize = SPEC_ENTRIES_MAX;
    /// How the text is checked and normalized before [`Scalar::parse`] receives it.
    const READ_MODE: ReadMode = ReadMode::Structured;
    /// Whether a YAML list is also accepted, and parsed as its items joined by commas.
    const ACCEPTS_LIST: bool = false;

    fn parse(text: &str) -> Result<Self, Issue>;

    /// Converts the value to its canonical JSON form.
    fn to_json(&self) -> Json;

    /// See [`SpecValue::type_name`]. Defaults to [`Scalar::EXPECTED`] without its article.
    fn scalar_name() -> String {
        let noun = Self::EXPECTED.strip_prefix("a ").or(Self::EXPECTED.strip_prefix("an "));
        noun.unwrap_or(Self::EXPECTED).replace('*', "\\*")
    }

    /// See [`SpecValue::schema`].
    fn scalar_schema() -> Schema {
        if Self::ACCEPTS_LIST { Schema::scalar().or_list() } else { Schema::scalar() }
    }

    /// See [`SpecValue::split`]. The default splits at commas, which names and structured values do
    /// not contain.
    fn split(text: &str) -> Result<Vec<String>, String> {
        Ok(text.split(',').map(|item| item.trim().to_string()).collect())
    }

    /// See [`SpecValue::is_unlimited`].
    fn is_unlimited(_: &str) -> bool {
        false
    }
}

impl<T: Scalar> SpecValue for T {
    const LIST_MAX: usize = <T as Scalar>::LIST_MAX;

    fn read(node: &Node, walk: &mut Walk) -> Option<T> {
        let comma_joined_items = if T::ACCEPTS_LIST { node.comma_separated_items() } else { None };
        let text = match comma_joined_items {
            Some(text) => text.into(),
            None => walk.read_text(node, T::EXPECTED, T::READ_MODE)?,
        };
        walk.ok_or_reject(node, T::parse(&text))
    }

    fn write(&self, _: JsonDetail) -> Json {
        self.to_json()
    }

    fn split(text: &str) -> Result<Vec<String>, String> {
        <T as Scalar>::split(text)
    }

    fn is_unlimited(text: &str) -> bool {
        <T as Scalar>::is_unlimited(text)
    }

    fn type_name() -> String {
        T::scalar_name()
    }

    fn schema() -> Schema {
        T::scalar_schema()
    }
}

/// The level of detail of the JSON output: which fields of a mapping are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JsonDetail {
    /// Only the fields that differ from their defaults.
    NonDefaultFields,
    AllFields,
}

/// A segment of a field's path.
#[derive(Clone, Debug)]
enum PathSegment {
    Key(String),
    Index(usize),
}

/// The state of a walk over one syntax tree: the path of the current field, and the problems and
/// warnings found so far.
pub(crate) struct Walk {
    pub(crate) problems: Problems,
    pub(crate) warnings: Vec<Diagnostic>,
    /// The checks that have failed, by the index of their warning.
    pub(crate) failed_checks: std::collections::BTreeMap<usize, super::checks::Check>,
    /// Whether the job was already accepted and stored. Validation rules that were added since then
    /// must not reject it.
    pub(crate) is_stored_job: bool,
    /// Whether the job is in its canonical form, the JSON that `JobSpec::to_json` writes. This
    /// affects a parameter whose values are all quoted. In a job file, the quotes give the values
    /// the type string. In the canonical form, they leave the type unknown.
    pub(crate) is_canonical: bool,
    path: Vec<PathSegment>,
}

impl Walk {
    pub(crate) fn new(problems: Problems) -> Walk {
        Walk {
            problems,
            warnings: Vec::new(),
            failed_checks: Default::default(),
            is_stored_job: false,
            is_canonical: false,
            path: Vec::new(),
        }
    }

    /// The field that is being read, as `a.b[2].c`.
    fn field_path(&self) -> String {
        let mut path = String::new();
        for segment in &self.path {
            match segment {
                PathSegment::Key(key) => {
                    let dot = if path.is_empty() { "" } else { "." };
                    path.push_str(&format!("{dot}{}", escaped_excerpt(key)));
                }
                PathSegment::Index(index) => path.push_str(&format!("[{index}]")),
            }
        }
        path
    }

    /// Runs `action` with `key` appended to the current path.
    pub(crate) fn within<T>(&mut self, key: &str, action: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(PathSegment::Key(key.to_string()));
        let result = action(self);
        self.path.pop();
        result
    }

    /// Runs `action` with the list index appended to the current path.
    pub(crate) fn within_item<T>(
        &mut self,
        index: usize,
        action: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.path.push(PathSegment::Index(index));
        let result = action(self);
        self.path.pop();
        result
    }

    /// Reports a problem in the current field. `value_excerpt` is the invalid value, formatted for
    /// the message.
    pub(crate) fn report(&mut self, location: &Location, value_excerpt: String, issue: Issue) {
        let field = self.field_path();
        self.problems.push(issue_to_problem(issue, location.clone(), field, value_excerpt));
    }

    /// Adds a warning for the current field.
    pub(crate) fn warn(
        &mut self,
        location: &Location,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) {
        let field = self.field_path();
        let advice = Diagnostic::advice(message, fix);
        self.warnings.push(Diagnostic { at: location.clone(), field, ..advice });
    }

    /// Adds a warning that refuses a new job, unless that skips `check`.
    pub(crate) fn fail_check(
        &mut self,
        check: super::checks::Check,
        location: &Location,
        (message, fix): (impl Into<String>, impl Into<String>),
    ) {
        let index = self.warnings.len();
        self.warn(location, message, fix);
        self.failed_checks.extend(self.warnings.get(index).map(|_| (index, check)));
    }

    /// Reports `node` as the invalid value of the current field.
    pub(crate) fn reject(&mut self, node: &Node, issue: Issue) {
        self.report(&node.at, node.short_description(), issue);
    }

    /// Returns the parsed value, or reports the issue at `node` and returns `None`.
    pub(crate) fn ok_or_reject<T>(&mut self, node: &Node, result: Result<T, Issue>) -> Option<T> {
        result.map_err(|issue| self.reject(node, issue)).ok()
    }

    /// Returns the text of a scalar, checked and normalized as `mode` specifies. Reports a problem
    /// if `node` is not such a scalar; `expected` describes the value for that message.
    pub(crate) fn read_text<'n>(
        &mut self,
        node: &'n Node,
        expected: &str,
        mode: ReadMode,
    ) -> Option<Cow<'n, str>> {
        let issue = match &node.value {
            _ if node.is_null() && mode == ReadMode::Text => {
                wrong_type_issue(node, expected, "write \"\" for an empty string")
            }
            _ if node.is_null() => {
                wrong_type_issue(node, expected, "write a value, or leave the field out")
            }
            Value::Scalar(text, style) => {
                // `Plain` is unquoted YAML, whose type a YAML parser would infer. `Bare` is text
                // that did not come from YAML, such as the value of a flag.
                let ambiguity_check = match (style, mode) {
                    (Style::Quoted | Style::Bare, _) | (_, ReadMode::Octal) => Ok(()),
                    (Style::Plain, ReadMode::Structured) => check_decimal(text),
                    (Style::Plain, ReadMode::Name | ReadMode::Text) => check_unambiguous(text),
                };
                match ambiguity_check {
                    Err(issue) => issue,
                    Ok(()) if mode == ReadMode::Text => return Some(text.into()),
                    Ok(()) if text.contains(is_typographic_quote) => {
                        let fix = "remove them, or write plain quotes: \"";
                        Issue::new(ErrorCode::Syntax, "the value has typographic quotes", fix)
                    }
                    Ok(()) => return Some(normalize_typography(text)),
                }
            }
            Value::List(_) | Value::Map(_) => {
                wrong_type_issue(node, expected, "write a single value")
            }
        };
        self.reject(node, issue);
        None
    }

    /// Returns the items of a list, or reports a problem. Null is an empty list.
    pub(crate) fn read_items<'n>(
        &mut self,
        node: &'n Node,
        count_max: usize,
    ) -> Option<&'n [Node]> {
        match &node.value {
            Value::List(items) if items.len() <= count_max => Some(items),
            Value::List(items) => {
                let message = format!("{} items, at most {count_max} are allowed", items.len());
                let issue = Issue::new(ErrorCode::OutOfRange, message, "shorten the list");
                self.reject(node, issue);
                None
            }
            _ if node.is_null() => Some(&[]),
            Value::Scalar(..) => {
                self.reject(
                    node,
                    wrong_type_issue(node, "a list", "write its items in brackets: [a, b]"),
                );
                None
            }
            Value::Map(_) => {
                self.reject(node, wrong_type_issue(node, "a list", "start each item with a dash"));
                None
            }
        }
    }

    /// Returns the entries of a mapping, or reports a problem. Null is an empty mapping.
    pub(crate) fn read_entries<'n>(&mut self, node: &'n Node) -> Option<&'n [(Key, Node)]> {
        match &node.value {
            Value::Map(entries) => Some(entries),
            _ if node.is_null() => Some(&[]),
            Value::Scalar(..) | Value::List(_) => {
                let fix = "write key: value pairs, indented below, or {key: value}";
                self.reject(node, wrong_type_issue(node, "a mapping", fix));
                None
            }
        }
    }

    pub(crate) fn read_mapping<'n>(&mut self, node: &'n Node) -> Option<MapView<'n>> {
        let entries = self.read_entries(node)?;
        Some(MapView { location: &node.at, entries, known_keys: Vec::new() })
    }
}

pub(crate) fn wrong_type_issue(node: &Node, expected: &str, fix: &str) -> Issue {
    Issue::new(ErrorCode::WrongType, format!("this is {}, not {expected}", node.kind()), fix)
}

/// A mapping that is read field by field. It records the keys that were looked up as fields, so
/// that the remaining keys can be reported as unknown.
pub(crate) struct MapView<'n> {
    pub(crate) location: &'n Location,
    entries: &'n [(Key, Node)],
    known_keys: Vec<&'static str>,
}

impl<'n> MapView<'n> {
    /// Whether the user wrote `key`.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'n Node> {
        self.entries.iter().find(|(entry_key, _)| entry_key.text == key).map(|(_, node)| node)
    }

    /// Reads an optional field. Returns `default` if the field is absent or invalid.
    #[inline(never)]
    pub(crate) fn read_or_default<T: SpecValue>(
        &mut self,
        walk: &mut Walk,
        key: &'static str,
        default: T,
    ) -> T {
        self.known_keys.push(key);
        let Some(node) = self.get(key) else { return default };
        walk.within(key, |walk| T::read(node, walk)).unwrap_or(default)
    }

    /// Reads a required field, and reports a problem if it is absent.
    pub(crate) fn read_required<T: SpecValue>(
        &mut self,
        walk: &mut Walk,
        key: &'static str,
    ) -> Option<T> {
        self.known_keys.push(key);
        walk.within(key, |walk| match self.get(key) {
            Some(node) => T::read(node, walk),
            None => {
                let issue =
                    Issue::new(ErrorCode::FieldMissing, "this field is required", "add the field");
                walk.report(self.location, String::new(), issue);
                None
            }
        })
    }

    /// Reports the keys that were not read as fields. `$schema` and `x-...` are allowed at the top
    /// level.
    pub(crate) fn report_unknown_keys(&self, walk: &mut Walk) {
        let is_top_level = walk.path.is_empty();
        for (key, node) in self.entries {
            let key_text = key.text.as_str();
            let is_extension =
                is_top_level && (key_text == "$schema" || key_text.starts_with("x-"));
            if self.known_keys.contains(&key_text) || is_extension {
                continue;
            }
            // Once the problem list is full, only count the key. Finding a suggestion is slow, and
            // a file can have a million unknown keys.
            if walk.problems.is_full() {
                walk.problems.increment_omitted_count();
                continue;
            }
            let issue = self.unknown_key_issue(key_text, node, is_top_level);
            walk.within(key_text, |walk| walk.report(&key.at, node.short_description(), issue));
        }
    }

    fn unknown_key_issue(&self, key: &str, node: &Node, is_top_level: bool) -> Issue {
        /// A fix lists the valid fields only if there are at most this many.
        const LISTED_KEYS_MAX: usize = 12;

        let misplaced_field =
            NESTED_FIELD_PATHS.iter().find(|(name, _)| is_top_level && *name == key);
        let nested_path = misplaced_field.map(|(_, path)| *path);
        let suggestion =
            nested_path.or_else(|| closest_match(key, self.known_keys.iter().copied()));
        let has_space =
            |item: &Node| matches!(&item.value, Value::Scalar(text, _) if text.contains(' '));
        let fix = match (suggestion, &node.value) {
            // These items look like separate command lines. Suggest a block scalar, because a list
            // in `command` would be the arguments of one command.
            (Some("command"), Value::List(lines)) if lines.iter().any(has_space) => {
                "write command: | with these lines below it, indented and without dashes".into()
            }
            (Some(suggestion), _) => format!("write {suggestion}"),
            (None, _) if self.known_keys.len() <= LISTED_KEYS_MAX => {
                format!("remove it; valid fields are {}", self.known_keys.join(", "))
            }
            (None, _) => "remove it; the job file schema lists all fields".into(),
        };
        Issue::new(ErrorCode::UnknownField, "there is no such field", fix)
            .with_suggestion(suggestion.map(str::to_string))
    }
}

/// Keys that users mistakenly write at the top level, each with the path of the nested field.
pub(crate) const NESTED_FIELD_PATHS: [(&str, &str); 12] = [
    ("gpus", "resources.gpus"),
    ("gpu", "resources.gpus"),
    ("cpus", "resources.cpus"),
    ("cpu", "resources.cpus"),
    ("memory", "resources.memory"),
    ("mem", "resources.memory"),
    ("mig", "resources.mig"),
    ("disk", "resources.disk"),
    ("retries", "retry.user"),
    ("grace", "stop.grace"),
    ("signal", "stop.signal"),
    ("backoff", "retry.backoff"),
];

impl<T: SpecValue> SpecValue for Option<T> {
    /// Null, `none` and the keywords for "no limit" are all read as `None`.
    fn read(node: &Node, walk: &mut Walk) -> Option<Option<T>> {
        let is_none_keyword = match &node.value {
            Value::Scalar(text, _)
                if T::is_unlimited(&normalize_typography(text).to_ascii_lowercase()) =>
            {
                true
            }
            Value::Scalar(text, Style::Plain | Style::Bare) => text == "none",
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => false,
        };
        if node.is_null() || is_none_keyword { Some(None) } else { T::read(node, walk).map(Some) }
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.as_ref().map_or(Json::Null, |value| value.write(detail))
    }

    fn field_outlines() -> Vec<FieldOutline> {
        T::field_outlines()
    }

    fn type_name() -> String {
        T::type_name()
    }

    fn schema() -> Schema {
        let no_limit_keywords =
            UNLIMITED_KEYWORDS.into_iter().filter(|keyword| T::is_unlimited(keyword));
        T::schema().or_words(no_limit_keywords).or_none()
    }
}

impl<T: SpecValue> SpecValue for Vec<T> {
    fn read(node: &Node, walk: &mut Walk) -> Option<Vec<T>> {
        let split_node;
        let node = match &node.value {
            Value::Scalar(text, _) if !node.is_null() => {
                let items = match T::split(text) {
                    Ok(items) => items,
                    Err(fix) => {
                        walk.reject(node, wrong_type_issue(node, "a list", &fix));
                        return None;
                    }
                };
                let to_item =
                    |text| Node { value: Value::Scalar(text, Style::Bare), ..node.clone() };
                split_node = Node {
                    value: Value::List(items.into_iter().map(to_item).collect()),
                    ..node.clone()
                };
                &split_node
            }
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => node,
        };
        let items = walk.read_items(node, T::LIST_MAX)?;
        let mut list = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            list.extend(walk.within_item(index, |walk| T::read(item, walk)));
        }
        // Dropping an invalid item would shift the indexes of the others, so the whole list is
        // invalid.
        (list.len() == items.len()).then_some(list)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        Json::List(self.iter().map(|item| item.write(detail)).collect())
    }

    fn field_outlines() -> Vec<FieldOutline> {
        T::field_outlines()
    }

    fn type_name() -> String {
        format!("list ({})", T::type_name())
    }

    fn schema() -> Schema {
        Schema::list(T::schema())
    }
}

/// A key that the user chooses: a variable, a label, an id.
pub(crate) trait UserKey: Scalar + Ord {
    /// The maximum number of entries in a mapping with such keys.
    const MAP_MAX: usize = SPEC_ENTRIES_MAX;

    fn as_str(&self) -> &str;
}

/// Reads a mapping whose keys the user chooses. Invalid entries are reported and skipped.
pub(crate) fn read_user_entries<K: UserKey, V: SpecValue>(
    node: &Node,
    walk: &mut Walk,
) -> Option<Vec<(K, V)>> {
    let entries = walk.read_entries(node)?;
    if entries.len() > K::MAP_MAX {
        let message = format!("{} entries, at most {} are allowed", entries.len(), K::MAP_MAX);
        let issue = Issue::new(ErrorCode::OutOfRange, message, "remove some");
        walk.reject(node, issue);
        return None;
    }
    let mut valid_entries = Vec::with_capacity(entries.len());
    for (key, node) in entries {
        walk.within(&key.text, |walk| {
            let parsed_key = K::parse(&normalize_typography(&key.text));
            let parsed_key = parsed_key
                .map_err(|issue| walk.report(&key.at, escaped_excerpt(&key.text), issue))
                .ok();
            let value = V::read(node, walk);
            valid_entries.extend(parsed_key.zip(value));
        });
    }
    Some(valid_entries)
}

impl<K: UserKey, V: SpecValue> SpecValue for BTreeMap<K, V> {
    fn read(node: &Node, walk: &mut Walk) -> Option<BTreeMap<K, V>> {
        read_user_entries(node, walk).map(|entries| entries.into_iter().collect())
    }

    fn write(&self, detail: JsonDetail) -> Json {
        let write_entry = |(key, value): (&K, &V)| (key.as_str().to_string(), value.write(detail));
        Json::Map(self.iter().map(write_entry).collect())
    }

    fn field_outlines() -> Vec<FieldOutline> {
        let entry = FieldOutline {
            key: "NAME",
            type_name: V::type_name(),
            default: None,
            description: "One entry per name.".to_string(),
            subfields: V::field_outlines(),
            schema: V::schema,
        };
        if entry.subfields.is_empty() { Vec::new() } else { vec![entry] }
    }

    fn type_name() -> String {
        format!("mapping ({} to {})", K::scalar_name(), V::type_name())
    }

    fn schema() -> Schema {
        Schema::map(V::schema())
    }
}

/// Expands the short form of a field: wraps the scalar `node` in a mapping with the single `key`.
pub(crate) fn expand_short_form(node: &Node, key: &str) -> Node {
    let key = Key { text: key.into(), at: node.at.clone() };
    Node { value: Value::Map(vec![(key, node.clone())]), at: node.at.clone() }
}
