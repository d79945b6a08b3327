//! A Batch AI file that remembers which settings were read, so that none is dropped silently.

use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;

pub(super) struct Source {
    value: Value,
    read: RefCell<BTreeSet<String>>,
}

/// A value in a [`Source`]; null if it is absent.
#[derive(Clone)]
pub(super) struct Field<'a> {
    source: &'a Source,
    value: &'a Value,
    pub(super) path: String,
}

impl Source {
    /// Accepts a request, whose settings are below `properties`, and the output of `az ... show`.
    pub(super) fn new(mut value: Value) -> Source {
        if let Value::Object(all) = &mut value {
            if let Some(Value::Object(properties)) = all.remove("properties") {
                all.extend(properties);
            }
            all.retain(|key, _| !["$schema", "id", "type", "apiVersion"].contains(&&**key));
        }
        Source { value, read: RefCell::default() }
    }

    pub(super) fn root(&self) -> Field<'_> {
        Field { source: self, value: &self.value, path: String::new() }
    }
}

impl<'a> Field<'a> {
    /// A field by its dotted path. Azure ignores case, and its Python SDK writes snake_case.
    pub(super) fn get(&self, path: &str) -> Field<'a> {
        path.split('.').fold(self.clone(), |field, name| {
            let found = field
                .value
                .as_object()
                .into_iter()
                .flatten()
                .find(|(key, _)| key.replace('_', "").eq_ignore_ascii_case(name));
            found.map_or(field.child(name, &Value::Null), |(key, value)| field.child(key, value))
        })
    }

    fn child(&self, key: &str, value: &'a Value) -> Field<'a> {
        let dot = if self.path.is_empty() || key.starts_with('[') { "" } else { "." };
        Field { source: self.source, value, path: format!("{}{dot}{key}", self.path) }
    }

    pub(super) fn items(&self) -> Vec<Field<'a>> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(|(at, value)| self.child(&format!("[{at}]"), value)).collect()
    }

    pub(super) fn exists(&self) -> bool {
        !self.value.is_null()
    }

    /// Marks it and everything below it as read. Returns whether it exists.
    pub(super) fn take(&self) -> bool {
        self.source.read.borrow_mut().insert(self.path.clone());
        self.exists()
    }

    /// Its text, unless that is empty.
    pub(super) fn text(&self) -> Option<String> {
        let text = match self.value {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => self.value.to_string(),
            Value::Null | Value::Array(_) | Value::Object(_) => return None,
        };
        (self.take() && !text.is_empty()).then_some(text)
    }

    pub(super) fn required(&self) -> Result<String, String> {
        self.text().ok_or_else(|| format!("{} is required", self.path))
    }

    pub(super) fn count(&self, min: u32, default: u32) -> Result<u32, String> {
        let parse = |text: String| text.parse().ok().filter(|it| (min..=100_000).contains(it));
        self.text()
            .map_or(Some(default), parse)
            .ok_or_else(|| self.invalid(&format!("a number from {min} to 100000")))
    }

    /// What an enum's value stands for.
    pub(super) fn choice(
        &self,
        all: &[(&str, &'static str)],
    ) -> Result<Option<&'static str>, String> {
        let Some(text) = self.text() else { return Ok(None) };
        let found =
            all.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text)).map(|it| Some(it.1));
        found.ok_or_else(|| {
            self.invalid(&all.iter().map(|it| it.0).collect::<Vec<_>>().join(" or "))
        })
    }

    pub(super) fn invalid(&self, expected: &str) -> String {
        format!("{} is {}; write {expected}", self.path, self.value)
    }

    /// The paths of the values that were not read.
    pub(super) fn unread(&self) -> Vec<String> {
        match self.value {
            _ if !self.exists() || self.source.read.borrow().contains(&self.path) => Vec::new(),
            Value::Object(all) => {
                all.iter().flat_map(|(key, value)| self.child(key, value).unread()).collect()
            }
            Value::Array(_) => self.items().iter().flat_map(Field::unread).collect(),
            _ => vec![self.path.clone()],
        }
    }
}
