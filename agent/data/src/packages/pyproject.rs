//! The settings of a project that decide how uv is called, and when its environment is outdated.

use super::local;
use std::path::Path;
use toml::{Table, Value};
use yard_common::decode;

pub(super) const PYPROJECT_FILE: &str = "pyproject.toml";
/// The key paths of all settings that determine which dependencies are installed.
const FINGERPRINTED_KEYS: [&[&str]; 6] = [
    &["project", "name"],
    &["project", "dependencies"],
    &["project", "requires-python"],
    &["project", "optional-dependencies"],
    &["dependency-groups"],
    &["tool", "uv"],
];

/// The `pyproject.toml` and the `uv.toml` of a directory. A missing or invalid file counts as
/// empty; uv reports syntax errors.
pub(super) struct Project<'a> {
    directory: &'a Path,
    pyproject: Value,
    uv_toml: Value,
}

impl Project<'_> {
    pub(super) fn read(directory: &Path) -> Project<'_> {
        let [pyproject, uv_toml] = [PYPROJECT_FILE, "uv.toml"].map(|name| {
            let bytes = std::fs::read(directory.join(name)).unwrap_or_default();
            let table = decode::to_text(&bytes).ok().and_then(|text| text.parse::<Table>().ok());
            Value::Table(table.unwrap_or_default())
        });
        Project { directory, pyproject, uv_toml }
    }

    /// Whether the project itself is installed, and not only its dependencies.
    pub(super) fn is_package(&self) -> bool {
        self.get(&["tool", "uv", "package"]).and_then(Value::as_bool).unwrap_or_else(|| {
            self.get(&["build-system"]).is_some() || self.directory.join("setup.py").exists()
        })
    }

    pub(super) fn has_metadata(&self) -> bool {
        self.get(&["project"]).is_some()
    }

    pub(super) fn requires_python(&self) -> Option<&str> {
        self.get(&["project", "requires-python"])?.as_str()
    }

    /// The requirements that the file lists for the project and for `extras`.
    pub(super) fn dependencies(&self, extras: &[String]) -> Vec<String> {
        let extras = extras.iter().map(|it| self.get(&["project", "optional-dependencies", it]));
        let lists = extras.chain([self.get(&["project", "dependencies"])]).flatten();
        let items = lists.filter_map(Value::as_array).flatten();
        items.filter_map(Value::as_str).map(String::from).collect()
    }

    /// Whether uv's settings replace the default index, and whether they add an index.
    pub(super) fn index_changes(&self) -> (bool, bool) {
        let (mut replaces_default, mut adds_index) = (false, false);
        for settings in self.get(&["tool", "uv"]).into_iter().chain([&self.uv_toml]) {
            let has = |key| settings.get(key).or_else(|| settings.get("pip")?.get(key)).is_some();
            let indexes = settings.get("index").and_then(Value::as_array);
            let is_default = |index: &Value| index.get("default") == Some(&Value::Boolean(true));
            replaces_default |= has("index-url") || indexes.into_iter().flatten().any(is_default);
            adds_index |= has("extra-index-url") || indexes.is_some();
        }
        (replaces_default, adds_index)
    }

    /// The local files and directories that are listed in `[tool.uv.sources]`.
    pub(super) fn source_paths(&self) -> Vec<&str> {
        let sources = self.get(&["tool", "uv", "sources"]).and_then(Value::as_table);
        // A package may have one source for each platform.
        let sources = sources.into_iter().flat_map(Table::values).flat_map(|source| {
            source.as_array().map_or(std::slice::from_ref(source), Vec::as_slice)
        });
        sources.filter_map(|source| source.get("path")?.as_str()).collect()
    }

    /// A fingerprint of the inputs that determine the dependencies. A new version number, a comment
    /// or the settings of another tool leave it unchanged.
    pub(super) fn dependency_fingerprint(&self) -> String {
        let settings = FINGERPRINTED_KEYS.map(|key_path| self.get(key_path));
        let files = self.source_paths().into_iter().map(|path| self.directory.join(path));
        let hashes: Vec<String> = files.map(|file| local::hash_file(&file)).collect();
        format!("{settings:?} {hashes:?} {:?}", self.uv_toml)
    }

    fn get(&self, key_path: &[&str]) -> Option<&Value> {
        key_path.iter().try_fold(&self.pyproject, |value, key| value.get(key))
    }
}
