//! A draft: the user's input from a job file, a script or flags, before it is validated as a job.
//!
//! Flags override the file field by field, before validation. So an error in a flag's value names
//! the flag, and an invalid field of the file is not reported if a flag replaces it.

mod flags;

use super::directive::{self, ScriptLine};
use super::each;
use super::job::JobFields;
use super::json::{parse_json, parse_lenient_json, skip_leading_comments};
use super::problem::{Issue, Problems, escaped_excerpt};
use super::rows::{self, Rows};
use super::run::Command;
use super::text::Name;
use super::tree::{
    Key, Location, Node, Origin, Style, Value, decode_text, issue_to_problem, parse_yaml,
};
use super::walk::{JsonDetail, SpecValue, Walk, expand_short_form};
use super::{JobSpec, lints, print, syntax};
use crate::limits::{JOB_FILE_DEPTH_MAX, SPEC_BYTES_MAX};
use crate::{Diagnostic, ErrorCode};

/// An unvalidated job that is being assembled from a file and flags.
#[derive(Clone, Debug)]
pub struct Draft {
    root: Node,
    problems: Problems,
    /// Warnings about the directives of a script.
    directive_warnings: Vec<Diagnostic>,
    /// Notes on how ambiguous content of the parameter file (`array.each`) was interpreted.
    notes: Vec<String>,
    /// Whether the last of `notes` is the one for a parameter file with a single column. That note
    /// shows the column's name, in case the file has no header and the name is really a value.
    has_single_column_note: bool,
    /// The name of the job file or script, if there is one.
    file: Option<String>,
    /// Whether the file could be parsed. If not, validation reports only the problems found so far.
    is_parsed: bool,
    /// Whether the draft was read from the stored canonical form of a job.
    is_stored: bool,
    /// Whether the draft is in the canonical form, either stored or sent by a client.
    is_canonical: bool,
}

/// Mappings with user-chosen keys. In a field path, everything after such a mapping is one key,
/// even if it contains dots.
const USER_KEYED_MAPPINGS: [&str; 8] =
    ["search.params", "env", "labels", "secrets", "inputs", "outputs", "sweep", "place.labels"];

impl Draft {
    /// A draft without any fields.
    #[must_use]
    pub fn empty() -> Draft {
        Draft {
            root: Node::empty_map(),
            problems: Problems::default(),
            directive_warnings: Vec::new(),
            notes: Vec::new(),
            has_single_column_note: false,
            file: None,
            is_parsed: true,
            is_stored: false,
            is_canonical: false,
        }
    }

    /// Reads a YAML or JSON job file. `file` is its name, for messages and as the default job name.
    /// Never fails: [`Draft::validate`] reports the problems.
    #[must_use]
    pub fn read(bytes: &[u8], file: Option<&str>) -> Draft {
        let mut problems = Problems::default();
        let root =
            decode_text(bytes, &mut problems).and_then(|text| parse_job_file(&text, &mut problems));
        Draft {
            is_parsed: root.is_some(),
            root: root.unwrap_or_else(Node::empty_map),
            problems,
            directive_warnings: Vec::new(),
            notes: Vec::new(),
            has_single_column_note: false,
            file: file.map(str::to_string),
            is_stored: false,
            is_canonical: false,
        }
    }

    /// Like [`Draft::read`], for a job that a client has converted with [`JobSpec::to_json`].
    #[must_use]
    pub fn read_canonical(bytes: &[u8], file: Option<&str>) -> Draft {
        Draft { is_canonical: true, ..Draft::read(bytes, file) }
    }

    /// Reads the stored canonical form of a job, which must be strict JSON.
    pub(crate) fn read_stored(text: &str) -> Draft {
        let mut problems = Problems::default();
        let root = decode_text(text.as_bytes(), &mut problems)
            .and_then(|text| parse_json(&text, &mut problems));
        Draft {
            is_parsed: root.is_some(),
            root: root.unwrap_or_else(Node::empty_map),
            problems,
            directive_warnings: Vec::new(),
            notes: Vec::new(),
            has_single_column_note: false,
            file: None,
            is_stored: true,
            is_canonical: true,
        }
    }

    /// Reads the `#YARD key=value` lines in the comments at the top of a script, before its first
    /// command.
    #[must_use]
    pub fn read_script(bytes: &[u8], file: Option<&str>) -> Draft {
        let mut draft = Draft { file: file.map(str::to_string), ..Draft::empty() };
        let Some(text) = decode_text(bytes, &mut draft.problems) else {
            draft.is_parsed = false;
            return draft;
        };
        let mut is_in_header = true;
        // For each other scheduler: its prefix, the location of its first directive, and its number
        // of directives.
        let mut foreign_directives: Vec<(&str, Location, usize)> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            is_in_header &= line.trim().is_empty() || line.trim_start().starts_with('#');
            let at = Location { line: index as u32 + 1, column: 1, origin: Origin::Directive };
            let issue = match directive::classify_line(line) {
                ScriptLine::Set(path, value) if is_in_header => {
                    draft.set_with_location(&path, &value, at);
                    continue;
                }
                ScriptLine::Set(..) => {
                    let message = "this line comes after the first command, and sets nothing";
                    let fix = "move #YARD lines to the top of the script";
                    Issue::new(ErrorCode::Syntax, message, fix)
                }
                ScriptLine::Invalid(issue) => issue,
                ScriptLine::SuspectedDirective(fix) => {
                    let advice =
                        Diagnostic::advice("this line is a comment, and sets nothing", fix);
                    draft.directive_warnings.push(Diagnostic { at, ..advice });
                    continue;
                }
                ScriptLine::Foreign(prefix) => {
                    match foreign_directives
                        .iter_mut()
                        .find(|(known_prefix, ..)| *known_prefix == prefix)
                    {
                        Some((.., count)) => *count += 1,
                        None => foreign_directives.push((prefix, at, 1)),
                    }
                    continue;
                }
                ScriptLine::Other => continue,
            };
            draft.problems.push(issue_to_problem(issue, at, String::new(), escaped_excerpt(line)));
        }
        for (prefix, at, count) in foreign_directives {
            let subject = if count == 1 { "line is" } else { "lines are" };
            let message = format!("{count} {prefix} {subject} ignored");
            let alternative =
                if prefix == "#SBATCH" { ", or use sbatch: see `yard slurm install`" } else { "" };
            let fix = format!("write #YARD key=value lines{alternative}");
            draft.directive_warnings.push(Diagnostic { at, ..Diagnostic::advice(message, fix) });
        }
        draft
    }

    /// Warnings about valid input that is probably a mistake, in line order. Call this only for a
    /// valid job.
    #[must_use]
    pub fn warnings(&self) -> Vec<Diagnostic> {
        self.warnings_with(&|_script_path| None)
    }

    /// Like [`Draft::warnings`], and also checks the shell scripts that the job's commands run.
    /// `read_script` returns the text of a script, given its path in the command.
    #[must_use]
    pub fn warnings_with(&self, read_script: &dyn Fn(&str) -> Option<String>) -> Vec<Diagnostic> {
        self.findings(read_script, /* refuses */ false).unwrap_or_default()
    }

    /// Checks a valid job that is about to be submitted, and returns its warnings.
    ///
    /// # Errors
    /// If the job could succeed with a wrong result.
    #[doc(hidden)]
    pub fn lint(
        &self,
        read_script: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Vec<Diagnostic>, Problems> {
        self.findings(read_script, /* refuses */ true)
    }

    fn findings(
        &self,
        read_script: &dyn Fn(&str) -> Option<String>,
        refuses: bool,
    ) -> Result<Vec<Diagnostic>, Problems> {
        let mut walk = Walk::new(Problems::default());
        (walk.is_stored_job, walk.is_canonical) = (self.is_stored, self.is_canonical);
        let Some(job) = JobFields::read_record(&self.root, &mut walk) else {
            return Err(walk.problems);
        };
        lints::commands::lint_at_submission(&job, &self.root, read_script, &mut walk);
        let mut warnings = self.directive_warnings.clone();
        for (index, warning) in walk.warnings.into_iter().enumerate() {
            let Some(check) = walk.failed_checks.get(&index).filter(|_| refuses) else {
                warnings.push(warning);
                continue;
            };
            if let Some(fix) = job.fix_unless_skipped(*check, &warning.fix) {
                let issue = Issue::new(ErrorCode::Conflict, warning.message, fix);
                walk.problems.push(issue_to_problem(issue, warning.at, warning.field, "".into()));
            }
        }
        if !walk.problems.is_empty() {
            return Err(walk.problems);
        }
        warnings.sort_by_key(|warning| warning.at.sort_key());
        Ok(warnings)
    }

    /// Sets a field by its path (`resources.gpus`, `env.LR`, `roles[0].nodes`), replacing any
    /// earlier value. The value is parsed as YAML if it starts with a bracket, a brace or a quote,
    /// and is a single text otherwise. The values of environment variables and labels are never
    /// parsed as YAML. `flag` names the source in messages, such as `--nodes`.
    pub fn set(&mut self, path: &str, value: &str, flag: &str) {
        // Callers split `PATH=VALUE` at the `=`. Trim the value only if there was also a space
        // before the `=`, as in `nodes = 2`.
        let value = if path.ends_with(char::is_whitespace) { value.trim() } else { value };
        self.set_with_location(path.trim(), value, flag_location(flag));
    }

    /// Sets a field to a literal text, such as a whole script.
    pub fn set_text(&mut self, path: &str, text: &str, flag: &str) {
        let value = Value::Scalar(text.to_string(), Style::Quoted);
        self.set_node(path, Node { value, at: flag_location(flag) });
    }

    /// Sets a field to a list of literal texts, such as a command's arguments.
    pub fn set_words(&mut self, path: &str, words: &[&str], flag: &str) {
        let at = flag_location(flag);
        let to_node = |word: &&str| Node {
            value: Value::Scalar((*word).to_string(), Style::Bare),
            at: at.clone(),
        };
        let node = Node { value: Value::List(words.iter().map(to_node).collect()), at: at.clone() };
        self.set_node(path, node);
    }

    /// The selectors in `after`, which name the jobs that must finish first. A valid spec needs job
    /// ids, so the submitting client overwrites other selectors, such as job names, with ids.
    pub fn dependency_selectors_mut(&mut self) -> Vec<&mut String> {
        self.expand_short_form("after", "ok");
        let Value::Map(fields) = &mut self.root.value else { return Vec::new() };
        let after = fields.iter_mut().find(|(key, _)| key.text == "after");
        let Some(Node { value: Value::Map(lists), .. }) = after.map(|(_, node)| node) else {
            return Vec::new();
        };
        let mut selectors = Vec::new();
        for (_, list) in lists.iter_mut().filter(|(_, list)| !list.is_null()) {
            match &mut list.value {
                Value::Scalar(selector, _) => selectors.push(selector),
                Value::List(items) => selectors.extend(items.iter_mut().filter_map(|item| {
                    if let Value::Scalar(selector, _) = &mut item.value {
                        Some(selector)
                    } else {
                        None
                    }
                })),
                Value::Map(_) => {}
            }
        }
        selectors
    }

    /// The path of the parameter file that `array.each` names.
    #[must_use]
    pub fn parameter_file(&self) -> Option<&str> {
        self.text("array.each")
    }

    /// The text of the field at `path`, if the field is a non-null scalar.
    #[must_use]
    pub fn text(&self, path: &str) -> Option<&str> {
        let mut node = &self.root;
        for segment in path_segments(path) {
            node = node.get(&segment)?;
        }
        match &node.value {
            Value::Scalar(text, _) if !node.is_null() => Some(text),
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Whether the draft sets an isolation class explicitly, even the default class. Otherwise the
    /// pool's class applies.
    #[must_use]
    pub fn has_explicit_isolation(&self) -> bool {
        self.text("isolation").or(self.text("isolation.class")).is_some()
    }

    /// Replaces `array.each` with the rows of a parameter file (a table, a JSON list or JSON
    /// Lines), for one task per row. Existing `array` settings remain: the indices select rows, and
    /// `max_running` (`%16` in the short form) limits the concurrent tasks.
    pub fn set_rows(&mut self, bytes: &[u8], file: &str) {
        let Rows { list: row_nodes, notes, single_column_note, .. } =
            rows::read_rows(bytes, file, &mut self.problems);
        self.notes = notes;
        let at =
            Location { line: 0, column: 0, origin: Origin::Rows(escaped_excerpt(file).into()) };
        let value = if row_nodes.is_empty() {
            // A dummy value avoids a second error about missing rows; the file's own problems have
            // been reported.
            Value::Scalar("rows".into(), Style::Quoted)
        } else {
            Value::List(row_nodes)
        };
        self.set_node("array.each", Node { value, at });
        // The note for a single-column file applies only if every row becomes a task, that is, if
        // no indices select rows.
        let has_indices =
            self.root.get("array").is_some_and(|array| array.get("indices").is_some());
        let single_column_note = single_column_note.filter(|_| !has_indices);
        self.has_single_column_note = single_column_note.is_some();
        self.notes.extend(single_column_note);
    }

    /// Notes for the user on how ambiguous input was interpreted.
    #[must_use]
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Like [`Draft::notes`], but without the note that shows the column's name in a parameter file
    /// with a single column.
    #[must_use]
    pub fn notes_without_single_column_note(&self) -> &[String] {
        &self.notes[..self.notes.len() - usize::from(self.has_single_column_note)]
    }

    /// Sets the array's indices and concurrency limit from the short form, such as `0-99%16`. The
    /// other `array` fields of the file remain.
    pub fn set_array(&mut self, text: &str, flag: &str) {
        let is_mapping = |node: &Node| matches!(node.value, Value::Map(_));
        if !self.root.get("array").is_some_and(is_mapping) {
            return self.set("array", text, flag);
        }
        let (indices, max_running) = split_array_short_form(text);
        if let Some(indices) = indices {
            self.set("array.indices", indices, flag);
        }
        if let Some(max_running) = max_running {
            self.set("array.max_running", max_running, flag);
        }
    }

    /// Rewrites the short form of `array` as a mapping.
    fn expand_array_short_form(&mut self) {
        let Value::Map(entries) = &mut self.root.value else { return };
        let array = entries.iter_mut().find(|(key, _)| key.text == "array");
        let Some((_, node)) = array.filter(|(_, node)| !node.is_null()) else { return };
        if matches!(node.value, Value::List(_)) {
            *node = expand_short_form(node, "indices");
        }
        let Value::Scalar(text, style) = &node.value else { return };
        let (indices, max_running) = split_array_short_form(text);
        let to_entry = |name: &str, text: &str| {
            let value = Node { value: Value::Scalar(text.into(), *style), at: node.at.clone() };
            (Key { text: name.into(), at: node.at.clone() }, value)
        };
        let indices = indices.map(|indices| to_entry("indices", indices));
        let max_running = max_running.map(|max_running| to_entry("max_running", max_running));
        node.value = Value::Map(indices.into_iter().chain(max_running).collect());
    }

    /// Rewrites a short form as a mapping with the single key `subfield`: `after: 812` becomes
    /// `after: {ok: 812}`.
    fn expand_short_form(&mut self, field: &str, subfield: &str) {
        let Value::Map(entries) = &mut self.root.value else { return };
        let entry = entries.iter_mut().find(|(key, _)| key.text == field);
        if let Some((_, node)) = entry.filter(|(_, node)| !node.is_null())
            && !matches!(node.value, Value::Map(_))
        {
            *node = expand_short_form(node, subfield);
        }
    }

    /// Whether the draft has this top-level field, even if its value is the default.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.root.get(key).is_some()
    }

    fn set_with_location(&mut self, path: &str, value: &str, at: Location) {
        let is_yaml = value.starts_with(['[', '{', '"', '\'']);
        match path {
            // `#YARD --data`, `--secret` and `--outputs` behave like the command-line flags.
            "data" if at.origin == Origin::Directive => {
                return self.add_data_with_location(value, at);
            }
            "secret" if at.origin == Origin::Directive => {
                return self.add_secret_with_location(value, at);
            }
            "outputs" if at.origin == Origin::Directive && !is_yaml && !value.is_empty() => {
                return value
                    .split(',')
                    .for_each(|output| self.add_output_with_location(output.trim(), at.clone()));
            }
            _ => {}
        }
        let is_free_text = directive::is_free_text_field(path);
        let node = if !is_free_text && is_yaml {
            parse_yaml(value, &at.origin, &mut self.problems).map(|node| Node { at, ..node })
        } else {
            let style = if is_free_text { Style::Quoted } else { Style::Bare };
            Some(Node { value: Value::Scalar(value.to_string(), style), at })
        };
        if let Some(node) = node {
            self.set_node(path, node);
        }
    }

    /// Stores `node` at `path`. A parent field in its short form is first rewritten as a mapping.
    fn set_node(&mut self, path: &str, node: Node) {
        if path.starts_with("array.") {
            self.expand_array_short_form();
        }
        if path.starts_with("after.") {
            self.expand_short_form("after", "ok");
        }
        if path.starts_with("outputs.") {
            self.expand_outputs_short_form();
        }
        if path.starts_with("checkpoint.")
            && let Value::Map(entries) = &mut self.root.value
            && let Some((_, short)) = entries.iter_mut().find(|(key, _)| key.text == "checkpoint")
        {
            *short = super::policy::expand_checkpoint(short);
        }
        if path.starts_with("python.") {
            self.expand_short_form("python", "file");
        }
        if path.starts_with("image.") {
            self.expand_short_form("image", "ref");
        }
        let at = node.at.clone();
        let shown_value = node.short_description();
        if let Err(issue) = insert_at_path(&mut self.root, &path_segments(path), node) {
            self.problems.push(issue_to_problem(issue, at, escaped_excerpt(path), shown_value));
        }
    }

    /// Validates the draft, and returns the job.
    ///
    /// # Errors
    /// All problems of the draft, in line order.
    pub fn validate(&self) -> Result<JobSpec, Problems> {
        let mut walk = Walk::new(self.problems.clone());
        walk.is_stored_job = self.is_stored;
        walk.is_canonical = self.is_canonical;
        let fields =
            if self.is_parsed { JobFields::read_record(&self.root, &mut walk) } else { None };
        let mut problems = walk.problems;
        if problems.is_empty() {
            let mut fields = fields.expect("`read_record` reports a problem if it fails");
            fields.name = fields.name.take().or_else(|| Some(self.default_name(&fields)));
            super::batch::declare_results_output(&mut fields);
            let spec = JobSpec { fields };
            let size_bytes = spec.to_json().len();
            if size_bytes <= SPEC_BYTES_MAX {
                return Ok(spec);
            }
            problems.push(too_large_problem(&spec, size_bytes));
        }
        Err(problems.into_sorted(self.file.as_deref()))
    }

    /// The job as YAML with all its fields, each with a comment that names the value's source. The
    /// text is a valid job file for the same job.
    #[must_use]
    pub fn resolved_yaml(&self, spec: &JobSpec) -> String {
        print::resolved_yaml(spec, &self.root)
    }

    /// The name of a job that sets none: the name of its file, or else of its program.
    fn default_name(&self, fields: &JobFields) -> Name {
        let name_from_path = |path: &str| {
            let file = path.rsplit('/').next().unwrap_or(path);
            let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
            Name::sanitized(if stem.is_empty() { file } else { stem })
        };
        let name_from_command = || match fields.command.as_ref()? {
            Command::Shell(line) => {
                name_from_path(find_script_or_program(&mut line.as_str().split_whitespace())?)
            }
            // Split each argument too, because in `bash -c 'LINE'` the real program is inside an
            // argument.
            Command::Exec(words) => {
                let mut words = words.iter().flat_map(|word| word.as_str().split_whitespace());
                name_from_path(find_script_or_program(&mut words)?)
            }
        };
        let name = self.file.as_deref().and_then(name_from_path).or_else(name_from_command);
        name.unwrap_or_else(Name::fallback_job_name)
    }
}

/// Splits the short form of an array, `0-99%16`, into its indices and its concurrency limit.
fn split_array_short_form(text: &str) -> (Option<&str>, Option<&str>) {
    let (indices, max_running) = match text.split_once('%') {
        Some((indices, max_running)) => (indices, Some(max_running)),
        None => (text, None),
    };
    (Some(indices).filter(|indices| !indices.is_empty()), max_running)
}

fn too_large_problem(spec: &JobSpec, size_bytes: usize) -> Diagnostic {
    let mut message =
        format!("the job takes {size_bytes} bytes, and the limit is {SPEC_BYTES_MAX}");
    let rows_bytes = spec.array.as_ref().and_then(|array| array.each.as_ref()).map(|each| {
        let bytes = each.write(JsonDetail::NonDefaultFields).to_string().len();
        message.push_str(&format!("; {bytes} of them are the rows of each"));
        bytes
    });
    let is_mostly_rows = rows_bytes.is_some_and(|bytes| bytes > size_bytes / 2);
    let code = ErrorCode::FileTooLarge;
    let (field, issue) = if is_mostly_rows {
        ("array.each", each::rows_too_large_issue(code, message))
    } else {
        ("", Issue::new(code, message, "move the data into separate files"))
    };
    issue_to_problem(issue, Location::WHOLE_FILE, field.into(), String::new())
}

/// The location of a value that a flag has set.
fn flag_location(flag: &str) -> Location {
    Location { line: 0, column: 0, origin: Origin::Flag(flag.into()) }
}

/// Parses a job file as JSON if possible, and otherwise as YAML. If the file looks like JSON but is
/// invalid, the JSON parser's error is reported.
fn parse_job_file(text: &str, problems: &mut Problems) -> Option<Node> {
    let text = &*syntax::strip_code_fence(text);
    if let Some(after_brace) = skip_leading_comments(text).strip_prefix('{') {
        let mut json_problems = problems.clone();
        let root = parse_lenient_json(text, &mut json_problems);
        let looks_like_json = skip_leading_comments(after_brace).starts_with('"');
        if root.is_some() || looks_like_json {
            *problems = json_problems;
            return root;
        }
    }
    let root = parse_yaml(text, &Origin::File, problems)?;
    if let Some(problem) = syntax::scalar_root_problem(&root, text) {
        problems.push(problem);
        return None;
    }
    Some(root)
}

/// The most descriptive word of a command: the script if the program is an interpreter, and
/// otherwise the program.
fn find_script_or_program<'a>(words: &mut dyn Iterator<Item = &'a str>) -> Option<&'a str> {
    let sets_variable = |word: &str| word.contains('=') && !word.starts_with('/');
    let mut words = words.skip_while(|word| sets_variable(word));
    let program = words.next()?;
    let program_name = program.rsplit('/').next().unwrap_or(program);
    let interpreters = ["python", "bash", "sh", "perl", "ruby", "julia", "Rscript", "torchrun"];
    let is_version_or_empty = |suffix: &str| {
        suffix.trim_start_matches('-').chars().next().is_none_or(|c| c.is_ascii_digit())
    };
    if interpreters
        .iter()
        .filter_map(|name| program_name.strip_prefix(*name))
        .any(is_version_or_empty)
    {
        let is_script = |word: &&str| !word.starts_with('-') && !sets_variable(word);
        return words.find(is_script).or(Some(program));
    }
    Some(program)
}

/// Splits a field path into its segments: `roles[0].nodes` becomes `roles`, `0`, `nodes`.
fn path_segments(path: &str) -> Vec<String> {
    for prefix in USER_KEYED_MAPPINGS {
        if let Some(key) = path.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')) {
            let keys = prefix.split('.').map(str::to_string);
            return keys.chain([key.to_string()]).collect();
        }
    }
    let dotted_path = path.replace('[', ".").replace(']', "");
    dotted_path.split('.').map(str::to_string).collect()
}

/// Stores `node` at the path `segments` below `root`, and creates missing mappings on the way.
fn insert_at_path(root: &mut Node, segments: &[String], node: Node) -> Result<(), Issue> {
    let invalid_path = |message: &str| {
        let fix = "write the path of a field, such as resources.gpus";
        Issue::new(ErrorCode::UnknownField, message, fix)
    };
    if segments.len() > JOB_FILE_DEPTH_MAX || segments.iter().any(String::is_empty) {
        return Err(invalid_path("this is not a valid field path"));
    }
    let mut current_node = root;
    for segment in segments {
        if current_node.is_null() {
            current_node.value = Value::Map(Vec::new());
        }
        current_node = match &mut current_node.value {
            Value::Map(entries) => {
                let existing_index = entries.iter().position(|(key, _)| key.text == *segment);
                let index = existing_index.unwrap_or_else(|| {
                    let key = Key { text: segment.clone(), at: node.at.clone() };
                    let null_value = Value::Scalar(String::new(), Style::Plain);
                    entries.push((key, Node { value: null_value, at: node.at.clone() }));
                    entries.len() - 1
                });
                let (_, child) = &mut entries[index];
                child
            }
            Value::List(items) => {
                let index = segment.parse::<usize>().ok();
                let item = index.and_then(|index| items.get_mut(index));
                item.ok_or_else(|| invalid_path("the list in the file has no such item"))?
            }
            Value::Scalar(text, _) => {
                let message = format!("the parent field is already {}", escaped_excerpt(text));
                let fix = "set the parent field as a whole";
                return Err(Issue::new(ErrorCode::Conflict, message, fix));
            }
        };
    }
    *current_node = node;
    Ok(())
}
