//! A parsed file of Azure Batch AI. It records which settings were read, so that the translation to
//! a job file drops none silently.

use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;

/// A parsed job or cluster file.
pub(super) struct SourceFile {
    value: Value,
    /// The paths of the fields that were read.
    read_paths: RefCell<BTreeSet<String>>,
}

/// A value in a [`SourceFile`]; null if it is absent.
#[derive(Clone)]
pub(super) struct Field<'a> {
    source: &'a SourceFile,
    value: &'a Value,
    /// The field's path in messages, such as `mountVolumes.fileServers[0]`.
    pub(super) path: String,
}

impl SourceFile {
    /// Accepts both the body of a REST request, whose settings are below `properties`, and the
    /// output of `az ... show`.
    pub(super) fn new(mut value: Value) -> SourceFile {
        if let Value::Object(object) = &mut value {
            if let Some(Value::Object(properties)) = object.remove("properties") {
                object.extend(properties);
            }
            object
                .retain(|key, _| !["$schema", "id", "type", "apiVersion"].contains(&key.as_str()));
        }
        SourceFile { value, read_paths: RefCell::default() }
    }

    pub(super) fn root(&self) -> Field<'_> {
        Field { source: self, value: &self.value, path: String::new() }
    }
}

impl<'a> Field<'a> {
    /// Looks up a field by its dotted path. Case and underscores are ignored, because Azure ignores
    /// case, and its Python SDK writes `snake_case`.
    pub(super) fn get(&self, path: &str) -> Field<'a> {
        path.split('.').fold(self.clone(), |field, name| {
            let mut entries = field.value.as_object().into_iter().flatten();
            let entry = entries.find(|(key, _)| key.replace('_', "").eq_ignore_ascii_case(name));
            entry.map_or(field.child(name, &Value::Null), |(key, value)| field.child(key, value))
        })
    }

    fn child(&self, key: &str, value: &'a Value) -> Field<'a> {
        let dot = if self.path.is_empty() || key.starts_with('[') { "" } else { "." };
        Field { source: self.source, value, path: format!("{}{dot}{key}", self.path) }
    }

    pub(super) fn items(&self) -> Vec<Field<'a>> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(|(index, value)| self.child(&format!("[{index}]"), value)).collect()
    }

    pub(super) fn exists(&self) -> bool {
        !self.value.is_null()
    }

    /// Marks the field and everything below it as read. Returns whether the field exists.
    pub(super) fn mark_read_and_check_exists(&self) -> bool {
        self.source.read_paths.borrow_mut().insert(self.path.clone());
        self.exists()
    }

    /// Reads a string, number or boolean as text. `None` if the field is absent, empty or of
    /// another type.
    pub(super) fn read_text(&self) -> Option<String> {
        let text = match self.value {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => self.value.to_string(),
            Value::Null | Value::Array(_) | Value::Object(_) => return None,
        };
        (self.mark_read_and_check_exists() && !text.is_empty()).then_some(text)
    }

    pub(super) fn read_required_text(&self) -> Result<String, String> {
        self.read_text().ok_or_else(|| format!("{} is required", self.path))
    }

    /// Reads a number from `min` to 100,000. Returns `default` if the field is absent, empty, a
    /// list or an object.
    pub(super) fn read_count(&self, min: u32, default: u32) -> Result<u32, String> {
        let parse =
            |text: String| text.parse().ok().filter(|count| (min..=100_000).contains(count));
        self.read_text()
            .map_or(Some(default), parse)
            .ok_or_else(|| self.invalid_value_message(&format!("a number from {min} to 100000")))
    }

    /// Reads an enum, and returns its translation. `choices` pairs each valid value with its
    /// translation.
    pub(super) fn read_choice(
        &self,
        choices: &[(&str, &'static str)],
    ) -> Result<Option<&'static str>, String> {
        let Some(text) = self.read_text() else { return Ok(None) };
        match choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text)) {
            Some(&(_, translation)) => Ok(Some(translation)),
            None => {
                let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
                Err(self.invalid_value_message(&names.join(" or ")))
            }
        }
    }

    /// The error message for a field whose value is not the `expected` one.
    pub(super) fn invalid_value_message(&self, expected: &str) -> String {
        format!("{} is {}; write {expected}", self.path, self.value)
    }

    /// The paths of the values that were not read.
    pub(super) fn unread_paths(&self) -> Vec<String> {
        match self.value {
            _ if !self.exists() || self.source.read_paths.borrow().contains(&self.path) => {
                Vec::new()
            }
            Value::Object(object) => object
                .iter()
                .flat_map(|(key, value)| self.child(key, value).unread_paths())
                .collect(),
            Value::Array(_) => self.items().iter().flat_map(Field::unread_paths).collect(),
            _ => vec![self.path.clone()],
        }
    }
}
