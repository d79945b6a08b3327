//! The Python environment of a job: the file that lists its packages, and how it is installed.

use super::declare::record;
use super::json::Json;
use super::json_schema::Schema;
use super::problem::{Issue, Problems};
use super::text::RelPath;
use super::tree::{Key, Node, Origin, Style, Value, parse_yaml};
use super::walk::{
    FieldOutline, JsonDetail, MapView, ReadMode, Scalar, SpecValue, Walk, expand_short_form,
};
use crate::ErrorCode;
use crate::limits::NAME_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::path::{Path, PathBuf};

// `manual`: `SpecValue` is implemented by hand below. `check`: `check_python` validates
// combinations of fields.
record! {
    /// A Python environment that each node installs before the ranks start.
    pub struct Python manual check check_python {
        /// File in `code` that lists the packages: a requirements file, `pyproject.toml`, `uv.lock`
        /// or a conda `environment.yml`.
        file: RelPath,
        /// Optional dependencies of the project to install.
        extras: Vec<ExtraOrGroupName> = Vec::new(),
        /// Dependency groups of the project to install.
        groups: Vec<ExtraOrGroupName> = Vec::new(),
        /// Requirements to install first, because other packages import them while they build.
        preinstall: Vec<Requirement> = Vec::new(),
        /// Whether packages are built in a temporary environment. Defaults to true unless
        /// `preinstall` is set.
        build_isolation: Option<bool> = None,
    }
}

/// The options of a [`Python`] as agents receive them. The default is a plain install.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PythonOptions {
    /// Optional dependencies of the project.
    #[n(0)]
    pub extras: Vec<String>,
    /// Dependency groups of the project.
    #[n(1)]
    pub groups: Vec<String>,
    /// Requirements that are installed before the packages that `python.file` lists.
    #[n(2)]
    pub preinstall: Vec<String>,
    /// Whether packages are built in the job's environment instead of a temporary one.
    #[n(3)]
    pub no_build_isolation: bool,
}

/// The format of a file that lists packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackageFileFormat {
    /// A requirements file, as for `pip install -r`.
    Requirements,
    /// `pyproject.toml` or `setup.py`.
    Project,
    /// `uv.lock`.
    Lock,
    /// A conda environment file.
    Conda,
}

/// The name of an extra or a dependency group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtraOrGroupName(String);

/// One line of a requirements file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement(String);

impl PackageFileFormat {
    /// Infers the format from the file name in `path`.
    #[must_use]
    pub fn of(path: &str) -> PackageFileFormat {
        match path.rsplit('/').next().unwrap_or(path) {
            "pyproject.toml" | "setup.py" => PackageFileFormat::Project,
            "uv.lock" => PackageFileFormat::Lock,
            name if name.ends_with(".yml") || name.ends_with(".yaml") => PackageFileFormat::Conda,
            _ => PackageFileFormat::Requirements,
        }
    }

    /// Whether the file describes a Python project, and so can have extras and dependency groups.
    fn is_project(self) -> bool {
        matches!(self, PackageFileFormat::Project | PackageFileFormat::Lock)
    }
}

impl Python {
    /// The format of `file`.
    #[must_use]
    pub fn format(&self) -> PackageFileFormat {
        PackageFileFormat::of(self.file.as_str())
    }

    /// The install options, or `None` if only `file` is set.
    #[must_use]
    pub fn options(&self) -> Option<PythonOptions> {
        let is_isolated = self.build_isolation.unwrap_or(self.preinstall.is_empty());
        let options = PythonOptions {
            extras: self.extras.iter().map(|ExtraOrGroupName(name)| name.clone()).collect(),
            groups: self.groups.iter().map(|ExtraOrGroupName(name)| name.clone()).collect(),
            preinstall: self.preinstall.iter().map(|Requirement(line)| line.clone()).collect(),
            no_build_isolation: !is_isolated,
        };
        (options != PythonOptions::default() || self.build_isolation.is_some()).then_some(options)
    }
}

/// How to convert the package file of a tool that nodes do not run, given its name.
#[must_use]
pub fn conversion_of(file_name: &str) -> Option<&'static str> {
    Some(match file_name {
        "poetry.lock" => {
            "run `uv tool run --with poetry-plugin-export poetry export --without-hashes \
             --all-groups -o requirements.txt` and `poetry run python -V | cut -c8- \
             >.python-version`, and name requirements.txt; add the line `-e .` if the job imports \
             the project"
        }
        "pdm.lock" => {
            "run `pdm export --no-hashes -o requirements.txt` and `pdm run python -V | cut -c8- \
             >.python-version`, and name requirements.txt; add the line `-e .` if the job imports \
             the project"
        }
        "Pipfile" | "Pipfile.lock" => {
            "run `pipenv requirements >requirements.txt` and `pipenv run python -V | cut -c8- \
             >.python-version`, and name requirements.txt"
        }
        "pixi.toml" | "pixi.lock" => {
            "run `pixi workspace export conda-environment --from-lock-file environment.yml`, and \
             name that file; up to pixi 0.69, the option is --from-lockfile"
        }
        "conda-lock.yml" | "conda list" => {
            "run `conda env export > environment.yml` in the installed environment, and name that \
             file"
        }
        _ => return None,
    })
}

/// The path and the text of the `uv.lock` that uv obeys in the directory `project`: its own, or
/// that of a workspace of which it is a member. `read` returns the text of a file, if that exists.
pub fn find_uv_lock(
    project: &Path,
    read: impl Fn(&Path) -> Option<String>,
) -> Option<(PathBuf, String)> {
    let read_in = |directory| Some((directory, read(&Path::join(directory, "uv.lock"))?));
    let (directory, text) = project.ancestors().find_map(read_in)?;
    let member = project.strip_prefix(directory).ok()?.to_str()?;
    let has_source = |kind: &&str| text.contains(&format!("source = {{ {kind} = \"{member}\" }}"));
    let applies = member.is_empty() || ["editable", "virtual"].iter().any(has_source);
    applies.then(|| (directory.join("uv.lock"), text))
}

/// Parses the YAML of a conda environment file.
///
/// # Errors
/// The first syntax error, with its line.
pub fn parse_conda_file(text: &str) -> Result<Node, String> {
    let mut problems = Problems::default();
    let root = parse_yaml(text, &Origin::File, &mut problems);
    match (problems.list().first(), root) {
        (Some(problem), _) => {
            Err(format!("line {}: {}; {}", problem.at.line, problem.message, problem.fix))
        }
        (None, root) => root.ok_or_else(|| "the file is not valid YAML".into()),
    }
}

impl SpecValue for Python {
    fn read(node: &Node, walk: &mut Walk) -> Option<Python> {
        let mut mapping = match &node.value {
            Value::Scalar(..) if !node.is_null() => expand_short_form(node, "file"),
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => node.clone(),
        };
        move_extras_to_own_field(&mut mapping);
        Python::read_record(&mapping, walk)
    }

    /// If no options are set, writes only the file name, because earlier versions cannot read the
    /// mapping form.
    fn write(&self, detail: JsonDetail) -> Json {
        if self.options().is_some() { self.write_record(detail) } else { self.file.write(detail) }
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Python::fields()
    }

    fn type_name() -> String {
        "path or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(Python::fields()).or_scalar()
    }
}

/// Rewrites `file: pyproject.toml[a,b]` to `file: pyproject.toml` and `extras: [a, b]`.
fn move_extras_to_own_field(mapping: &mut Node) {
    if mapping.get("extras").is_some() {
        return;
    }
    let Value::Map(entries) = &mut mapping.value else { return };
    let Some((key, node)) = entries.iter_mut().find(|(key, _)| key.text == "file") else { return };
    let Value::Scalar(text, _) = &mut node.value else { return };
    let Some((file, extras)) = split_file_and_extras(text) else { return };
    let extras = Value::Scalar(extras.to_string(), Style::Bare);
    *text = file.to_string();
    let extras_key = Key { text: "extras".into(), at: key.at.clone() };
    let extras_node = Node { value: extras, at: node.at.clone() };
    entries.push((extras_key, extras_node));
}

/// Splits `pyproject.toml[a,b]` into the file and `a,b`. Only project files can have extras.
fn split_file_and_extras(text: &str) -> Option<(&str, &str)> {
    let (file, extras) = text.strip_suffix(']')?.rsplit_once('[')?;
    PackageFileFormat::of(file).is_project().then_some((file, extras))
}

fn check_python(python: &Python, map: &MapView<'_>, walk: &mut Walk) {
    // `move_extras_to_own_field` leaves `[a,b]` in the file name only if `extras` is also set.
    if split_file_and_extras(python.file.as_str()).is_some() {
        let issue = Issue::new(
            ErrorCode::Conflict,
            "file lists extras in brackets, and extras is set too",
            "list all of them in extras",
        );
        walk.within("file", |walk| walk.report(map.location, python.file.to_string(), issue));
    }
    for (key, names) in [("extras", &python.extras), ("groups", &python.groups)] {
        if let Some(ExtraOrGroupName(first_name)) =
            names.first().filter(|_| !python.format().is_project())
        {
            let message = format!("{} has no {key}: they belong to a project", python.file);
            let fix = "set file to pyproject.toml or uv.lock, or write -e .[EXTRA] in the file";
            let issue = Issue::new(ErrorCode::Conflict, message, fix);
            walk.within(key, |walk| walk.report(map.location, first_name.clone(), issue));
        }
    }
}

impl Scalar for ExtraOrGroupName {
    const EXPECTED: &'static str = "the name of an extra or a dependency group";
    const READ_MODE: ReadMode = ReadMode::Name;

    fn parse(text: &str) -> Result<ExtraOrGroupName, Issue> {
        let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
        let has_valid_chars =
            text.chars().all(|c| is_alphanumeric(c) || matches!(c, '-' | '_' | '.'));
        if has_valid_chars && text.starts_with(is_alphanumeric) && text.len() <= NAME_BYTES_MAX {
            return Ok(ExtraOrGroupName(text.into()));
        }
        let message = "a name has 1 to 63 letters, digits, -, _ and ., and starts with a letter or \
             digit";
        Err(Issue::new(ErrorCode::BadName, message, "write it as it is in pyproject.toml"))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.0.clone())
    }
}

impl Scalar for Requirement {
    const EXPECTED: &'static str = "a requirement such as torch==2.6.0";
    const READ_MODE: ReadMode = ReadMode::Text;

    fn parse(text: &str) -> Result<Requirement, Issue> {
        // YAML splits `[torch>=2,<3]` at the comma, which leaves the fragment `<3`.
        let is_fragment = text.starts_with(['<', '>', '=', '!', '~']);
        if is_fragment || text.trim().is_empty() || text.contains(char::is_control) {
            let fix = "write one requirement per item, in quotes if it has a comma";
            return Err(Issue::new(ErrorCode::UnknownValue, "this is not a requirement", fix));
        }
        Ok(Requirement(text.into()))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.0.clone())
    }

    /// A comma separates requirements, unless it is inside brackets or between two version
    /// constraints.
    fn split(text: &str) -> Result<Vec<String>, String> {
        let mut items: Vec<String> = Vec::new();
        for part in text.split(',').map(str::trim) {
            let has_open_bracket =
                |last_item: &str| last_item.matches('[').count() > last_item.matches(']').count();
            let is_constraint = part.starts_with(['<', '>', '=', '!', '~']);
            match items.last_mut().filter(|last_item| is_constraint || has_open_bracket(last_item))
            {
                Some(last_item) => *last_item = format!("{last_item},{part}"),
                None => items.push(part.into()),
            }
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::JobSpec;

    /// Parses a job with this `python` field, and returns the field's canonical JSON without
    /// quotes.
    fn canonical_python_field(python: &str) -> Result<String, String> {
        let spec = JobSpec::from_yaml(&format!("name: a\ncommand: a\ncode: .\npython: {python}"));
        let spec = spec.map_err(|problems| problems.to_string())?;
        let json = spec.to_json();
        assert_eq!(JobSpec::from_json(&json).unwrap(), spec);
        let (_, after_key) = json.split_once("\"python\":").unwrap();
        let (field_json, _) = after_key.split_once(",\"code\"").unwrap();
        Ok(field_json.replace('"', ""))
    }

    #[test]
    fn file_without_options_is_stored_in_the_short_form() {
        assert_eq!(canonical_python_field("requirements.txt").unwrap(), "requirements.txt");
        assert_eq!(canonical_python_field("{file: environment.yml}").unwrap(), "environment.yml");
        assert_eq!(canonical_python_field("r[1]").unwrap(), "r[1]");
    }

    #[test]
    fn extras_can_follow_the_name_of_a_project_file() {
        let expected = "{file:a/uv.lock,extras:[gpu,train]}";
        assert_eq!(canonical_python_field("a/uv.lock[gpu, train]").unwrap(), expected);
        assert_eq!(
            canonical_python_field("{file: a/uv.lock, extras: [gpu, train]}").unwrap(),
            expected
        );
    }

    #[test]
    fn a_comma_inside_a_requirement_does_not_split_it() {
        let yaml = "command: a\ncode: .\npython: {file: r.txt, preinstall: 'a>=2,<3, b[x,y], c'}";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let options = spec.python.as_ref().unwrap().options().unwrap();
        assert_eq!(options.preinstall, ["a>=2,<3", "b[x,y]", "c"]);
        assert!(options.no_build_isolation, "isolated builds cannot import preinstalled packages");
    }

    #[test]
    fn invalid_options_are_rejected() {
        for (python, expected_message) in [
            ("{file: r.txt, extras: [a]}", "r.txt has no extras"),
            ("{file: environment.yml, groups: [a]}", "environment.yml has no groups"),
            ("{file: 'uv.lock[a]', extras: [b]}", "extras is set too"),
            ("{file: uv.lock, extras: [--all]}", "starts with a letter or digit"),
            ("{file: r.txt, preinstall: [torch>=2,<3]}", "in quotes if it has a comma"),
        ] {
            let error = canonical_python_field(python).unwrap_err();
            assert!(error.contains(expected_message), "{error}");
        }
    }
}
