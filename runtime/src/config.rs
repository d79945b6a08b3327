//! Configuration files of the daemons: TOML, read key by key.
//!
//! The caller passes a `build` function, which requests each key with its type, default and range.
//! All problems in a file are reported together, each with its position, value and fix. A key that
//! the caller never requested is rejected, and the most similar valid key is suggested: a
//! misspelled setting must not be silently ignored.
//!
//! ```
//! let text = "listen = \"127.0.0.1:7100\"\n[lease]\nretries = 4\n";
//! let settings = yard_runtime::config::parse(text, "yard.toml", |root| {
//!     let listen = root.required::<std::net::SocketAddr>("listen", "\"0.0.0.0:7100\"");
//!     let retries = root.section("lease", |lease| lease.number("retries", 3, 0..=10));
//!     Some((listen?, retries))
//! });
//! assert_eq!(settings.unwrap(), ("127.0.0.1:7100".parse().unwrap(), 4));
//! ```
//!
//! The same `build` function also yields the list of available settings ([`list_settings`]), from
//! which [`render_template`] generates a commented file. So there is no separate list of settings
//! to maintain.

mod template;

pub use template::{Setting, render_template};

use crate::files::{self, FileError};
use crate::limits::{CONFIG_FILE_BYTES_MAX, CONFIG_PROBLEMS_MAX};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use yard_common::ErrorCode;
use yard_common::decode::{self, LookAlike, TextDecodeError};
use yard_common::diagnostic::{Diagnostic, render_problems};
use yard_common::format_duration;
use yard_common::spec::problem::escaped_excerpt;
use yard_common::spec::time::DurationMs;
use yard_common::spec::tree::{Location, Origin};

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration")]
    File(#[from] FileError),
    /// The file is not valid TOML.
    #[error("{file}:{line}:{column}: {message}")]
    Syntax {
        /// Name of the file.
        file: String,
        /// Line, from 1.
        line: u32,
        /// Column, from 1.
        column: u32,
        /// The description of the error.
        message: String,
    },
    /// Values are invalid or missing, or keys are unknown.
    #[error("{}", format_problems(.file, .problems))]
    Problems {
        /// Name of the file.
        file: String,
        /// The problems, at most `CONFIG_PROBLEMS_MAX`.
        problems: Vec<Diagnostic>,
    },
}

impl ConfigError {
    /// The problems with individual settings. Empty for read and syntax errors.
    #[must_use]
    pub fn problems(&self) -> &[Diagnostic] {
        match self {
            ConfigError::Problems { problems, .. } => problems,
            ConfigError::File(_) | ConfigError::Syntax { .. } => &[],
        }
    }
}

fn format_problems(file_name: &str, problems: &[Diagnostic]) -> String {
    render_problems(problems, /* omitted_count */ 0, Some(file_name), None).trim_end().into()
}

/// Reads a configuration file. `build` must request every valid key, and may return `None` only if
/// a required key is missing or invalid.
///
/// # Errors
/// If the file cannot be read, or has problems.
pub fn read<T>(
    path: &Path,
    build: impl FnOnce(&mut Section<'_>) -> Option<T>,
) -> Result<T, ConfigError> {
    let bytes = files::read(path, CONFIG_FILE_BYTES_MAX)?;
    let file_name = path.display().to_string();
    let text = decode::to_text(&bytes).map_err(|error| {
        let TextDecodeError { line, column, message, fix } = error;
        ConfigError::Syntax {
            file: file_name.clone(),
            line,
            column,
            message: format!("{message}; {fix}"),
        }
    })?;
    parse(&text, &file_name, build)
}

/// Like [`read`], but parses `text`. `file_name` is used in error messages.
///
/// # Errors
/// If the text has a syntax error or invalid settings.
pub fn parse<T>(
    text: &str,
    file_name: &str,
    build: impl FnOnce(&mut Section<'_>) -> Option<T>,
) -> Result<T, ConfigError> {
    let table = DeTable::parse(text).map_err(|error| {
        let location = location_of(text, error.span().map_or(0, |span| span.start));
        let line_text = text.lines().nth(location.line as usize - 1).unwrap_or_default();
        // A character that resembles an ASCII one, such as a typographic quote, is the likely
        // cause.
        let (column, message) = match decode::find_look_alike(line_text) {
            Some(LookAlike { column, name: character_name, replacement }) => {
                (column, format!("found {character_name}; write {replacement}"))
            }
            None => (location.column, error.message().to_string()),
        };
        ConfigError::Syntax { file: file_name.into(), line: location.line, column, message }
    })?;
    let mut problems = Vec::new();
    let mut settings = Vec::new();
    let mut root = Section {
        file_text: text,
        table: Some(table.get_ref()),
        start_offset: 0,
        key_prefix: String::new(),
        requested_keys: Vec::new(),
        next_description: "",
        settings: &mut settings,
        problems: &mut problems,
    };
    let config = build(&mut root);
    root.reject_unknown_keys();
    if !problems.is_empty() {
        problems.iter_mut().for_each(|problem| reword_if_misplaced(problem, &settings));
        problems.sort_by_key(|problem| (problem.at.line, problem.at.column));
        return Err(ConfigError::Problems { file: file_name.into(), problems });
    }
    Ok(config.expect("`build` returns `None` only after a problem was reported"))
}

/// Lists every setting that `build` requests, in order, with its default. The settings of
/// [`Section::named_sections`] are omitted.
pub fn list_settings<T>(build: impl FnOnce(&mut Section<'_>) -> T) -> Vec<Setting> {
    let mut problems = Vec::new();
    let mut settings = Vec::new();
    let mut root = Section {
        file_text: "",
        table: None,
        start_offset: 0,
        key_prefix: String::new(),
        requested_keys: Vec::new(),
        next_description: "",
        settings: &mut settings,
        problems: &mut problems,
    };
    // Calling `build` records the settings. Its result, and the problems about missing keys, are
    // not needed.
    let _ = build(&mut root);
    settings
}

/// If `problem` is about an unknown key that is valid in another table, rewords it to name that
/// table. This mistake is common, since a line that is appended to a file belongs to the last
/// table.
fn reword_if_misplaced(problem: &mut Diagnostic, settings: &[Setting]) {
    if problem.error_code() != Some(ErrorCode::UnknownField) {
        return;
    }
    let unknown_key = problem.field.rsplit('.').next().unwrap_or_default();
    let candidate_tables = settings.iter().filter_map(|setting| {
        let (table, key) = setting.key.rsplit_once('.').unwrap_or(("", &setting.key));
        (key == unknown_key).then_some(table)
    });
    problem.fix = match candidate_tables.min_by_key(|table| table.len()) {
        None => return,
        Some("") => "move it to the top of the file, above the first [table]".into(),
        Some(table) => format!("move it to the table [{table}]"),
    };
    problem.message = "this setting is misplaced".into();
    // Drop the suggestion of a similar key: the key is not misspelled.
    problem.nearest = None;
}

/// Converts a byte offset in `text` to a line and a column, both from 1.
fn location_of(text: &str, offset: usize) -> Location {
    let preceding_text = text.get(..offset).unwrap_or(text);
    let line = preceding_text.matches('\n').count() + 1;
    let column = preceding_text.rsplit('\n').next().unwrap_or(preceding_text).chars().count() + 1;
    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    Location { line: to_u32(line), column: to_u32(column), origin: Origin::File }
}

/// Reads the keys of one TOML table, and collects their problems. If the table is absent, all its
/// keys have their defaults.
#[derive(Debug)]
pub struct Section<'a> {
    /// The text of the whole file.
    file_text: &'a str,
    table: Option<&'a DeTable<'a>>,
    /// The byte offset of the table, at which missing keys are reported.
    start_offset: usize,
    /// The dotted path of this table, with a trailing dot. Empty for the root table.
    key_prefix: String,
    /// The keys that the caller has requested. All other keys of the table are unknown.
    requested_keys: Vec<&'static str>,
    /// The description of the next key that is requested.
    next_description: &'static str,
    /// The settings that were requested so far, in all tables.
    settings: &'a mut Vec<Setting>,
    problems: &'a mut Vec<Diagnostic>,
}

impl<'a> Section<'a> {
    /// Creates the section of a nested table.
    fn subsection<'b>(
        &'b mut self,
        name: &str,
        table: Option<&'b DeTable<'a>>,
        start_offset: usize,
    ) -> Section<'b> {
        let key_prefix = format!("{}{name}.", self.key_prefix);
        let file_text = self.file_text;
        let problems = &mut *self.problems;
        let settings = &mut *self.settings;
        Section {
            file_text,
            table,
            start_offset,
            key_prefix,
            requested_keys: Vec::new(),
            next_description: "",
            settings,
            problems,
        }
    }

    /// Sets the description that the template shows for the next requested key. Returns `self`, so
    /// that the request can be chained.
    pub fn describe_next_key(&mut self, description: &'static str) -> &mut Section<'a> {
        self.next_description = description;
        self
    }

    /// Records a setting for [`list_settings`]. `default` is in TOML syntax.
    fn record_setting(&mut self, key: &str, expected: &str, default: Option<String>) {
        let description = std::mem::take(&mut self.next_description);
        let key = format!("{}{key}", self.key_prefix);
        self.settings.push(Setting { key, description, expected: expected.into(), default });
    }

    /// Parses a string value, or returns `default` if the key is absent. `expected` describes a
    /// valid value, with an example.
    pub fn value_or<T: FromStr<Err: Display> + Display>(
        &mut self,
        key: &'static str,
        default: T,
        expected: &str,
    ) -> T {
        self.record_setting(key, expected, Some(template::to_toml_string(&default.to_string())));
        self.parse_key(key, expected).unwrap_or(default)
    }

    /// Parses a string value, if the key is present.
    pub fn optional<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        expected: &str,
    ) -> Option<T> {
        self.record_setting(key, expected, None);
        self.parse_key(key, expected)
    }

    fn parse_key<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        expected: &str,
    ) -> Option<T> {
        let value = self.request_key(key)?;
        self.parse_string(key, value, expected)
    }

    /// Parses a string value, and reports a problem if the key is absent.
    pub fn required<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        expected: &str,
    ) -> Option<T> {
        self.record_setting(key, expected, None);
        if self.table.is_none_or(|table| !table.contains_key(key)) {
            self.requested_keys.push(key);
            let location = location_of(self.file_text, self.start_offset);
            let fix = format!("add {key} = {expected}");
            let no_value = "";
            self.report_problem(
                ErrorCode::FieldMissing,
                location,
                key,
                no_value,
                "this setting is required",
                &fix,
            );
            return None;
        }
        self.parse_key(key, expected)
    }

    /// Reads a path. A relative path is relative to the working directory of the process.
    pub fn path(&mut self, key: &'static str, default: &Path) -> PathBuf {
        let expected = "a path";
        self.record_setting(
            key,
            expected,
            Some(template::to_toml_string(&default.display().to_string())),
        );
        self.parse_key(key, expected).unwrap_or_else(|| default.to_path_buf())
    }

    /// Parses a list of strings. The list is empty if the key is absent.
    pub fn list<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        count_max: usize,
        expected: &str,
    ) -> Vec<T> {
        self.record_setting(key, &format!("a list of {expected}"), Some("[]".into()));
        self.parse_list(key, count_max, expected).unwrap_or_default()
    }

    /// Parses a list of strings, or returns `default` if the key is absent.
    pub fn list_or<T: FromStr<Err: Display> + Display>(
        &mut self,
        key: &'static str,
        default: Vec<T>,
        count_max: usize,
        expected: &str,
    ) -> Vec<T> {
        let quoted_entries: Vec<_> = default.iter().map(|entry| format!("\"{entry}\"")).collect();
        let default_text = format!("[{}]", quoted_entries.join(", "));
        self.record_setting(key, &format!("a list of {expected}"), Some(default_text));
        self.parse_list(key, count_max, expected).unwrap_or(default)
    }

    /// Parses a list of strings, if the key is present.
    pub fn optional_list<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        count_max: usize,
        expected: &str,
    ) -> Option<Vec<T>> {
        self.record_setting(key, &format!("a list of {expected}"), None);
        self.parse_list(key, count_max, expected)
    }

    /// Parses the entries of a list. Returns `None` if the key is absent.
    fn parse_list<T: FromStr<Err: Display>>(
        &mut self,
        key: &'static str,
        count_max: usize,
        expected: &str,
    ) -> Option<Vec<T>> {
        let value = self.request_key(key)?;
        let location = location_of(self.file_text, value.span().start);
        let Some(list) = value.get_ref().as_array() else {
            self.report_wrong_type(key, value, &format!("a list of {expected}"));
            return Some(Vec::new());
        };
        if list.len() > count_max {
            let count_text = list.len().to_string();
            let message = format!("more than {count_max} entries");
            let fix = format!("keep at most {count_max}");
            self.report_problem(ErrorCode::OutOfRange, location, key, &count_text, &message, &fix);
            return Some(Vec::new());
        }
        Some(list.iter().filter_map(|entry| self.parse_string(key, entry, expected)).collect())
    }

    /// Reads a duration within `range`: a string such as `"30s"`, or an integer of milliseconds.
    /// Returns `default_ms` if the key is absent.
    pub fn duration_ms(
        &mut self,
        key: &'static str,
        default_ms: u64,
        range: RangeInclusive<u64>,
    ) -> u64 {
        let min_text = format_duration(*range.start());
        let max_text = format_duration(*range.end());
        let expected = format!(
            "a duration from \"{min_text}\" to \"{max_text}\", or a number of milliseconds"
        );
        self.record_setting(key, &expected, Some(default_ms.to_string()));
        let Some(value) = self.request_key(key) else { return default_ms };
        let (text, parsed_ms) = if let Some(number) = value.get_ref().as_integer() {
            (number.as_str(), u64::from_str_radix(number.as_str(), number.radix()).ok())
        } else if let Some(text) = value.get_ref().as_str() {
            let Some(duration) = self.parse_string::<DurationMs>(key, value, &expected) else {
                return default_ms;
            };
            (text, Some(duration.ms()))
        } else {
            self.report_wrong_type(key, value, &expected);
            return default_ms;
        };
        parsed_ms.filter(|duration_ms| range.contains(duration_ms)).unwrap_or_else(|| {
            let location = location_of(self.file_text, value.span().start);
            let message = "the value is out of range";
            let fix = format!("write {expected}");
            self.report_problem(ErrorCode::OutOfRange, location, key, text, message, &fix);
            default_ms
        })
    }

    /// Reads an integer within `range`, or returns `default` if the key is absent.
    pub fn number(&mut self, key: &'static str, default: u64, range: RangeInclusive<u64>) -> u64 {
        let expected = format!("a whole number from {} to {}", range.start(), range.end());
        self.record_setting(key, &expected, Some(default.to_string()));
        let Some(value) = self.request_key(key) else { return default };
        let Some(number) = value.get_ref().as_integer() else {
            self.report_wrong_type(key, value, "a whole number");
            return default;
        };
        let parsed_number = u64::from_str_radix(number.as_str(), number.radix()).ok();
        match parsed_number.filter(|parsed_number| range.contains(parsed_number)) {
            Some(parsed_number) => parsed_number,
            None => {
                let location = location_of(self.file_text, value.span().start);
                let fix = format!("write a number from {} to {}", range.start(), range.end());
                let text = number.as_str();
                self.report_problem(
                    ErrorCode::OutOfRange,
                    location,
                    key,
                    text,
                    "the value is out of range",
                    &fix,
                );
                default
            }
        }
    }

    /// Reads a boolean, or returns `default` if the key is absent.
    pub fn flag(&mut self, key: &'static str, default: bool) -> bool {
        self.record_setting(key, "true or false", Some(default.to_string()));
        let Some(value) = self.request_key(key) else { return default };
        match value.get_ref().as_bool() {
            Some(flag) => flag,
            None => {
                self.report_wrong_type(key, value, "true or false");
                default
            }
        }
    }

    /// Reads a nested table with `build`. If the table is absent, its keys have their defaults.
    pub fn section<R>(
        &mut self,
        key: &'static str,
        build: impl FnOnce(&mut Section<'_>) -> R,
    ) -> R {
        let value = self.request_key(key);
        let table = value.and_then(|value| {
            let table = value.get_ref().as_table();
            if table.is_none() {
                self.report_wrong_type(key, value, "a table");
            }
            table
        });
        let start_offset = value.map_or(self.start_offset, |value| value.span().start);
        let mut nested_section = self.subsection(key, table, start_offset);
        let result = build(&mut nested_section);
        nested_section.reject_unknown_keys();
        result
    }

    /// Accepts a key without reading it. Use this if the key's meaning depends on another setting
    /// whose value was rejected.
    pub fn ignore_key(&mut self, key: &'static str) {
        self.requested_keys.push(key);
    }

    /// Rejects a value that was parsed but is not usable, for example because it conflicts with
    /// another setting.
    pub fn report_invalid(&mut self, key: &'static str, value: &str, message: &str, fix: &str) {
        let spanned_value = self.table.and_then(|table| table.get(key));
        let offset = spanned_value.map_or(self.start_offset, |value| value.span().start);
        let location = location_of(self.file_text, offset);
        self.report_problem(ErrorCode::Conflict, location, key, value, message, fix);
    }

    /// Reads tables with user-chosen names, such as `[contexts.prod]`, sorted by name.
    pub fn named_sections<R>(
        &mut self,
        key: &'static str,
        count_max: usize,
        mut build: impl FnMut(&str, &mut Section<'_>) -> R,
    ) -> Vec<R> {
        let Some(value) = self.request_key(key) else { return Vec::new() };
        let Some(tables) = value.get_ref().as_table() else {
            self.report_wrong_type(key, value, "tables");
            return Vec::new();
        };
        let mut results = Vec::new();
        for (name, value) in tables.iter().take(count_max) {
            let name = name.get_ref().as_ref();
            let Some(table) = value.get_ref().as_table() else {
                self.report_wrong_type(&format!("{key}.{name}"), value, "a table");
                continue;
            };
            let start_offset = value.span().start;
            let mut nested_section =
                self.subsection(&format!("{key}.{name}"), Some(table), start_offset);
            results.push(build(name, &mut nested_section));
            nested_section.reject_unknown_keys();
        }
        if tables.len() > count_max {
            let location = location_of(self.file_text, value.span().start);
            let count_text = tables.len().to_string();
            let fix = format!("keep at most {count_max}");
            self.report_problem(
                ErrorCode::OutOfRange,
                location,
                key,
                &count_text,
                "too many tables",
                &fix,
            );
        }
        results
    }

    /// Marks `key` as valid, and returns its value if present.
    fn request_key(&mut self, key: &'static str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.requested_keys.push(key);
        self.table?.get(key)
    }

    fn parse_string<T: FromStr<Err: Display>>(
        &mut self,
        key: &str,
        value: &Spanned<DeValue<'_>>,
        expected: &str,
    ) -> Option<T> {
        let Some(text) = value.get_ref().as_str() else {
            self.report_wrong_type(key, value, &format!("{expected}, in quotes"));
            return None;
        };
        match text.parse() {
            Ok(parsed) => Some(parsed),
            Err(error) => {
                let location = location_of(self.file_text, value.span().start);
                let fix = format!("write {expected}");
                let message = error.to_string();
                self.report_problem(ErrorCode::UnknownValue, location, key, text, &message, &fix);
                None
            }
        }
    }

    fn report_wrong_type(&mut self, key: &str, value: &Spanned<DeValue<'_>>, expected: &str) {
        let location = location_of(self.file_text, value.span().start);
        let value_text = self.file_text.get(value.span()).unwrap_or_default();
        let message = format!("wrong value type: {}", value.get_ref().type_str());
        let fix = format!("write {expected}");
        self.report_problem(ErrorCode::WrongType, location, key, value_text, &message, &fix);
    }

    fn report_problem(
        &mut self,
        code: ErrorCode,
        location: Location,
        key: &str,
        value: &str,
        message: &str,
        fix: &str,
    ) {
        if self.problems.len() < CONFIG_PROBLEMS_MAX {
            self.problems.push(Diagnostic {
                code: Some(code.to_string()),
                at: location,
                field: format!("{}{key}", self.key_prefix),
                value: escaped_excerpt(value),
                message: message.into(),
                fix: fix.into(),
                ..Diagnostic::default()
            });
        }
    }

    /// Reports every key that was not requested.
    fn reject_unknown_keys(&mut self) {
        let Some(table) = self.table else { return };
        let requested_keys = std::mem::take(&mut self.requested_keys);
        for (key, _) in table.iter() {
            let name = key.get_ref().as_ref();
            if requested_keys.contains(&name) || self.problems.len() >= CONFIG_PROBLEMS_MAX {
                continue;
            }
            let nearest = yard_common::spec::closest_match(name, requested_keys.iter().copied());
            let valid_keys = requested_keys.join(", ");
            let fix = match nearest {
                Some(nearest) => format!("write {nearest}"),
                None => format!("remove it; valid settings are {valid_keys}"),
            };
            self.problems.push(Diagnostic {
                code: Some(ErrorCode::UnknownField.to_string()),
                at: location_of(self.file_text, key.span().start),
                field: format!("{}{}", self.key_prefix, escaped_excerpt(name)),
                value: String::new(),
                message: "there is no such setting".into(),
                nearest: nearest.map(String::from),
                fix,
                ..Diagnostic::default()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    #[derive(Debug, PartialEq)]
    struct TestConfig {
        listen_address: SocketAddr,
        data_dir: PathBuf,
        peers: Vec<SocketAddr>,
        lease_ms: u64,
        retries: u64,
        is_strict: bool,
        contexts: Vec<(String, Option<String>)>,
    }

    fn parse_config(text: &str) -> Result<TestConfig, ConfigError> {
        parse(text, "yard.toml", |root| {
            let listen_address = root.required("listen", "\"0.0.0.0:7100\"");
            let data_dir = root.path("data_dir", Path::new("/var/lib/yard"));
            let peers = root.list("peers", 2, "addresses such as \"10.0.0.1:7100\"");
            let (lease_ms, retries) = root.section("lease", |lease| {
                let default = DurationMs::new(3_000).expect("3 s is a valid duration");
                let lease_duration = lease.value_or("time", default, "a duration such as \"3s\"");
                (lease_duration.ms(), lease.number("retries", 3, 0..=10))
            });
            let is_strict = root.flag("strict", false);
            let contexts = root.named_sections("contexts", 2, |name, table| {
                (name.to_string(), table.optional("ca", "x"))
            });
            Some(TestConfig {
                listen_address: listen_address?,
                data_dir,
                peers,
                lease_ms,
                retries,
                is_strict,
                contexts,
            })
        })
    }

    #[test]
    fn a_duration_is_a_string_or_a_number_of_milliseconds() {
        let parse_duration = |value: &str| {
            let text = format!("wait_ms = {value}");
            parse(&text, "yard.toml", |root| Some(root.duration_ms("wait_ms", 5, 100..=120_000)))
        };
        for value in ["90_000", "'90s'", "'1m30s'"] {
            assert_eq!(parse_duration(value).unwrap(), 90_000, "{value}");
        }
        for value in ["90", "-1", "'3m'", "'90'", "'soon'", "1.5"] {
            let error = parse_duration(value).unwrap_err().to_string();
            assert!(error.contains("from \"100ms\" to \"2m\""), "{error}");
        }
    }

    #[test]
    fn values_and_defaults_are_read() {
        let text = "listen = \"127.0.0.1:7100\"\npeers = [\"10.0.0.1:1\"]\n[lease]\n\
                    time = \"5s\"\n[contexts.dev]\nca = \"/x\"\n[contexts.prod]\n";
        let parsed = parse_config(text).unwrap();
        assert_eq!(parsed.listen_address, "127.0.0.1:7100".parse().unwrap());
        assert_eq!(parsed.data_dir, Path::new("/var/lib/yard"));
        assert_eq!((parsed.lease_ms, parsed.retries, parsed.is_strict), (5_000, 3, false));
        assert_eq!(parsed.peers.len(), 1);
        assert_eq!(parsed.contexts, [("dev".into(), Some("/x".into())), ("prod".into(), None)]);
    }

    #[test]
    fn every_problem_is_reported_with_position_and_fix() {
        let text = "lisen = \"127.0.0.1:7100\"\npeers = [\"here\"]\nstrict = 1\n[lease]\n\
                    time = \"long\"\nretries = 11\n";
        let error = parse_config(text).unwrap_err();
        assert_eq!(
            error.to_string(),
            "yard.toml:1:1  listen  [Y1007]\n  this setting is required\n  \
             fix: add listen = \"0.0.0.0:7100\"\n\n\
             yard.toml:1:1  lisen  [Y1002]\n  there is no such setting\n  \
             did you mean listen?\n  fix: write listen\n\n\
             yard.toml:2:10  peers = here  [Y1004]\n  invalid socket address syntax\n  \
             fix: write addresses such as \"10.0.0.1:7100\"\n\n\
             yard.toml:3:10  strict = 1  [Y1003]\n  wrong value type: integer\n  \
             fix: write true or false\n\n\
             yard.toml:5:8  lease.time = long  [Y1004]\n  this is not a duration; \
             write for example 90m, 2d, 1h30m, 1-12:00:00 or P7D\n  \
             fix: write a duration such as \"3s\"\n\n\
             yard.toml:6:11  lease.retries = 11  [Y1005]\n  the value is out of range\n  \
             fix: write a number from 0 to 10"
        );
    }

    #[test]
    fn a_setting_in_the_wrong_table_is_reported_as_misplaced() {
        let error =
            parse_config("listen = '127.0.0.1:1'\nretries = 1\n[lease]\npeers = []").unwrap_err();
        let fixes: Vec<&str> = error.problems().iter().map(|problem| &*problem.fix).collect();
        let move_to_top = "move it to the top of the file, above the first [table]";
        assert_eq!(fixes, ["move it to the table [lease]", move_to_top]);
    }

    #[test]
    fn a_syntax_error_is_reported_with_its_position() {
        let error = parse_config("listen = \n").unwrap_err().to_string();
        assert!(error.starts_with("yard.toml:1:"), "{error}");
        for (text, expected) in [
            ("strict\u{a0} = true", "yard.toml:1:7: found a no-break space"),
            ("strict = true\ndata_dir =\u{a0}\"/x\"", "yard.toml:2:11: found a no-break space"),
            ("data_dir = “/x”", "yard.toml:1:12: found a typographic quote; write \""),
        ] {
            let error = parse_config(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn byte_order_marks_and_utf16_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.toml");
        let read_strict = |root: &mut Section<'_>| Some(root.flag("strict", false));
        let utf16: Vec<u8> =
            "\u{feff}strict = true\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["\u{feff}strict = true\r\n".as_bytes(), &utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert!(read(&path, read_strict).unwrap());
        }
        std::fs::write(&path, b"strict = true\n# gr\xfcn\n").unwrap();
        let error = read(&path, read_strict).unwrap_err().to_string();
        assert!(error.contains("a.toml:2:5: the file is not UTF-8 here: gr\\xfcn"), "{error}");
    }

    #[test]
    fn lists_and_problems_are_limited() {
        let too_many_peers =
            "listen = \"127.0.0.1:1\"\npeers = [\"1.1.1.1:1\", \"1.1.1.1:1\", \"1.1.1.1:1\"]";
        let error = parse_config(too_many_peers).unwrap_err();
        assert_eq!(error.problems()[0].fix, "keep at most 2");
        let unknown_keys: String = (0..500).map(|index| format!("key{index} = 1\n")).collect();
        let error = parse_config(&unknown_keys).unwrap_err();
        assert_eq!(error.problems().len(), CONFIG_PROBLEMS_MAX);
    }
}
