//! Reads typed values from the YAML tree, and collects the problems with their lines.

use super::Source;
use super::limits::PROBLEMS_MAX;
use crate::Problem;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use yard_common::name::is_name;
use yard_common::spec::closest_match;
use yard_common::spec::problem::escaped_excerpt;
use yard_common::spec::tree::{Node, Value};

/// The line number of a problem that concerns the whole file. Real lines are numbered from 1.
pub(super) const WHOLE_FILE: u32 = 0;

/// What is wrong with a value, without its position in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mistake {
    pub(super) message: String,
    pub(super) fix: String,
}

impl Mistake {
    pub(super) fn new(message: impl Into<String>, fix: impl Into<String>) -> Mistake {
        Mistake { message: message.into(), fix: fix.into() }
    }

    /// A mistake whose message is the quoted value, followed by a `predicate` such as "is not a
    /// port".
    pub(super) fn in_value(value: &str, predicate: &str, fix: impl Into<String>) -> Mistake {
        Mistake::new(format!("`{}` {predicate}", escaped_excerpt(value)), fix)
    }
}

/// A value of the file, with its position.
#[derive(Clone, Debug)]
pub(super) struct Field<'a> {
    pub(super) node: &'a Node,
    /// The keys that lead to the value, such as `hosts.port`. The path has no list indices, since
    /// `line` identifies the item.
    pub(super) path: String,
    pub(super) line: u32,
}

impl<'a> Field<'a> {
    pub(super) fn root(node: &'a Node) -> Field<'a> {
        Field { node, path: String::new(), line: WHOLE_FILE }
    }

    /// The entries of a mapping, including those without a value.
    pub(super) fn entries(&self) -> Vec<(&'a str, Field<'a>)> {
        let Value::Map(entries) = &self.node.value else { return Vec::new() };
        let dot = if self.path.is_empty() { "" } else { "." };
        let fields = entries.iter().map(|(key, node)| {
            let path = format!("{}{dot}{}", self.path, escaped_excerpt(&key.text));
            (key.text.as_str(), Field { node, path, line: key.at.line })
        });
        fields.collect()
    }

    /// The value of a key. Null counts as unset, because Terraform writes it for unset values.
    pub(super) fn get(&self, key: &str) -> Option<Field<'a>> {
        let (_, field) = self.entries().into_iter().find(|(entry_key, _)| *entry_key == key)?;
        (!field.node.is_null()).then_some(field)
    }

    /// The items of a list. Any other value is a list of one.
    pub(super) fn items(&self) -> Vec<Field<'a>> {
        let Value::List(items) = &self.node.value else { return vec![self.clone()] };
        let to_field = |node: &'a Node| Field { node, path: self.path.clone(), line: node.at.line };
        items.iter().map(to_field).collect()
    }

    pub(super) fn is_mapping(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }
}

/// Reads the values of one file, and collects its problems. A method that returns `None` has
/// reported an error.
pub(super) struct Reader<'a> {
    pub(super) source: Source<'a>,
    problems: Vec<(u32, Problem)>,
    error_count: usize,
    warning_count: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(source: Source<'a>) -> Reader<'a> {
        Reader { source, problems: Vec::new(), error_count: 0, warning_count: 0 }
    }

    pub(super) fn error_count(&self) -> usize {
        self.error_count
    }

    /// The errors and warnings, in line order.
    pub(super) fn into_problems(mut self) -> Vec<Problem> {
        let file = self.position(WHOLE_FILE);
        self.problems.sort_by_key(|(line, _)| *line);
        let mut problems: Vec<_> = self.problems.into_iter().map(|(_, problem)| problem).collect();
        let fix = "fix the problems above, and run the command again";
        if self.error_count > PROBLEMS_MAX {
            let message = format!("{} more errors are not shown", self.error_count - PROBLEMS_MAX);
            problems.push(Problem::error(&file, message, fix));
        }
        if self.warning_count > PROBLEMS_MAX {
            let omitted_count = self.warning_count - PROBLEMS_MAX;
            let message = format!("{omitted_count} more warnings are not shown");
            problems.push(Problem::warning(&file, message, fix));
        }
        problems
    }

    /// Reports an error on a line, which may be [`WHOLE_FILE`].
    pub(super) fn error_at(&mut self, line: u32, mistake: Mistake) {
        self.error_count += 1;
        if self.error_count <= PROBLEMS_MAX {
            let problem = Problem::error(&self.position(line), mistake.message, mistake.fix);
            self.problems.push((line, problem));
        }
    }

    pub(super) fn error(&mut self, field: &Field<'_>, mistake: Mistake) {
        let message = with_path(field, mistake.message);
        self.error_at(field.line, Mistake { message, ..mistake });
    }

    /// Reports a warning, unless an earlier line has the same one.
    pub(super) fn warn(&mut self, field: &Field<'_>, mistake: Mistake) {
        let message = with_path(field, mistake.message);
        if self.problems.iter().any(|(_, problem)| problem.message == message) {
            return;
        }
        self.warning_count += 1;
        if self.warning_count <= PROBLEMS_MAX {
            let problem = Problem::warning(&self.position(field.line), message, mistake.fix);
            self.problems.push((field.line, problem));
        }
    }

    /// Returns the value of `result`, or reports its mistake as an error of `field`.
    pub(super) fn accept<T>(&mut self, field: &Field<'_>, result: Result<T, Mistake>) -> Option<T> {
        result.map_err(|mistake| self.error(field, mistake)).ok()
    }

    /// The entries of a mapping. Reports any other value, with `example` as the fix.
    pub(super) fn mapping<'n>(
        &mut self,
        field: &Field<'n>,
        example: &str,
    ) -> Vec<(&'n str, Field<'n>)> {
        if !field.is_mapping() {
            let message = format!("expected a mapping, but found {}", field.node.kind());
            self.error(field, Mistake::new(message, format!("write {example}")));
        }
        field.entries()
    }

    /// Checks that the field is a mapping, and has no keys other than `keys`.
    pub(super) fn check_keys(&mut self, field: &Field<'_>, keys: &[&str]) {
        let key_list = keys.join(", ");
        for (key, entry) in self.mapping(field, &format!("`KEY: VALUE`, with the keys {key_list}"))
        {
            if !keys.contains(&key) {
                let fix = match closest_match(key, keys.iter().copied()) {
                    _ if key == "config" && keys.contains(&"agent") => {
                        "name the daemon, as in `agent: { config: { KEY: VALUE } }`".into()
                    }
                    Some(nearest) => format!("did you mean `{nearest}`?"),
                    None if key.contains("pass") => PASSWORD_FIX.into(),
                    None => format!("check its indentation, or use one of {key_list}"),
                };
                self.error(&entry, Mistake::new("unknown key", fix));
            }
        }
    }

    /// Reports an error at `field` if `count`, its number of entries, exceeds `count_max`.
    pub(super) fn check_count(&mut self, field: &Field<'_>, count: usize, count_max: usize) {
        if count > count_max {
            let message = format!("{count} entries exceed the limit of {count_max}");
            self.error(field, Mistake::new(message, "remove some of them"));
        }
    }

    pub(super) fn text<'n>(&mut self, field: &Field<'n>) -> Option<&'n str> {
        let text = match &field.node.value {
            _ if field.node.is_null() => {
                Err(Mistake::new("the value is missing", "write a value, or remove the entry"))
            }
            Value::Scalar(text, _) if text.contains('\0') => {
                Err(Mistake::in_value(text, "contains a NUL character", "remove it"))
            }
            Value::Scalar(text, _) => Ok(text.as_str()),
            Value::List(_) | Value::Map(_) => Err(Mistake::new(
                format!("expected a single value, but found {}", field.node.kind()),
                "write one value, in quotes if it contains brackets or a colon",
            )),
        };
        self.accept(field, text)
    }

    pub(super) fn parsed<T>(
        &mut self,
        field: &Field<'_>,
        parse: impl FnOnce(&str) -> Result<T, Mistake>,
    ) -> Option<T> {
        let text = self.text(field)?;
        self.accept(field, parse(text))
    }

    pub(super) fn name(&mut self, field: &Field<'_>) -> Option<String> {
        self.parsed(field, parse_name)
    }

    pub(super) fn boolean(&mut self, field: &Field<'_>) -> Option<bool> {
        self.parsed(field, |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" => Ok(true),
            "false" | "no" => Ok(false),
            _ => Err(Mistake::in_value(text, "is not a boolean", "write true or false")),
        })
    }

    pub(super) fn integer<T: FromStr + PartialOrd + Display>(
        &mut self,
        field: &Field<'_>,
        range: RangeInclusive<T>,
    ) -> Option<T> {
        self.parsed(field, |text| {
            text.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
                let fix = format!("write an integer from {} to {}", range.start(), range.end());
                Mistake::in_value(text, "is not a valid number", fix)
            })
        })
    }

    /// The absolute path of a readable local file.
    pub(super) fn local_file(&mut self, field: &Field<'_>) -> Option<PathBuf> {
        let source = self.source;
        self.parsed(field, |text| resolve_local_file(source, text))
    }

    fn position(&self, line: u32) -> String {
        let file = self.source.path.display();
        if line == WHOLE_FILE { file.to_string() } else { format!("{file}:{line}") }
    }
}

/// The fix for a password in the file.
pub(super) const PASSWORD_FIX: &str =
    "remove the password, and install your SSH key on the host with `ssh-copy-id`";

pub(super) fn parse_name(text: &str) -> Result<String, Mistake> {
    let fix = "use 1 to 63 of a-z, 0-9, - and _, and start with a letter or digit";
    is_name(text).then(|| text.into()).ok_or_else(|| Mistake::in_value(text, "is not a name", fix))
}

/// Expands `~`, makes the path absolute, and checks that the file can be read.
pub(super) fn resolve_local_file(source: Source<'_>, text: &str) -> Result<PathBuf, Mistake> {
    // The value is not shown, because it may be the contents of a key.
    if text.is_empty() || text.contains(char::is_control) {
        let message = "expected a path, but the value is empty or has several lines";
        return Err(Mistake::new(message, "save the contents in a file, and write its path"));
    }
    let path = match (text.strip_prefix("~/"), source.home) {
        (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
        _ if text.starts_with(['~', '$']) => {
            let fix = "write the full path; only `~/` is expanded, and needs HOME to be set";
            return Err(Mistake::in_value(text, "cannot be expanded", fix));
        }
        _ => source.directory.join(text),
    };
    let path: PathBuf = path.components().collect();
    (source.check_file)(&path).map_err(|error| {
        let fix = "create the file, or correct the path; it starts at the cluster file's directory";
        Mistake::new(format!("cannot read {}: {error}", path.display()), fix)
    })?;
    Ok(path)
}

fn with_path(field: &Field<'_>, message: String) -> String {
    if field.path.is_empty() { message } else { format!("{}: {message}", field.path) }
}
