//! A draft: what the user gave, in a file, in a script, or by flags, before it is a job.
//!
//! Flags go over the file, field by field, before anything is checked: so a problem of a flag
//! names the flag, and a field that a flag replaces can do no harm.

mod flags;

use super::directive::{self, Line};
use super::each;
use super::job::JobFields;
use super::json::{parse_job_json, parse_json, without_comments};
use super::problem::{Issue, Problem, Problems, Warning, shown};
use super::rows::{self, Rows};
use super::run::Command;
use super::text::Name;
use super::tree::{At, Key, Node, Origin, Style, Value, decode, parse_yaml, place};
use super::walk::{Detail, Part, Walk, long_form};
use super::{Features, JobSpec, lints, print, syntax};
use crate::ErrorCode;
use crate::limits::{JOB_FILE_DEPTH_MAX, SPEC_BYTES_MAX};

/// A job that is being put together.
#[derive(Clone, Debug)]
pub struct Draft {
    root: Node,
    problems: Problems,
    /// What was told of the lines of a script.
    warnings: Vec<Warning>,
    /// How a file of parameters was read, where that could have been meant otherwise.
    notes: Vec<String>,
    file: Option<String>,
    /// Whether the content of the file is known. Else only the problems of reading count.
    readable: bool,
    /// Whether it is the canonical form of a job, as it was stored.
    is_stored: bool,
}

/// Mappings whose keys users choose: what follows in a path is one key, dots and all.
const USER_KEYED: [&str; 8] =
    ["search.params", "env", "labels", "secrets", "inputs", "outputs", "sweep", "place.labels"];

impl Draft {
    /// Nothing yet.
    #[must_use]
    pub fn empty() -> Draft {
        Draft {
            root: Node::empty_map(),
            problems: Problems::default(),
            warnings: Vec::new(),
            notes: Vec::new(),
            file: None,
            readable: true,
            is_stored: false,
        }
    }

    /// Reads a job file, YAML or JSON. The file's name is for messages, and for the name of a
    /// job that has none. Never fails: problems come out with [`Draft::validate`].
    #[must_use]
    pub fn read(bytes: &[u8], file: Option<&str>) -> Draft {
        let mut problems = Problems::default();
        let root = decode(bytes, &mut problems).and_then(|text| parse(&text, &mut problems));
        Draft {
            readable: root.is_some(),
            root: root.unwrap_or_else(Node::empty_map),
            problems,
            warnings: Vec::new(),
            notes: Vec::new(),
            file: file.map(str::to_string),
            is_stored: false,
        }
    }

    /// Reads the canonical form: JSON and nothing else.
    pub(crate) fn read_json(text: &str) -> Draft {
        let mut problems = Problems::default();
        let root = decode(text.as_bytes(), &mut problems)
            .and_then(|text| parse_json(&text, &mut problems));
        Draft {
            readable: root.is_some(),
            root: root.unwrap_or_else(Node::empty_map),
            problems,
            warnings: Vec::new(),
            notes: Vec::new(),
            file: None,
            is_stored: true,
        }
    }

    /// Reads the `#YARD key=value` lines of a script: those in the comments at its head, before
    /// the first command.
    #[must_use]
    pub fn read_script(bytes: &[u8], file: Option<&str>) -> Draft {
        let mut draft = Draft { file: file.map(str::to_string), ..Draft::empty() };
        let Some(text) = decode(bytes, &mut draft.problems) else {
            draft.readable = false;
            return draft;
        };
        let mut at_head = true;
        let mut foreign: Vec<(&str, At, usize)> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            at_head &= line.trim().is_empty() || line.trim_start().starts_with('#');
            let at = At { line: index as u32 + 1, column: 1, origin: Origin::Directive };
            let issue = match directive::read(line) {
                Line::Set(path, value) if at_head => {
                    draft.set_at(&path, &value, at);
                    continue;
                }
                Line::Set(..) => {
                    let message = "this line comes after the first command, and sets nothing";
                    let fix = "move #YARD lines to the top of the script";
                    Issue::new(ErrorCode::Syntax, message, fix)
                }
                Line::Bad(issue) => issue,
                Line::Comment(fix) => {
                    let field = String::new();
                    let message = "this line is a comment, and sets nothing";
                    draft.warnings.push(Warning { at, field, message: message.into(), fix });
                    continue;
                }
                Line::Foreign(system) => {
                    match foreign.iter_mut().find(|(known, ..)| *known == system) {
                        Some((.., count)) => *count += 1,
                        None => foreign.push((system, at, 1)),
                    }
                    continue;
                }
                Line::Other => continue,
            };
            draft.problems.push(place(issue, at, String::new(), shown(line)));
        }
        for (system, at, count) in foreign {
            let lines = if count == 1 { "line is" } else { "lines are" };
            let message = format!("{count} {system} {lines} ignored");
            let fix = "write #YARD key=value lines".to_string();
            draft.warnings.push(Warning { at, field: String::new(), message, fix });
        }
        draft
    }

    /// What is legal and may not be meant so, in the order of its lines. Of a job that is valid.
    #[must_use]
    pub fn warnings(&self) -> Vec<Warning> {
        self.warnings_with(&|_| None)
    }

    /// The same, and warnings about the shell scripts that its commands run. `read_script` gives
    /// the text of one by its path in the command.
    #[must_use]
    pub fn warnings_with(&self, read_script: &dyn Fn(&str) -> Option<String>) -> Vec<Warning> {
        let features = Features::all();
        let mut walk = Walk::new(&features, Problems::default());
        if let Some(job) = JobFields::read_record(&self.root, &mut walk) {
            lints::commands::check(&job, &self.root, read_script, &mut walk);
        }
        let mut list = self.warnings.clone();
        list.append(&mut walk.warnings);
        list.sort_by_key(|warning| warning.at.order());
        list
    }

    /// Sets a field by its path (`resources.gpus`, `env.LR`, `roles[0].nodes`) over what is
    /// there. The value is one text, or YAML when it starts with a bracket, a brace or a quote;
    /// variables and labels are always texts.
    /// `flag` is the name for messages: `--nodes`.
    pub fn set(&mut self, path: &str, value: &str, flag: &str) {
        // Whoever writes `nodes = 2` has space on both sides of the sign.
        let value = if path.ends_with(char::is_whitespace) { value.trim() } else { value };
        self.set_at(path.trim(), value, flag_at(flag));
    }

    /// Sets a field to a text that is taken as it is, such as a whole script.
    pub fn set_text(&mut self, path: &str, text: &str, flag: &str) {
        let value = Value::Scalar(text.to_string(), Style::Quoted);
        self.put(path, Node { value, at: flag_at(flag) });
    }

    /// Sets a field to a list of words, each taken as it is.
    pub fn set_words(&mut self, path: &str, words: &[&str], flag: &str) {
        let at = flag_at(flag);
        let item = |word: &&str| Node {
            value: Value::Scalar((*word).to_string(), Style::Bare),
            at: at.clone(),
        };
        let node = Node { value: Value::List(words.iter().map(item).collect()), at: at.clone() };
        self.put(path, node);
    }

    /// How `after` names the jobs that must end first. A spec has their ids; whoever submits the
    /// job may look up others and write them here.
    pub fn jobs_before(&mut self) -> Vec<&mut String> {
        self.lengthen("after", "ok");
        let Value::Map(fields) = &mut self.root.value else { return Vec::new() };
        let after = fields.iter_mut().find(|(key, _)| key.text == "after");
        let Some(Node { value: Value::Map(lists), .. }) = after.map(|(_, node)| node) else {
            return Vec::new();
        };
        let mut names = Vec::new();
        for (_, list) in lists.iter_mut().filter(|(_, list)| !list.is_null()) {
            match &mut list.value {
                Value::Scalar(name, _) => names.push(name),
                Value::List(items) => names.extend(items.iter_mut().filter_map(|item| {
                    if let Value::Scalar(name, _) = &mut item.value { Some(name) } else { None }
                })),
                Value::Map(_) => {}
            }
        }
        names
    }

    /// The file of parameters that `array.each` names.
    #[must_use]
    pub fn each_file(&self) -> Option<&str> {
        self.text("array.each")
    }

    /// The text of a field by its path, if it has a single value.
    #[must_use]
    pub fn text(&self, path: &str) -> Option<&str> {
        let mut node = &self.root;
        for step in steps(path) {
            node = node.get(&step)?;
        }
        match &node.value {
            Value::Scalar(text, _) if !node.is_null() => Some(text),
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Whether it names a class of isolation, also the default one: else its pool does.
    #[must_use]
    pub fn names_isolation(&self) -> bool {
        self.text("isolation").or(self.text("isolation.class")).is_some()
    }

    /// Puts the rows of a file of parameters (a table, a list in JSON, or JSON lines) in place of
    /// its name: a task for each row. An array that is there already picks rows by their index, and
    /// says how many tasks run at a time; `%16` is the short form for that alone.
    pub fn set_rows(&mut self, bytes: &[u8], file: &str) {
        let Rows { list, notes, names_one, .. } = rows::read(bytes, file, &mut self.problems);
        self.notes = notes;
        let at = At { line: 0, column: 0, origin: Origin::Rows(shown(file).into()) };
        let value = if list.is_empty() {
            // Nothing is said of what the rows lack: the problems of the file are told instead.
            Value::Scalar("rows".into(), Style::Quoted)
        } else {
            Value::List(list)
        };
        self.put("array.each", Node { value, at });
        // Indices say which of the rows are tasks.
        let picks = self.root.get("array").is_some_and(|array| array.get("indices").is_some());
        self.notes.extend(names_one.filter(|_| !picks));
    }

    /// What the user should know of how the job was read.
    #[must_use]
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Sets which tasks of the array there are, and how many run at a time, in its short form.
    /// What else the file says of the array stays.
    pub fn set_array(&mut self, text: &str, flag: &str) {
        let is_mapping = |node: &Node| matches!(node.value, Value::Map(_));
        if !self.root.get("array").is_some_and(is_mapping) {
            return self.set("array", text, flag);
        }
        let (indices, running) = short_form(text);
        if let Some(indices) = indices {
            self.set("array.indices", indices, flag);
        }
        if let Some(running) = running {
            self.set("array.max_running", running, flag);
        }
    }

    /// Writes out the short form of an array.
    fn lengthen_array(&mut self) {
        let Value::Map(entries) = &mut self.root.value else { return };
        let array = entries.iter_mut().find(|(key, _)| key.text == "array");
        let Some((_, node)) = array.filter(|(_, node)| !node.is_null()) else { return };
        if matches!(node.value, Value::List(_)) {
            *node = long_form(node, "indices");
        }
        let Value::Scalar(text, style) = &node.value else { return };
        let (indices, running) = short_form(text);
        let part = |name: &str, text: &str| {
            let value = Node { value: Value::Scalar(text.into(), *style), at: node.at.clone() };
            (Key { text: name.into(), at: node.at.clone() }, value)
        };
        let indices = indices.map(|indices| part("indices", indices));
        let running = running.map(|running| part("max_running", running));
        node.value = Value::Map(indices.into_iter().chain(running).collect());
    }

    /// Writes out a short form such as `after: 812`, which stands for this part of the field.
    fn lengthen(&mut self, field: &str, part: &str) {
        let Value::Map(entries) = &mut self.root.value else { return };
        let found = entries.iter_mut().find(|(key, _)| key.text == field);
        if let Some((_, node)) = found.filter(|(_, node)| !node.is_null())
            && !matches!(node.value, Value::Map(_))
        {
            *node = long_form(node, part);
        }
    }

    /// Whether a field of the top is written, be it with its default.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.root.get(key).is_some()
    }

    fn set_at(&mut self, path: &str, value: &str, at: At) {
        let is_yaml = value.starts_with(['[', '{', '"', '\'']);
        match path {
            // `#YARD --secret` and `#YARD --outputs` mean what the flags mean.
            "secret" if at.origin == Origin::Directive => return self.add_secret_at(value, at),
            "outputs" if at.origin == Origin::Directive && !is_yaml && !value.is_empty() => {
                return value.split(',').for_each(|it| self.add_output_at(it.trim(), at.clone()));
            }
            _ => {}
        }
        let is_text = directive::is_text(path);
        let node = if !is_text && is_yaml {
            parse_yaml(value, &at.origin, &mut self.problems).map(|node| Node { at, ..node })
        } else {
            let style = if is_text { Style::Quoted } else { Style::Bare };
            Some(Node { value: Value::Scalar(value.to_string(), style), at })
        };
        if let Some(node) = node {
            self.put(path, node);
        }
    }

    fn put(&mut self, path: &str, node: Node) {
        if path.starts_with("array.") {
            self.lengthen_array();
        }
        if path.starts_with("after.") {
            self.lengthen("after", "ok");
        }
        if path.starts_with("outputs.") {
            self.lengthen_outputs();
        }
        if path.starts_with("python.") {
            self.lengthen("python", "file");
        }
        if path.starts_with("image.") {
            self.lengthen("image", "ref");
        }
        let at = node.at.clone();
        let shown_value = node.shown();
        if let Err(issue) = put(&mut self.root, &steps(path), node) {
            self.problems.push(place(issue, at, shown(path), shown_value));
        }
    }

    /// Checks everything, and makes the job.
    ///
    /// # Errors
    /// All problems at once, in the order of their lines.
    pub fn validate(&self, features: &Features) -> Result<JobSpec, Problems> {
        let mut walk = Walk::new(features, self.problems.clone());
        walk.was_taken = self.is_stored;
        let fields =
            if self.readable { JobFields::read_record(&self.root, &mut walk) } else { None };
        let mut problems = walk.problems;
        if problems.is_empty() {
            let mut fields = fields.expect("a walk reports a problem when it makes no value");
            fields.name = fields.name.take().or_else(|| Some(self.default_name(&fields)));
            let spec = JobSpec { fields };
            let size = spec.to_json().len();
            if size <= SPEC_BYTES_MAX {
                return Ok(spec);
            }
            problems.push(too_large(&spec, size));
        }
        Err(problems.finish(self.file.as_deref()))
    }

    /// The whole job as YAML, each field with a comment that says where it came from. Reading
    /// the text gives the same job.
    #[must_use]
    pub fn print_resolved(&self, spec: &JobSpec) -> String {
        print::whole(spec, &self.root)
    }

    /// The name of a job that says none: its file's, else its program's.
    fn default_name(&self, fields: &JobFields) -> Name {
        let stem = |path: &str| {
            let file = path.rsplit('/').next().unwrap_or(path);
            let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
            Name::from_any(if stem.is_empty() { file } else { stem })
        };
        let of_command = || match fields.command.as_ref()? {
            Command::Shell(line) => stem(program(&mut line.as_str().split_whitespace())?),
            // `bash -c 'LINE'`: the line is words of its own.
            Command::Exec(words) => {
                let mut words = words.iter().flat_map(|word| word.as_str().split_whitespace());
                stem(program(&mut words)?)
            }
        };
        let name = self.file.as_deref().and_then(stem).or_else(of_command);
        name.unwrap_or_else(Name::fallback)
    }
}

/// The parts of the short form of an array, `0-99%16`: its indices, and how many run at a time.
fn short_form(text: &str) -> (Option<&str>, Option<&str>) {
    let (indices, running) = text.split_once('%').map_or((text, None), |(i, r)| (i, Some(r)));
    (Some(indices).filter(|indices| !indices.is_empty()), running)
}

fn too_large(spec: &JobSpec, size: usize) -> Problem {
    let mut message = format!("the job takes {size} bytes, and the limit is {SPEC_BYTES_MAX}");
    let rows = spec.array.as_ref().and_then(|array| array.each.as_ref()).map(|each| {
        let bytes = each.write(Detail::Changed).to_string().len();
        message.push_str(&format!("; {bytes} of them are the rows of each"));
        bytes
    });
    let of_rows = rows.is_some_and(|bytes| bytes > size / 2);
    let fix = if of_rows { each::TOO_LARGE } else { "move the data into separate files" };
    let field = if of_rows { "array.each" } else { "" };
    let issue = Issue::new(ErrorCode::FileTooLarge, message, fix);
    place(issue, At::NOWHERE, field.into(), String::new())
}

fn flag_at(flag: &str) -> At {
    At { line: 0, column: 0, origin: Origin::Flag(flag.into()) }
}

/// JSON when it is JSON, else YAML. A JSON file with a mistake gets JSON's message.
fn parse(text: &str, problems: &mut Problems) -> Option<Node> {
    let text = &*syntax::without_fence(text);
    if let Some(inner) = without_comments(text).strip_prefix('{') {
        let mut of_json = problems.clone();
        let root = parse_job_json(text, &mut of_json);
        let looks_like_json = without_comments(inner).starts_with('"');
        if root.is_some() || looks_like_json {
            *problems = of_json;
            return root;
        }
    }
    let root = parse_yaml(text, &Origin::File, problems)?;
    if let Some(slip) = syntax::of_root(&root, text) {
        problems.push(slip);
        return None;
    }
    Some(root)
}

/// The word of a command that tells most: the script of an interpreter, else the program.
fn program<'a>(words: &mut dyn Iterator<Item = &'a str>) -> Option<&'a str> {
    let is_assignment = |word: &str| word.contains('=') && !word.starts_with('/');
    let mut words = words.skip_while(|word| is_assignment(word));
    let first = words.next()?;
    let interpreter = first.rsplit('/').next().unwrap_or(first);
    let interpreters = ["python", "bash", "sh", "perl", "ruby", "julia", "Rscript", "torchrun"];
    if interpreters.iter().any(|name| interpreter.starts_with(name)) {
        let tells = |word: &&str| !word.starts_with('-') && !is_assignment(word);
        return words.find(tells).or(Some(first));
    }
    Some(first)
}

/// The steps of a path; `roles[0].nodes` is `roles`, `0`, `nodes`.
fn steps(path: &str) -> Vec<String> {
    for prefix in USER_KEYED {
        if let Some(key) = path.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')) {
            let keys = prefix.split('.').map(str::to_string);
            return keys.chain([key.to_string()]).collect();
        }
    }
    let plain = path.replace('[', ".").replace(']', "");
    plain.split('.').map(str::to_string).collect()
}

/// Puts a node at the place that the steps name, with mappings made on the way.
fn put(root: &mut Node, steps: &[String], node: Node) -> Result<(), Issue> {
    let bad = |message: &str| {
        let fix = "write the path of a field, such as resources.gpus";
        Issue::new(ErrorCode::UnknownField, message, fix)
    };
    if steps.len() > JOB_FILE_DEPTH_MAX || steps.iter().any(String::is_empty) {
        return Err(bad("this is not a valid field path"));
    }
    let mut here = root;
    for step in steps {
        if here.is_null() {
            here.value = Value::Map(Vec::new());
        }
        here = match &mut here.value {
            Value::Map(entries) => {
                let found = entries.iter().position(|(key, _)| key.text == *step);
                let index = found.unwrap_or_else(|| {
                    let key = Key { text: step.clone(), at: node.at.clone() };
                    let empty = Value::Scalar(String::new(), Style::Plain);
                    entries.push((key, Node { value: empty, at: node.at.clone() }));
                    entries.len() - 1
                });
                &mut entries[index].1
            }
            Value::List(items) => {
                let index = step.parse::<usize>().ok();
                let item = index.and_then(|index| items.get_mut(index));
                item.ok_or_else(|| bad("the list in the file has no such item"))?
            }
            Value::Scalar(text, _) => {
                let message = format!("the parent field is already {}", shown(text));
                let fix = "set the parent field as a whole";
                return Err(Issue::new(ErrorCode::Conflict, message, fix));
            }
        };
    }
    *here = node;
    Ok(())
}
