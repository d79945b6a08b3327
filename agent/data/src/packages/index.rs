//! Package index configuration. The job's `PIP_*` and `UV_*` variables take precedence over the
//! node's settings ([`PackageSettings`]), which take precedence over pip's configuration files. uv
//! reads none of pip's settings, so they are translated for it.

use super::request::{DependencyFormat, RequestedPackages};
use super::{PackageSettings, local};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Values by name: environment variables, or the settings of a `pip.conf`.
pub(super) type Variables = BTreeMap<String, String>;

/// Settings that pip and uv share: the key in `pip.conf`, pip's variable, and uv's variable.
const EQUIVALENT_SETTINGS: [(&str, &str, &str); 8] = [
    ("index-url", "PIP_INDEX_URL", "UV_INDEX_URL"),
    ("extra-index-url", "PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL"),
    ("find-links", "PIP_FIND_LINKS", "UV_FIND_LINKS"),
    ("trusted-host", "PIP_TRUSTED_HOST", "UV_INSECURE_HOST"),
    ("cert", "PIP_CERT", "SSL_CERT_FILE"),
    ("constraint", "PIP_CONSTRAINT", "UV_CONSTRAINT"),
    ("build-constraint", "PIP_BUILD_CONSTRAINT", "UV_BUILD_CONSTRAINT"),
    ("timeout", "PIP_DEFAULT_TIMEOUT", "UV_HTTP_TIMEOUT"),
];
/// Variables by which a job replaces the node's index.
const INDEX_OVERRIDE_VARIABLES: [&str; 4] =
    ["PIP_INDEX_URL", PIP_NO_INDEX, UV_INDEX_OVERRIDE_VARIABLES[0], UV_INDEX_OVERRIDE_VARIABLES[1]];
/// The variables by which a job replaces the index of uv.
const UV_INDEX_OVERRIDE_VARIABLES: [&str; 2] = ["UV_INDEX_URL", "UV_DEFAULT_INDEX"];
const PIP_NO_INDEX: &str = "PIP_NO_INDEX";
/// Variables that make uv trust the system's certificates instead of its bundled ones. Older
/// versions of uv read the second.
const SYSTEM_TRUST_VARIABLES: [&str; 2] = ["UV_SYSTEM_CERTS", "UV_NATIVE_TLS"];
/// Variables by which a job supplies its own certificates.
const CERTIFICATE_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Variables by which a job adds an index to the default one.
const EXTRA_INDEX_VARIABLES: [&str; 3] = ["PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_INDEX"];

/// Adds the node's package settings to a job's variables. Returns whether the node's directory of
/// wheels is used in addition to an index that the job names.
pub(super) fn apply_node_settings(
    settings: &PackageSettings,
    packages: &RequestedPackages,
    variables: &mut Variables,
) -> bool {
    let mut set_default = |name: &str, value: &str| {
        variables.entry(name.into()).or_insert_with(|| value.into());
    };
    if let Some(ca_file) = &settings.ca_file {
        set_default("PIP_CERT", ca_file);
        set_default("SSL_CERT_FILE", ca_file);
    }
    settings.inherited.add_defaults(variables);
    let has_index_override_variable =
        INDEX_OVERRIDE_VARIABLES.iter().any(|name| variables.contains_key(*name));
    let Some(index) = settings.index.as_ref().filter(|_| !has_index_override_variable) else {
        return false;
    };
    if !index.starts_with('/') {
        variables.insert("PIP_INDEX_URL".into(), index.clone());
        return false;
    }
    // The node's index is a directory of wheels.
    append_to_list(variables, "PIP_FIND_LINKS", index);
    if let Some(links) = variables.get_mut("UV_FIND_LINKS") {
        *links = format!("{links},{index}");
    }
    // The job may still name an index in its package file or uv's settings, or add one with a
    // variable.
    let job_specifies_index = packages.specifies_index
        || EXTRA_INDEX_VARIABLES.iter().any(|name| variables.contains_key(*name));
    // `--no-index` would also disable the job's index, so the directory replaces only the default.
    if job_specifies_index {
        variables.insert("PIP_INDEX_URL".into(), local::file_url(Path::new(index)));
    } else {
        variables.insert(PIP_NO_INDEX.into(), "1".into());
    }
    job_specifies_index
}

/// Expands each `${NAME}` in a text, as installers do.
pub(super) fn expand_variables(text: &str, variables: &Variables) -> String {
    if !text.contains("${") {
        return text.into();
    }
    variables
        .iter()
        .fold(text.into(), |text, (name, value)| text.replace(&format!("${{{name}}}"), value))
}

/// Appends an item to a variable that holds a space-separated list.
fn append_to_list(variables: &mut Variables, name: &str, item: &str) {
    let value = variables.entry(name.into()).or_default();
    *value = format!("{value} {item}").trim_start().into();
}

/// Translates pip's settings, from its variables and from `pip_config`, into uv's variables.
/// Returns whether uv must run with `--no-index`.
pub(super) fn configure_uv(
    packages: &RequestedPackages,
    pip_config: &Variables,
    variables: &mut Variables,
) -> bool {
    let job_replaces_uv_index =
        UV_INDEX_OVERRIDE_VARIABLES.iter().any(|name| variables.contains_key(*name));
    for (config_key, pip_variable, uv_variable) in EQUIVALENT_SETTINGS {
        let is_index_setting = config_key.ends_with("index-url");
        // If the job's package file, such as `requirements.txt`, sets the index, pip prefers that
        // to its variables. uv would prefer its own variables to the file, so leave them unset.
        if variables.contains_key(uv_variable)
            || is_index_setting && (job_replaces_uv_index || packages.replaces_index)
        {
            continue;
        }
        if let Some(value) =
            variables.get(pip_variable).or_else(|| pip_config.get(config_key)).cloned()
        {
            let separator = if uv_variable == "UV_FIND_LINKS" { "," } else { " " };
            let items: Vec<&str> = value.split_whitespace().collect();
            variables.insert(uv_variable.into(), items.join(separator));
        }
    }
    // uv ignores these two options in a requirements file.
    for host in packages.requirements.values_of(&["--trusted-host"]) {
        append_to_list(variables, "UV_INSECURE_HOST", host);
    }
    let has_pre = packages.requirements.values_of(&["--pre"]).next().is_some();
    if has_pre || variables.get("PIP_PRE").is_some_and(|value| is_true(value)) {
        variables.entry("UV_PRERELEASE".into()).or_insert_with(|| "allow".into());
    }
    use DependencyFormat::{CondaPipList, Preinstall, Requirements};
    if matches!(packages.format, Requirements | CondaPipList | Preinstall) {
        // These lists are written for pip, which picks the best version across all indexes.
        variables.entry("UV_INDEX_STRATEGY".into()).or_insert_with(|| "unsafe-best-match".into());
    }
    if !CERTIFICATE_VARIABLES
        .iter()
        .chain(&SYSTEM_TRUST_VARIABLES)
        .any(|name| variables.contains_key(*name))
    {
        variables.extend(SYSTEM_TRUST_VARIABLES.map(|name| (name.into(), "1".into())));
    }
    let no_index_setting = variables
        .get(PIP_NO_INDEX)
        .or_else(|| pip_config.get("no-index").filter(|_| !job_replaces_uv_index));
    no_index_setting.is_some_and(|value| is_true(value))
}

/// A `pip.conf` and a `uv.toml` that give the node's indexes to the installers that a job runs.
pub(super) fn configs_for_job(settings: &PackageSettings, variables: &Variables) -> [String; 2] {
    let mut own = Variables::from_iter(settings.ca_file.clone().map(|file| ("cert".into(), file)));
    if let Some(index) = &settings.index {
        let is_directory = index.starts_with('/');
        let url = if is_directory { local::file_url(Path::new(index)) } else { index.clone() };
        own.extend(is_directory.then(|| ("find-links".into(), url.clone())));
        own.insert("index-url".into(), url);
    }
    let pip_lines = own.iter().map(|(key, value)| format!("{key} = {value}\n"));
    let pip_config = pip_lines.collect::<String>();
    let mut all = read_pip_config(&home_directory(variables), /* own_file */ None);
    all.extend(own);
    let uv_lines = all.iter().filter_map(|(key, value)| match key.as_str() {
        "index-url" => Some(format!("{key} = {}\n", json!(value))),
        "extra-index-url" | "find-links" => {
            Some(format!("{key} = {}\n", json!(Vec::from_iter(value.split_whitespace()))))
        }
        _ => None,
    });
    [("global", pip_config), ("pip", uv_lines.collect())].map(|(section, lines)| {
        if lines.is_empty() { lines } else { format!("[{section}]\n{lines}") }
    })
}

pub(super) fn is_uv_index_variable(name: &str) -> bool {
    name.starts_with("UV_") && (name.contains("INDEX") || name == "UV_FIND_LINKS")
}

/// Whether uv has variables or configuration files that may name an index.
pub(super) fn has_uv_indexes(variables: &Variables) -> bool {
    variables.keys().any(|name| is_uv_index_variable(name))
        || uv_config_files(&home_directory(variables)).iter().any(|path| path.exists())
}

pub(super) fn home_directory(variables: &Variables) -> PathBuf {
    variables.get("HOME").map(PathBuf::from).unwrap_or_default()
}

/// Whether a value turns on a setting of pip.
fn is_true(value: &str) -> bool {
    matches!(&*value.to_lowercase(), "1" | "true" | "yes" | "on")
}

/// The configuration files of pip, in increasing order of precedence.
fn pip_config_files(home: &Path) -> [PathBuf; 4] {
    [
        "/etc/xdg/pip/pip.conf".into(),
        "/etc/pip.conf".into(),
        home.join(".pip/pip.conf"),
        home.join(".config/pip/pip.conf"),
    ]
}

/// The configuration files of uv, in increasing order of precedence.
fn uv_config_files(home: &Path) -> [PathBuf; 2] {
    ["/etc/uv/uv.toml".into(), home.join(".config/uv/uv.toml")]
}

/// The pip settings of the system, the user and `own_file`, for translation to uv. Empty if uv has
/// a configuration file of its own.
pub(super) fn read_pip_config(home: &Path, own_file: Option<PathBuf>) -> Variables {
    if uv_config_files(home).iter().any(|path| path.exists()) {
        return Variables::new();
    }
    let pip_files: Vec<PathBuf> = pip_config_files(home).into_iter().chain(own_file).collect();
    let texts = pip_files.iter().filter_map(|path| fs::read_to_string(path).ok());
    texts.flat_map(|text| parse_pip_conf(&text)).collect()
}

/// The contents of all configuration files of pip and uv.
pub(super) fn read_config_texts(home: &Path) -> impl Iterator<Item = String> {
    let files = pip_config_files(home).into_iter().chain(uv_config_files(home));
    files.map(|path| fs::read_to_string(path).unwrap_or_default())
}

/// Parses the settings in a `pip.conf` that apply to `pip install`.
fn parse_pip_conf(text: &str) -> Variables {
    let mut settings = Variables::new();
    let mut section_applies = false;
    let (mut last_key, mut last_indent) = (String::new(), usize::MAX);
    for line in text.lines() {
        let (trimmed, indent) = (line.trim(), line.len() - line.trim_start().len());
        if trimmed.is_empty() || trimmed.starts_with(['#', ';']) {
            continue;
        }
        if let Some(section) = trimmed.strip_prefix('[') {
            section_applies = matches!(section.trim_end_matches(']'), "global" | "install");
            last_indent = usize::MAX;
        } else if !section_applies {
            continue;
        } else if indent > last_indent {
            // A line that is indented further than its key continues the value.
            settings
                .entry(last_key.clone())
                .and_modify(|value| *value = format!("{value} {trimmed}"));
        } else if let Some((name, value)) = trimmed.split_once(['=', ':']) {
            last_key = name.trim().to_lowercase().replace('_', "-");
            last_indent = indent;
            settings.insert(last_key.clone(), value.trim().into());
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_packages() -> RequestedPackages {
        RequestedPackages::default()
    }

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn job_variables_override_node_settings() {
        let settings = PackageSettings {
            index: Some("https://node/simple".into()),
            ca_file: Some("/ca".into()),
            ..Default::default()
        };
        let mut without_overrides = Variables::new();
        apply_node_settings(&settings, &default_packages(), &mut without_overrides);
        let expected = [
            ("PIP_CERT", "/ca"),
            ("PIP_INDEX_URL", "https://node/simple"),
            ("SSL_CERT_FILE", "/ca"),
        ];
        assert_eq!(without_overrides, variables(&expected));
        for name in INDEX_OVERRIDE_VARIABLES {
            let mut job_variables = variables(&[
                (name, "https://job/simple"),
                ("PIP_CERT", "/job"),
                ("SSL_CERT_FILE", ""),
            ]);
            let original = job_variables.clone();
            apply_node_settings(&settings, &default_packages(), &mut job_variables);
            assert_eq!(job_variables, original);
        }
    }

    #[test]
    fn a_wheel_directory_replaces_the_default_index() {
        let settings = PackageSettings { index: Some("/srv/wheels".into()), ..Default::default() };
        let mut job_variables = Variables::new();
        apply_node_settings(&settings, &default_packages(), &mut job_variables);
        assert_eq!(
            job_variables,
            variables(&[("PIP_FIND_LINKS", "/srv/wheels"), ("PIP_NO_INDEX", "1")])
        );
        let is_index_disabled =
            configure_uv(&default_packages(), &Variables::new(), &mut job_variables);
        assert!(is_index_disabled);
        assert_eq!(job_variables["UV_FIND_LINKS"], "/srv/wheels");
        let mut job_variables = variables(&[("PIP_FIND_LINKS", "job"), ("UV_FIND_LINKS", "job")]);
        apply_node_settings(&settings, &default_packages(), &mut job_variables);
        assert_eq!(job_variables["PIP_FIND_LINKS"], "job /srv/wheels");
        assert_eq!(job_variables["UV_FIND_LINKS"], "job,/srv/wheels");
    }

    #[test]
    fn a_wheel_directory_does_not_disable_the_index_of_a_job() {
        let settings = PackageSettings { index: Some("/srv/wheels".into()), ..Default::default() };
        let with_index = RequestedPackages { specifies_index: true, ..default_packages() };
        for (packages, mut job_variables) in [
            (with_index, variables(&[])),
            (default_packages(), variables(&[("PIP_EXTRA_INDEX_URL", "https://a")])),
        ] {
            let uses_wheels_and_job_index =
                apply_node_settings(&settings, &packages, &mut job_variables);
            assert!(uses_wheels_and_job_index);
            let is_index_disabled = configure_uv(&packages, &Variables::new(), &mut job_variables);
            assert!(!is_index_disabled);
            assert_eq!(
                job_variables["UV_INDEX_URL"], "file:///srv/wheels",
                "the directory replaces the public index"
            );
        }
    }

    #[test]
    fn uv_uses_the_indexes_configured_for_pip() {
        let text = "[global]\nindex_url = https://a/simple\nextra-index-url =\n  https://b\n  \
                    https://c\n\
                    [freeze]\nexclude =\n  six\n[install]\n# none\n  cert: /ca\n";
        let pip_config = parse_pip_conf(text);
        let expected = variables(&[
            ("cert", "/ca"),
            ("extra-index-url", " https://b https://c"),
            ("index-url", "https://a/simple"),
        ]);
        assert_eq!(pip_config, expected);
        let mut job_variables = variables(&[("PIP_EXTRA_INDEX_URL", "https://d")]);
        let is_index_disabled = configure_uv(&default_packages(), &pip_config, &mut job_variables);
        assert!(!is_index_disabled);
        let uv_settings = ["UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "SSL_CERT_FILE"]
            .map(|name| &*job_variables[name]);
        assert_eq!(uv_settings, ["https://a/simple", "https://d", "/ca"]);
        let mut job_variables = variables(&[("UV_DEFAULT_INDEX", "https://e")]);
        configure_uv(&default_packages(), &pip_config, &mut job_variables);
        assert!(
            !job_variables.contains_key("UV_INDEX_URL")
                && !job_variables.contains_key("UV_EXTRA_INDEX_URL")
        );
    }

    #[test]
    fn an_index_in_the_file_overrides_the_node_index() {
        let configure = |job_variables: &[(&str, &str)], packages: &RequestedPackages| {
            let mut job_variables = variables(job_variables);
            apply_node_settings(
                &PackageSettings { index: Some("https://node".into()), ..Default::default() },
                packages,
                &mut job_variables,
            );
            configure_uv(packages, &Variables::new(), &mut job_variables);
            job_variables
        };
        let with_index = RequestedPackages { replaces_index: true, ..default_packages() };
        assert!(!configure(&[], &with_index).contains_key("UV_INDEX_URL"));
        for name in ["UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_INDEX_A_PASSWORD"] {
            assert_eq!(
                configure(&[(name, "x")], &default_packages())["UV_INDEX_URL"],
                "https://node",
                "{name}"
            );
        }
        assert_eq!(configure(&[], &default_packages())["UV_INDEX_STRATEGY"], "unsafe-best-match");
        let project =
            RequestedPackages { format: DependencyFormat::PackageProject, ..default_packages() };
        assert!(!configure(&[], &project).contains_key("UV_INDEX_STRATEGY"));
    }

    #[test]
    fn uv_trusts_the_system_certificates_by_default() {
        let trust_variables = |job_variables: &[(&str, &str)]| {
            let mut job_variables = variables(job_variables);
            configure_uv(&default_packages(), &Variables::new(), &mut job_variables);
            SYSTEM_TRUST_VARIABLES.map(|name| job_variables.get(name).cloned())
        };
        assert_eq!(trust_variables(&[]), [Some("1".into()), Some("1".into())]);
        assert_eq!(trust_variables(&[("PIP_CERT", "/ca")]), [None, None]);
        assert_eq!(trust_variables(&[("UV_NATIVE_TLS", "0")]), [None, Some("0".into())]);
    }
}
