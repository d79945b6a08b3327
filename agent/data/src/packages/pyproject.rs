//! `pyproject.toml` and `uv.lock`: what a project depends on, with its extras and groups.

use super::request::read_text;
use super::{Failure, local};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use toml::{Table, Value};
use yard_common::decode;
use yard_common::spec::python::PythonOptions;

pub(super) const FILE: &str = "pyproject.toml";
const EXTRAS: [&str; 2] = ["project", "optional-dependencies"];
const GROUPS: [&str; 1] = ["dependency-groups"];
/// The parts of the file that decide which dependencies are installed.
const DEPENDENCY_KEYS: [&[&str]; 6] = [
    &["project", "name"],
    &["project", "dependencies"],
    &["project", "requires-python"],
    &EXTRAS,
    &GROUPS,
    &["tool", "uv"],
];

/// A parsed `pyproject.toml`.
pub(super) struct Pyproject {
    /// Its path in the job's code.
    file: String,
    document: Table,
    /// Whether the project itself is installed, and not only its dependencies.
    pub(super) is_package: bool,
}

impl Pyproject {
    pub(super) fn read(code: &Path, file: &str) -> Result<Pyproject, Failure> {
        let document = parse(file, &read_text(code, file)?)?;
        let declared = get(&document, &["tool", "uv", "package"]).and_then(Value::as_bool);
        let has_setup = || code.join(file).with_file_name("setup.py").exists();
        let is_package =
            declared.unwrap_or_else(|| document.contains_key("build-system") || has_setup());
        Ok(Pyproject { file: file.into(), document, is_package })
    }

    pub(super) fn requires_python(&self) -> Option<String> {
        Some(get(&self.document, &["project", "requires-python"])?.as_str()?.into())
    }

    /// Whether the file configures package sources for uv, which pip would ignore.
    pub(super) fn has_uv_sources(&self) -> bool {
        let keys = ["sources", "index", "index-url", "extra-index-url"];
        keys.iter().any(|key| get(&self.document, &["tool", "uv", key]).is_some())
    }

    /// Rejects a project that is not a package and lists nothing to install.
    pub(super) fn check_not_empty(&self, options: &PythonOptions) -> Result<(), Failure> {
        let has_selection = !options.extras.is_empty() || !options.groups.is_empty();
        if self.is_package || has_selection || get(&self.document, DEPENDENCY_KEYS[1]).is_some() {
            return Ok(());
        }
        let fix = "add dependencies = [...], or a [build-system] table if the project is a package";
        Err(Failure::job_error(format!("{}: [project] lists no dependencies; {fix}", self.file)))
    }

    /// The project's dependencies and those of `extras`, as far as the file lists them.
    pub(super) fn dependencies(&self, extras: &[String]) -> Result<Vec<String>, Failure> {
        let mut requirements: Vec<String> =
            strings(get(&self.document, DEPENDENCY_KEYS[1])).collect();
        let mut dynamic = strings(get(&self.document, &["project", "dynamic"]));
        // Only the build backend knows the extras, and the installer reports an unknown one.
        if !self.document.contains_key("project") || dynamic.any(|field| field == EXTRAS[1]) {
            return Ok(requirements);
        }
        let project_name =
            get(&self.document, DEPENDENCY_KEYS[0]).and_then(Value::as_str).map(normalized);
        let mut pending = extras.to_vec();
        let mut seen = BTreeSet::new();
        while let Some(extra) = pending.pop() {
            if !seen.insert(normalized(&extra)) {
                continue;
            }
            for line in strings(Some(self.lookup(&EXTRAS, "extra", &extra)?)) {
                // `all = ["project[a,b]"]` selects other extras, and nothing from an index.
                match line.split(['[', ']']).nth(1).filter(|_| Some(name_of(&line)) == project_name)
                {
                    Some(others) => {
                        pending.extend(others.split(',').map(|name| name.trim().to_string()));
                    }
                    None => requirements.push(line),
                }
            }
        }
        Ok(requirements)
    }

    /// The requirements of dependency groups (PEP 735), which pip reads only since 25.1.
    pub(super) fn groups(&self, groups: &[String]) -> Result<Vec<String>, Failure> {
        let mut requirements = Vec::new();
        let mut pending = groups.to_vec();
        let mut seen = BTreeSet::new();
        let uv_dev_dependencies = get(&self.document, &["tool", "uv", "dev-dependencies"]);
        while let Some(group) = pending.pop() {
            if !seen.insert(normalized(&group)) {
                continue;
            }
            let declared = self.lookup(&GROUPS, "dependency group", &group);
            let items = declared
                .or_else(|failure| uv_dev_dependencies.filter(|_| group == "dev").ok_or(failure))?;
            requirements.extend(strings(Some(items)));
            let items = items.as_array().into_iter().flatten();
            pending.extend(
                items.filter_map(|item| Some(item.get("include-group")?.as_str()?.to_string())),
            );
        }
        Ok(requirements)
    }

    /// Looks up an extra or a group by its normalized name. `kind` names it in the error.
    fn lookup(&self, table: &[&str], kind: &str, name: &str) -> Result<&Value, Failure> {
        let entries = || get(&self.document, table).and_then(Value::as_table).into_iter().flatten();
        let found = entries().find(|(key, _)| normalized(key) == normalized(name));
        found.map(|(_, value)| value).ok_or_else(|| {
            let names = entries().map(|(key, _)| key.as_str()).collect::<Vec<_>>().join(", ");
            let names = if names.is_empty() { "none" } else { &names };
            Failure::job_error(format!("{} has no {kind} {name}; it has: {names}", self.file))
        })
    }
}

/// The packages of a `uv.lock`.
pub(super) struct Lock(Vec<Value>);

impl Lock {
    pub(super) fn parse(file: &str, text: &str) -> Result<Lock, Failure> {
        match parse(file, text)?.remove("package") {
            Some(Value::Array(packages)) => Ok(Lock(packages)),
            _ => Ok(Lock(Vec::new())),
        }
    }

    /// The first of these requirements that the lock file lacks, which uv would silently omit.
    pub(super) fn first_missing(&self, requirements: &[String]) -> Option<String> {
        let locked: BTreeSet<String> = self.0.iter().filter_map(name_in).collect();
        // A requirement with a marker may apply only to other platforms.
        let mut names =
            requirements.iter().filter(|line| !line.contains(';')).map(|line| name_of(line));
        names.find(|name| !locked.contains(name))
    }

    /// `name==version` for each package from an index that has only one version.
    pub(super) fn pins(&self) -> Vec<String> {
        let mut versions: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for package in self.0.iter().filter(|package| source(package, "registry").is_some()) {
            let version = package.get("version").and_then(Value::as_str);
            versions.entry(name_in(package).unwrap_or_default()).or_default().extend(version);
        }
        let single = versions.into_iter().filter(|(_, versions)| versions.len() == 1);
        single.map(|(name, versions)| format!("{name}=={}", versions[0])).collect()
    }

    /// The paths of the locked packages that are local files or directories.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        let path =
            |package| ["editable", "directory", "path"].iter().find_map(|key| source(package, key));
        self.0.iter().filter_map(path).map(PathBuf::from).collect()
    }
}

/// Whether uv's settings in a directory replace the default index, and whether they name any index.
pub(super) fn uv_indexes(directory: &Path) -> (bool, bool) {
    let uv_toml = table(&directory.join("uv.toml"));
    let project = table(&directory.join(FILE));
    let tool = get(&project, &["tool", "uv"]).and_then(Value::as_table);
    let mut replaces = false;
    let mut adds = false;
    for uv in tool.into_iter().chain([&uv_toml]) {
        let has = |key: &str| uv.contains_key(key) || get(uv, &["pip", key]).is_some();
        let is_default = |index: &Value| index.get("default") == Some(&Value::Boolean(true));
        let indexes = uv.get("index").and_then(Value::as_array);
        replaces |=
            has("index-url") || indexes.is_some_and(|indexes| indexes.iter().any(is_default));
        adds |= has("extra-index-url") || indexes.is_some();
    }
    (replaces, replaces || adds)
}

/// The files and directories that `[tool.uv.sources]` of the project in a directory names.
pub(super) fn source_paths(directory: &Path) -> Vec<PathBuf> {
    let project = table(&directory.join(FILE));
    let sources = get(&project, &["tool", "uv", "sources"]).and_then(Value::as_table);
    // A package may have one source for each platform.
    let sources = sources
        .into_iter()
        .flat_map(Table::values)
        .flat_map(|source| source.as_array().map_or(std::slice::from_ref(source), Vec::as_slice));
    sources.filter_map(|source| Some(source.get("path")?.as_str()?.into())).collect()
}

/// A fingerprint of the settings that determine the dependencies of the project in a directory. A
/// new version number, a comment or the settings of another tool leave it unchanged.
pub(super) fn fingerprint(directory: &Path) -> String {
    let project = table(&directory.join(FILE));
    let parts = DEPENDENCY_KEYS.map(|path| get(&project, path));
    let files = source_paths(directory).into_iter().map(|path| directory.join(path));
    let files: Vec<String> =
        files.filter(|file| file.is_file()).map(|file| local::hash(&file)).collect();
    format!("{parts:?} {files:?} {:?}", table(&directory.join("uv.toml")))
}

/// Normalizes a package name for comparison (PEP 503).
pub(super) fn normalized(name: &str) -> String {
    name.to_lowercase().replace(['_', '.'], "-")
}

/// The normalized name of the package in a requirement.
pub(super) fn name_of(requirement: &str) -> String {
    let ends_name = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.');
    normalized(requirement.trim().split(ends_name).next().unwrap_or_default())
}

fn parse(file: &str, text: &str) -> Result<Table, Failure> {
    text.parse().map_err(|error: toml::de::Error| {
        let line = error.span().map_or(0, |span| text[..span.start].lines().count().max(1));
        Failure::job_error(format!("{file} line {line}: {}", error.message()))
    })
}

/// Reads an optional TOML file. A missing or invalid file counts as empty; the installer reports
/// syntax errors.
fn table(path: &Path) -> Table {
    let bytes = std::fs::read(path).unwrap_or_default();
    decode::text(&bytes).ok().and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn get<'a>(table: &'a Table, path: &[&str]) -> Option<&'a Value> {
    let (first, rest) = path.split_first()?;
    rest.iter().try_fold(table.get(*first)?, |value, key| value.get(key))
}

fn strings(list: Option<&Value>) -> impl Iterator<Item = String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(String::from)
}

fn name_in(package: &Value) -> Option<String> {
    Some(normalized(package.get("name")?.as_str()?))
}

fn source<'a>(package: &'a Value, key: &str) -> Option<&'a str> {
    package.get("source")?.get(key)?.as_str()
}
