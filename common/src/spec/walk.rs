//! The walker: reads typed values out of the spanned tree, and never stops at the first problem.
//!
//! A type that can stand in a job file implements [`Part`]: one function reads it from a node,
//! one writes it as JSON. `record!` and `words!` (`declare.rs`) implement it for a mapping and for
//! a closed list of words. A value that cannot be read is reported and stands in as its default
//! while the rest of the file is checked: the file is refused in any case.
//!
//! What is legal and may not be meant so becomes a [`Warning`], for files, scripts and flags alike.

use super::feature::{Feature, Features};
use super::json::Json;
use super::json_schema::Schema;
use super::nearest::nearest;
use super::problem::{Issue, Problems, Warning, shown};
use super::scalar::{check_ambiguous, check_base};
use super::tree::{At, Key, Node, Style, Value, place};
use super::typography::plain;
use crate::ErrorCode;
use crate::limits::SPEC_ENTRIES_MAX;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Something that a job file can hold.
pub(crate) trait Part: Sized + Clone + PartialEq {
    /// Items of a list of these.
    const LIST_MAX: usize = SPEC_ENTRIES_MAX;

    /// Reads it; `None` when a problem was reported instead.
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Self>;

    /// Writes it so that `read` gives the same value.
    fn write(&self, detail: Detail) -> Json;

    /// The items that are meant by a single text where a list of these belongs, or what to write.
    fn split(_: &str) -> Result<Vec<String>, String> {
        Err("start each item with a dash".into())
    }

    /// Whether a word that means "no limit" means that there is none of it.
    fn is_unlimited(_: &str) -> bool {
        false
    }

    /// The type, as the job file reference shows it, in Markdown.
    fn type_name() -> String {
        "mapping".into()
    }

    /// The fields of a mapping, for the schema and the reference.
    fn outline() -> Vec<Outline> {
        Vec::new()
    }

    /// The values that `read` accepts, for the JSON Schema. The default is a mapping with the
    /// fields of `outline`, or any value if there are none.
    fn schema() -> Schema {
        let fields = Self::outline();
        if fields.is_empty() { Schema::default() } else { Schema::record(fields) }
    }
}

/// What a field of a mapping is.
#[derive(Clone, Debug)]
pub(crate) struct Outline {
    pub(crate) key: &'static str,
    /// See [`Part::type_name`].
    pub(crate) type_name: String,
    /// None: it must be written.
    pub(crate) default: Option<Json>,
    /// Its meaning, in a sentence or a few.
    pub(crate) about: String,
    /// Its own fields, if it is a mapping or a list of them.
    pub(crate) inner: Vec<Outline>,
    /// See [`Part::schema`].
    pub(crate) schema: fn() -> Schema,
}

/// What a scalar's text is to its reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// A form that means one thing (a number, a duration, a word of a list): neither quotes nor
    /// what other YAML readers guess change it, and look-alikes are the plain characters.
    Form,
    /// The same, in octal digits.
    Octal,
    /// A name: look-alikes are the plain characters, but `no` may not be meant as one.
    Name,
    /// The user's own text, character for character.
    Text,
}

/// A part that is one scalar.
pub(crate) trait Scalar: Sized + Clone + PartialEq {
    /// What it is, for messages: `a duration such as 90m`.
    const WHAT: &'static str;
    /// Items of a list of these.
    const LIST_MAX: usize = SPEC_ENTRIES_MAX;
    /// How its text is taken.
    const READING: Reading = Reading::Form;
    /// Whether a list of them is one of them, with commas between.
    const IS_LIST: bool = false;

    fn parse(text: &str) -> Result<Self, Issue>;

    fn print(&self) -> Json;

    /// See [`Part::type_name`]. Defaults to [`Scalar::WHAT`] without its article.
    fn scalar_name() -> String {
        let noun = Self::WHAT.strip_prefix("a ").or(Self::WHAT.strip_prefix("an "));
        noun.unwrap_or(Self::WHAT).replace('*', "\\*")
    }

    /// See [`Part::schema`].
    fn scalar_schema() -> Schema {
        if Self::IS_LIST { Schema::scalar().or_list() } else { Schema::scalar() }
    }

    /// See [`Part::split`]. Forms and names have no commas.
    fn split(text: &str) -> Result<Vec<String>, String> {
        Ok(text.split(',').map(|item| item.trim().to_string()).collect())
    }

    /// See [`Part::is_unlimited`].
    fn is_unlimited(_: &str) -> bool {
        false
    }

    /// The feature that this value needs beyond those of its field.
    fn feature(&self) -> Option<Feature> {
        None
    }
}

impl<T: Scalar> Part for T {
    const LIST_MAX: usize = <T as Scalar>::LIST_MAX;

    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<T> {
        let joined = if T::IS_LIST { node.joined() } else { None };
        let text = match joined {
            Some(text) => text.into(),
            None => walk.text(node, T::WHAT, T::READING)?,
        };
        let value = walk.settle(node, T::parse(&text))?;
        if let Some(feature) = value.feature() {
            walk.require(feature, &node.at);
        }
        Some(value)
    }

    fn write(&self, _: Detail) -> Json {
        self.print()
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

/// How much is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// What differs from the default.
    Changed,
    /// Every field.
    Whole,
}

/// A step of a field's path.
#[derive(Clone, Debug)]
enum Step {
    Key(String),
    Index(usize),
}

/// The state of a walk over one tree.
pub(crate) struct Walk<'a> {
    pub(crate) problems: Problems,
    /// What is legal, and may be meant otherwise.
    pub(crate) warnings: Vec<Warning>,
    /// Whether the job was taken before: what is refused since then must not keep it from being
    /// read.
    pub(crate) was_taken: bool,
    features: &'a Features,
    path: Vec<Step>,
}

impl Walk<'_> {
    pub(crate) fn new(features: &Features, problems: Problems) -> Walk<'_> {
        Walk { problems, warnings: Vec::new(), was_taken: false, features, path: Vec::new() }
    }

    /// The field that is being read, as `a.b[2].c`.
    fn field(&self) -> String {
        let mut field = String::new();
        for step in &self.path {
            match step {
                Step::Key(key) => {
                    let dot = if field.is_empty() { "" } else { "." };
                    field.push_str(&format!("{dot}{}", shown(key)));
                }
                Step::Index(index) => field.push_str(&format!("[{index}]")),
            }
        }
        field
    }

    /// The path without positions, as the table of features has it.
    fn pattern(&self) -> String {
        let keys = self.path.iter().filter_map(|step| match step {
            Step::Key(key) => Some(key.as_str()),
            Step::Index(_) => None,
        });
        keys.collect::<Vec<_>>().join(".")
    }

    pub(crate) fn within<T>(&mut self, key: &str, f: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(Step::Key(key.to_string()));
        let result = f(self);
        self.path.pop();
        result
    }

    pub(crate) fn within_item<T>(&mut self, index: usize, f: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(Step::Index(index));
        let result = f(self);
        self.path.pop();
        result
    }

    /// Reports a problem of the field that is being read.
    pub(crate) fn report(&mut self, at: &At, value: String, issue: Issue) {
        let field = self.field();
        self.problems.push(place(issue, at.clone(), field, value));
    }

    /// Tells what may not be meant as it is written.
    pub(crate) fn warn(&mut self, at: &At, message: impl Into<String>, fix: impl Into<String>) {
        let field = self.field();
        let message = message.into();
        let fix = fix.into();
        self.warnings.push(Warning { at: at.clone(), field, message, fix });
    }

    /// Reports a problem with a node as the bad value.
    pub(crate) fn refuse(&mut self, node: &Node, issue: Issue) {
        self.report(&node.at, node.shown(), issue);
    }

    /// The value, or its issue reported.
    pub(crate) fn settle<T>(&mut self, node: &Node, result: Result<T, Issue>) -> Option<T> {
        result.map_err(|issue| self.refuse(node, issue)).ok()
    }

    /// Refuses the field when the feature is not there.
    pub(crate) fn require(&mut self, feature: Feature, at: &At) {
        if let Some(issue) = self.lack(feature) {
            self.report(at, String::new(), issue);
        }
    }

    /// The issue of whatever needs a feature that is not there.
    pub(crate) fn lack(&self, feature: Feature) -> Option<Issue> {
        let message = format!("{} are not in this version", feature.name());
        let issue = Issue::new(ErrorCode::NotInThisVersion, message, feature.meanwhile());
        (!self.features.has(feature)).then_some(issue)
    }

    /// The text of a scalar. Where it is no form, YAML readers must agree on it.
    pub(crate) fn text<'n>(
        &mut self,
        node: &'n Node,
        what: &str,
        reading: Reading,
    ) -> Option<Cow<'n, str>> {
        let issue = match &node.value {
            _ if node.is_null() && reading == Reading::Text => {
                wrong_type(node, what, "write \"\" for an empty string")
            }
            _ if node.is_null() => wrong_type(node, what, "write a value, or leave the field out"),
            Value::Scalar(text, style) => {
                let checked = match (style, reading) {
                    (Style::Quoted | Style::Bare, _) | (_, Reading::Octal) => Ok(()),
                    (Style::Plain, Reading::Form) => check_base(text),
                    (Style::Plain, Reading::Name | Reading::Text) => check_ambiguous(text),
                };
                match checked {
                    Err(issue) => issue,
                    Ok(()) if reading == Reading::Text => return Some(text.into()),
                    Ok(()) => return Some(plain(text)),
                }
            }
            Value::List(_) | Value::Map(_) => wrong_type(node, what, "write a single value"),
        };
        self.refuse(node, issue);
        None
    }

    /// The items of a list; null is an empty one.
    pub(crate) fn items<'n>(&mut self, node: &'n Node, count_max: usize) -> Option<&'n [Node]> {
        match &node.value {
            Value::List(items) if items.len() <= count_max => Some(items),
            Value::List(items) => {
                let message = format!("{} items, at most {count_max} are allowed", items.len());
                let issue = Issue::new(ErrorCode::OutOfRange, message, "shorten the list");
                self.refuse(node, issue);
                None
            }
            _ if node.is_null() => Some(&[]),
            Value::Scalar(..) => {
                self.refuse(
                    node,
                    wrong_type(node, "a list", "write its items in brackets: [a, b]"),
                );
                None
            }
            Value::Map(_) => {
                self.refuse(node, wrong_type(node, "a list", "start each item with a dash"));
                None
            }
        }
    }

    /// The entries of a mapping; null is an empty one.
    pub(crate) fn entries<'n>(&mut self, node: &'n Node) -> Option<&'n [(Key, Node)]> {
        match &node.value {
            Value::Map(entries) => Some(entries),
            _ if node.is_null() => Some(&[]),
            Value::Scalar(..) | Value::List(_) => {
                let fix = "write key: value pairs, indented below, or {key: value}";
                self.refuse(node, wrong_type(node, "a mapping", fix));
                None
            }
        }
    }

    pub(crate) fn map<'n>(&mut self, node: &'n Node) -> Option<MapView<'n>> {
        let entries = self.entries(node)?;
        Some(MapView { at: &node.at, entries, known: Vec::new() })
    }
}

pub(crate) fn wrong_type(node: &Node, what: &str, fix: &str) -> Issue {
    Issue::new(ErrorCode::WrongType, format!("this is {}, not {what}", node.kind()), fix)
}

/// A mapping whose keys are taken one by one; what was not taken is unknown.
pub(crate) struct MapView<'n> {
    pub(crate) at: &'n At,
    entries: &'n [(Key, Node)],
    known: Vec<&'static str>,
}

impl<'n> MapView<'n> {
    /// Whether the file has the key.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'n Node> {
        self.entries.iter().find(|(k, _)| k.text == key).map(|(_, node)| node)
    }

    /// The value of a field, or its default.
    #[inline(never)]
    pub(crate) fn field<T: Part>(
        &mut self,
        walk: &mut Walk<'_>,
        key: &'static str,
        default: T,
    ) -> T {
        self.known.push(key);
        let Some(node) = self.get(key) else { return default };
        walk.within(key, |walk| {
            let before = walk.problems.mark();
            let value = T::read(node, walk);
            if value.as_ref() != Some(&default) {
                // What could not be read asks for the field, whatever it says.
                let written = || match &value {
                    Some(value) => value.write(Detail::Changed),
                    None => Json::Text(String::new()),
                };
                if let Some(lacking) = walk.features.missing_for(&walk.pattern(), &written) {
                    // Nobody should have to correct a field that is refused in any case.
                    walk.problems.rewind(before);
                    walk.require(lacking, &node.at);
                    return default;
                }
            }
            value.unwrap_or(default)
        })
    }

    /// The value of a field that must be there.
    pub(crate) fn required<T: Part>(
        &mut self,
        walk: &mut Walk<'_>,
        key: &'static str,
    ) -> Option<T> {
        self.known.push(key);
        walk.within(key, |walk| match self.get(key) {
            Some(node) => T::read(node, walk),
            None => {
                let issue =
                    Issue::new(ErrorCode::FieldMissing, "this field is required", "add the field");
                walk.report(self.at, String::new(), issue);
                None
            }
        })
    }

    /// Reports the keys that nobody took. `$schema` and `x-...` are free at the top.
    pub(crate) fn finish(&self, walk: &mut Walk<'_>) {
        let top = walk.path.is_empty();
        for (key, node) in self.entries {
            let text = key.text.as_str();
            let extension = top && (text == "$schema" || text.starts_with("x-"));
            if self.known.contains(&text) || extension {
                continue;
            }
            // A suggestion takes time, and a file can have a million unknown keys.
            if walk.problems.is_full() {
                walk.problems.count_more();
                continue;
            }
            let issue = self.unknown(text, node, top);
            walk.within(text, |walk| walk.report(&key.at, node.shown(), issue));
        }
    }

    fn unknown(&self, key: &str, node: &Node, top: bool) -> Issue {
        let inner = |inner: &(&str, &'static str)| top && inner.0 == key;
        let inner = INNER_FIELDS.iter().find(|field| inner(field)).map(|(_, path)| *path);
        let found = inner.or_else(|| nearest(key, self.known.iter().copied()));
        let has_space =
            |item: &Node| matches!(&item.value, Value::Scalar(text, _) if text.contains(' '));
        let fix = match (found, &node.value) {
            // A list there is one command with its words.
            (Some("command"), Value::List(lines)) if lines.iter().any(has_space) => {
                "write command: | with these lines below it, indented and without dashes".into()
            }
            (Some(found), _) => format!("write {found}"),
            (None, _) if self.known.len() <= 12 => {
                format!("remove it; valid fields are {}", self.known.join(", "))
            }
            (None, _) => "remove it; `yard schema` lists all fields".into(),
        };
        Issue::new(ErrorCode::UnknownField, "there is no such field", fix)
            .nearest(found.map(str::to_string))
    }
}

/// Fields that people expect at the top of the file, and where they are.
pub(crate) const INNER_FIELDS: [(&str, &str); 12] = [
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

impl<T: Part> Part for Option<T> {
    /// Null or `none` is nothing, and so is what has no limit.
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Option<T>> {
        let none = match &node.value {
            Value::Scalar(text, _) if T::is_unlimited(&plain(text).to_ascii_lowercase()) => true,
            Value::Scalar(text, Style::Plain | Style::Bare) => text == "none",
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => false,
        };
        if node.is_null() || none { Some(None) } else { T::read(node, walk).map(Some) }
    }

    fn write(&self, detail: Detail) -> Json {
        self.as_ref().map_or(Json::Null, |value| value.write(detail))
    }

    fn outline() -> Vec<Outline> {
        T::outline()
    }

    fn type_name() -> String {
        T::type_name()
    }

    fn schema() -> Schema {
        T::schema().or_none()
    }
}

impl<T: Part> Part for Vec<T> {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Vec<T>> {
        let alone;
        let node = match &node.value {
            Value::Scalar(text, _) if !node.is_null() => {
                let items = match T::split(text) {
                    Ok(items) => items,
                    Err(fix) => {
                        walk.refuse(node, wrong_type(node, "a list", &fix));
                        return None;
                    }
                };
                let item = |text| Node { value: Value::Scalar(text, Style::Bare), ..node.clone() };
                alone = Node {
                    value: Value::List(items.into_iter().map(item).collect()),
                    ..node.clone()
                };
                &alone
            }
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => node,
        };
        let items = walk.items(node, T::LIST_MAX)?;
        let mut list = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            list.extend(walk.within_item(index, |walk| T::read(item, walk)));
        }
        // A list that lost an item would be another list, with other positions.
        (list.len() == items.len()).then_some(list)
    }

    fn write(&self, detail: Detail) -> Json {
        Json::List(self.iter().map(|item| item.write(detail)).collect())
    }

    fn outline() -> Vec<Outline> {
        T::outline()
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
    /// Entries of a mapping with such keys.
    const MAP_MAX: usize = SPEC_ENTRIES_MAX;

    fn as_str(&self) -> &str;
}

/// Reads a mapping with keys of the user's choice.
pub(crate) fn read_entries<K: UserKey, V: Part>(
    node: &Node,
    walk: &mut Walk<'_>,
) -> Option<Vec<(K, V)>> {
    let entries = walk.entries(node)?;
    if entries.len() > K::MAP_MAX {
        let message = format!("{} entries, at most {} are allowed", entries.len(), K::MAP_MAX);
        let issue = Issue::new(ErrorCode::OutOfRange, message, "remove some");
        walk.refuse(node, issue);
        return None;
    }
    let mut list = Vec::with_capacity(entries.len());
    for (key, node) in entries {
        walk.within(&key.text, |walk| {
            let name = K::parse(&plain(&key.text));
            let name = name.map_err(|issue| walk.report(&key.at, shown(&key.text), issue)).ok();
            let value = V::read(node, walk);
            list.extend(name.zip(value));
        });
    }
    Some(list)
}

impl<K: UserKey, V: Part> Part for BTreeMap<K, V> {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<BTreeMap<K, V>> {
        read_entries(node, walk).map(|entries| entries.into_iter().collect())
    }

    fn write(&self, detail: Detail) -> Json {
        let entry = |(key, value): (&K, &V)| (key.as_str().to_string(), value.write(detail));
        Json::Map(self.iter().map(entry).collect())
    }

    fn outline() -> Vec<Outline> {
        let inner = V::outline();
        let about = "One entry per name.".to_string();
        let named = Outline {
            key: "NAME",
            type_name: V::type_name(),
            default: None,
            about,
            inner,
            schema: V::schema,
        };
        if named.inner.is_empty() { Vec::new() } else { vec![named] }
    }

    fn type_name() -> String {
        format!("mapping ({} to {})", K::scalar_name(), V::type_name())
    }

    fn schema() -> Schema {
        Schema::map(V::schema())
    }
}

/// A scalar as a mapping that has only this field, for fields with a short form.
pub(crate) fn long_form(node: &Node, key: &str) -> Node {
    let key = Key { text: key.into(), at: node.at.clone() };
    Node { value: Value::Map(vec![(key, node.clone())]), at: node.at.clone() }
}
