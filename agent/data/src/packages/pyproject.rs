//! Parses `pyproject.toml` and `uv.lock` for a project's dependencies, extras and dependency
//! groups.

use super::request::read_and_convert_to_utf8;
use super::{PackageFailure, local};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use toml::{Table, Value};
use yard_common::decode;
use yard_common::spec::python::PythonOptions;

pub(super) const PYPROJECT_FILE: &str = "pyproject.toml";
// The key paths of settings in the file: `["project", "name"]` stands for `project.name`.
const NAME_KEY: [&str; 2] = ["project", "name"];
const DEPENDENCIES_KEY: [&str; 2] = ["project", "dependencies"];
const EXTRAS_KEY: [&str; 2] = ["project", EXTRAS_FIELD];
const GROUPS_KEY: [&str; 1] = ["dependency-groups"];
/// The field of `[project]` that lists the extras.
const EXTRAS_FIELD: &str = "optional-dependencies";
/// The key paths of all settings that determine which dependencies are installed.
const FINGERPRINTED_KEYS: [&[&str]; 6] = [
    &NAME_KEY,
    &DEPENDENCIES_KEY,
    &["project", "requires-python"],
    &EXTRAS_KEY,
    &GROUPS_KEY,
    &["tool", "uv"],
];

/// A parsed `pyproject.toml`.
pub(super) struct Pyproject {
    /// The path of the file, relative to the job's code directory.
    file: String,
    document: Table,
    /// Whether the project itself is installed, and not only its dependencies.
    pub(super) is_package: bool,
}

impl Pyproject {
    pub(super) fn read(code_directory: &Path, file: &str) -> Result<Pyproject, PackageFailure> {
        let document = parse_toml(file, &read_and_convert_to_utf8(code_directory, file)?)?;
        let package_setting =
            value_at(&document, &["tool", "uv", "package"]).and_then(Value::as_bool);
        let has_setup_py = || code_directory.join(file).with_file_name("setup.py").exists();
        let is_package = package_setting
            .unwrap_or_else(|| document.contains_key("build-system") || has_setup_py());
        Ok(Pyproject { file: file.into(), document, is_package })
    }

    pub(super) fn requires_python(&self) -> Option<String> {
        Some(value_at(&self.document, &["project", "requires-python"])?.as_str()?.into())
    }

    /// Whether the file configures package sources or indexes for uv, which pip would ignore.
    pub(super) fn has_uv_sources_or_indexes(&self) -> bool {
        let keys = ["sources", "index", "index-url", "extra-index-url"];
        keys.iter().any(|key| value_at(&self.document, &["tool", "uv", key]).is_some())
    }

    /// Rejects a project that is not a package and lists nothing to install.
    pub(super) fn ensure_not_empty(&self, options: &PythonOptions) -> Result<(), PackageFailure> {
        let selects_extras_or_groups = !options.extras.is_empty() || !options.groups.is_empty();
        if self.is_package
            || selects_extras_or_groups
            || value_at(&self.document, &DEPENDENCIES_KEY).is_some()
        {
            return Ok(());
        }
        let fix = "add dependencies = [...], or a [build-system] table if the project is a package";
        Err(PackageFailure::job_error(format!(
            "{}: [project] lists no dependencies; {fix}",
            self.file
        )))
    }

    /// The requirements that the file lists for the project and for `extras`. Dynamic ones, which
    /// the build backend computes, are not included.
    pub(super) fn dependencies(&self, extras: &[String]) -> Result<Vec<String>, PackageFailure> {
        let mut requirements: Vec<String> =
            string_items(value_at(&self.document, &DEPENDENCIES_KEY)).collect();
        let mut dynamic_fields = string_items(value_at(&self.document, &["project", "dynamic"]));
        // If the extras are dynamic, only the build backend knows them. The installer then reports
        // an unknown extra.
        if !self.document.contains_key("project")
            || dynamic_fields.any(|field| field == EXTRAS_FIELD)
        {
            return Ok(requirements);
        }
        let project_name =
            value_at(&self.document, &NAME_KEY).and_then(Value::as_str).map(normalize_name);
        let mut pending_extras = extras.to_vec();
        let mut seen_extras = BTreeSet::new();
        while let Some(extra) = pending_extras.pop() {
            if !seen_extras.insert(normalize_name(&extra)) {
                continue;
            }
            for line in
                string_items(Some(self.find_extra_or_group(&EXTRAS_KEY, "extra", &extra)?))
            {
                // A line such as `project[a,b]` names the project itself: it selects other extras,
                // and is not installed from an index.
                match line
                    .split(['[', ']'])
                    .nth(1)
                    .filter(|_| Some(requirement_name(&line)) == project_name)
                {
                    Some(other_extras) => {
                        pending_extras
                            .extend(other_extras.split(',').map(|name| name.trim().to_string()));
                    }
                    None => requirements.push(line),
                }
            }
        }
        Ok(requirements)
    }

    /// The requirements of dependency groups (PEP 735), which pip reads only since 25.1.
    pub(super) fn group_requirements(
        &self,
        groups: &[String],
    ) -> Result<Vec<String>, PackageFailure> {
        let mut requirements = Vec::new();
        let mut pending_groups = groups.to_vec();
        let mut seen_groups = BTreeSet::new();
        let uv_dev_dependencies = value_at(&self.document, &["tool", "uv", "dev-dependencies"]);
        while let Some(group) = pending_groups.pop() {
            if !seen_groups.insert(normalize_name(&group)) {
                continue;
            }
            let declared_group = self.find_extra_or_group(&GROUPS_KEY, "dependency group", &group);
            let items = declared_group
                .or_else(|failure| uv_dev_dependencies.filter(|_| group == "dev").ok_or(failure))?;
            requirements.extend(string_items(Some(items)));
            let items = items.as_array().into_iter().flatten();
            pending_groups.extend(
                items.filter_map(|item| Some(item.get("include-group")?.as_str()?.to_string())),
            );
        }
        Ok(requirements)
    }

    /// Looks up an extra or a dependency group by its normalized name. `kind` is `extra` or
    /// `dependency group`, for the error message.
    fn find_extra_or_group(
        &self,
        table_key: &[&str],
        kind: &str,
        name: &str,
    ) -> Result<&Value, PackageFailure> {
        let entries =
            || value_at(&self.document, table_key).and_then(Value::as_table).into_iter().flatten();
        let entry = entries().find(|(key, _)| normalize_name(key) == normalize_name(name));
        entry.map(|(_, value)| value).ok_or_else(|| {
            let names = entries().map(|(key, _)| key.as_str()).collect::<Vec<_>>().join(", ");
            let names = if names.is_empty() { "none" } else { &names };
            PackageFailure::job_error(format!(
                "{} has no {kind} {name}; it has: {names}",
                self.file
            ))
        })
    }
}

/// The packages of a `uv.lock`.
pub(super) struct UvLock {
    packages: Vec<Value>,
}

impl UvLock {
    pub(super) fn parse(file: &str, text: &str) -> Result<UvLock, PackageFailure> {
        match parse_toml(file, text)?.remove("package") {
            Some(Value::Array(packages)) => Ok(UvLock { packages }),
            _ => Ok(UvLock { packages: Vec::new() }),
        }
    }

    /// The name of the first of these requirements that is not in the lock file. uv would silently
    /// omit such a requirement.
    pub(super) fn first_unlocked_requirement(&self, requirements: &[String]) -> Option<String> {
        let locked_names: BTreeSet<String> =
            self.packages.iter().filter_map(locked_package_name).collect();
        // A requirement with an environment marker (after `;`) may apply only to other platforms.
        let mut names = requirements
            .iter()
            .filter(|line| !line.contains(';'))
            .map(|line| requirement_name(line));
        names.find(|name| !locked_names.contains(name))
    }

    /// `name==version` for each package that comes from an index and is locked at exactly one
    /// version.
    pub(super) fn exact_version_constraints(&self) -> Vec<String> {
        let mut versions: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for package in self
            .packages
            .iter()
            .filter(|package| locked_package_source(package, "registry").is_some())
        {
            let version = package.get("version").and_then(Value::as_str);
            versions
                .entry(locked_package_name(package).unwrap_or_default())
                .or_default()
                .extend(version);
        }
        let single_version_packages =
            versions.into_iter().filter(|(_, versions)| versions.len() == 1);
        single_version_packages.map(|(name, versions)| format!("{name}=={}", versions[0])).collect()
    }

    /// The paths of the locked packages that are local files or directories.
    pub(super) fn local_paths(&self) -> Vec<PathBuf> {
        let local_path = |package| {
            ["editable", "directory", "path"]
                .iter()
                .find_map(|key| locked_package_source(package, key))
        };
        self.packages.iter().filter_map(local_path).map(PathBuf::from).collect()
    }
}

/// How uv's settings in a directory configure package indexes.
pub(super) struct UvIndexes {
    /// Whether the settings replace the default index.
    pub(super) replaces_default: bool,
    /// Whether the settings name any index, as a replacement or as an addition.
    pub(super) names_any_index: bool,
}

/// Reads the index settings in the `uv.toml` and `pyproject.toml` of a directory.
pub(super) fn read_uv_indexes(directory: &Path) -> UvIndexes {
    let uv_toml = read_optional_toml(&directory.join("uv.toml"));
    let pyproject = read_optional_toml(&directory.join(PYPROJECT_FILE));
    let tool_uv = value_at(&pyproject, &["tool", "uv"]).and_then(Value::as_table);
    let mut replaces_default = false;
    let mut adds_index = false;
    for settings in tool_uv.into_iter().chain([&uv_toml]) {
        let has_key =
            |key: &str| settings.contains_key(key) || value_at(settings, &["pip", key]).is_some();
        let is_default = |index: &Value| index.get("default") == Some(&Value::Boolean(true));
        let indexes = settings.get("index").and_then(Value::as_array);
        replaces_default |=
            has_key("index-url") || indexes.is_some_and(|indexes| indexes.iter().any(is_default));
        adds_index |= has_key("extra-index-url") || indexes.is_some();
    }
    UvIndexes { replaces_default, names_any_index: replaces_default || adds_index }
}

/// The local files and directories that are listed in `[tool.uv.sources]` of the project in
/// `directory`.
pub(super) fn uv_source_paths(directory: &Path) -> Vec<PathBuf> {
    let pyproject = read_optional_toml(&directory.join(PYPROJECT_FILE));
    let sources = value_at(&pyproject, &["tool", "uv", "sources"]).and_then(Value::as_table);
    // A package may have one source for each platform.
    let sources = sources
        .into_iter()
        .flat_map(Table::values)
        .flat_map(|source| source.as_array().map_or(std::slice::from_ref(source), Vec::as_slice));
    sources.filter_map(|source| Some(source.get("path")?.as_str()?.into())).collect()
}

/// A fingerprint of the inputs that determine the dependencies of the project in a directory: the
/// relevant settings in `pyproject.toml`, the contents of the files in its `[tool.uv.sources]`, and
/// all settings in `uv.toml`. A new version number, a comment or the settings of another tool leave
/// it unchanged.
pub(super) fn dependency_fingerprint(directory: &Path) -> String {
    let pyproject = read_optional_toml(&directory.join(PYPROJECT_FILE));
    let settings = FINGERPRINTED_KEYS.map(|key_path| value_at(&pyproject, key_path));
    let files = uv_source_paths(directory).into_iter().map(|path| directory.join(path));
    let file_hashes: Vec<String> =
        files.filter(|file| file.is_file()).map(|file| local::hash_file(&file)).collect();
    format!("{settings:?} {file_hashes:?} {:?}", read_optional_toml(&directory.join("uv.toml")))
}

/// Normalizes a package name for comparison (PEP 503).
pub(super) fn normalize_name(name: &str) -> String {
    name.to_lowercase().replace(['_', '.'], "-")
}

/// The normalized name of the package in a requirement.
pub(super) fn requirement_name(requirement: &str) -> String {
    let ends_name = |character: char| {
        !character.is_ascii_alphanumeric() && !matches!(character, '-' | '_' | '.')
    };
    normalize_name(requirement.trim().split(ends_name).next().unwrap_or_default())
}

fn parse_toml(file: &str, text: &str) -> Result<Table, PackageFailure> {
    text.parse().map_err(|error: toml::de::Error| {
        let line = error.span().map_or(0, |span| text[..span.start].matches('\n').count() + 1);
        PackageFailure::job_error(format!("{file} line {line}: {}", error.message()))
    })
}

/// Reads an optional TOML file. A missing or invalid file counts as empty; the installer reports
/// syntax errors.
fn read_optional_toml(path: &Path) -> Table {
    let bytes = std::fs::read(path).unwrap_or_default();
    decode::to_text(&bytes).ok().and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// The value at a path of keys, such as `["tool", "uv"]`.
fn value_at<'a>(table: &'a Table, key_path: &[&str]) -> Option<&'a Value> {
    let (first, rest) = key_path.split_first()?;
    rest.iter().try_fold(table.get(*first)?, |value, key| value.get(key))
}

fn string_items(list: Option<&Value>) -> impl Iterator<Item = String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(String::from)
}

fn locked_package_name(package: &Value) -> Option<String> {
    Some(normalize_name(package.get("name")?.as_str()?))
}

fn locked_package_source<'a>(package: &'a Value, key: &str) -> Option<&'a str> {
    package.get("source")?.get(key)?.as_str()
}
