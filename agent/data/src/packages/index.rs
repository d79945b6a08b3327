//! Package index configuration. The job's `PIP_*` and `UV_*` variables take precedence over the
//! agent's settings, and those over the node's pip configuration. uv reads none of pip's settings,
//! so they are translated for it.

use super::request::{Form, PackageRequest};
use super::{Settings, local};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Environment variables or settings, by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Settings that pip and uv share: the key in `pip.conf`, pip's variable, and uv's variable.
const EQUIVALENT_SETTINGS: [(&str, &str, &str); 5] = [
    ("index-url", "PIP_INDEX_URL", "UV_INDEX_URL"),
    ("extra-index-url", "PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL"),
    ("find-links", "PIP_FIND_LINKS", "UV_FIND_LINKS"),
    ("trusted-host", "PIP_TRUSTED_HOST", "UV_INSECURE_HOST"),
    ("cert", "PIP_CERT", "SSL_CERT_FILE"),
];
/// Variables by which a job replaces the node's index.
const INDEX_OVERRIDES: [&str; 4] =
    ["PIP_INDEX_URL", NO_INDEX, UV_INDEX_OVERRIDES[0], UV_INDEX_OVERRIDES[1]];
const UV_INDEX_OVERRIDES: [&str; 2] = ["UV_INDEX_URL", "UV_DEFAULT_INDEX"];
const NO_INDEX: &str = "PIP_NO_INDEX";
/// Variables that make uv trust the system's certificates instead of its bundled ones. Older
/// versions of uv read the second.
const SYSTEM_TRUST: [&str; 2] = ["UV_SYSTEM_CERTS", "UV_NATIVE_TLS"];
/// Variables by which a job supplies its own certificates.
const CERTIFICATES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Variables by which a job adds an index to the default one.
const EXTRA_INDEXES: [&str; 3] = ["PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_INDEX"];

/// Adds the settings of the node to the variables of a job. Returns whether the node's directory of
/// wheels is used together with an index that the job names.
pub(super) fn add_settings(
    settings: &Settings,
    wanted: &PackageRequest,
    variables: &mut Variables,
) -> bool {
    let mut add = |name: &str, value: &str| {
        variables.entry(name.into()).or_insert_with(|| value.into());
    };
    if let Some(ca) = &settings.ca {
        add("PIP_CERT", ca);
        add("SSL_CERT_FILE", ca);
    }
    let has_job_index = INDEX_OVERRIDES.iter().any(|name| variables.contains_key(*name));
    let Some(index) = settings.index.as_ref().filter(|_| !has_job_index) else { return false };
    if !index.starts_with('/') {
        variables.insert("PIP_INDEX_URL".into(), index.clone());
        return false;
    }
    append(variables, "PIP_FIND_LINKS", index);
    if let Some(links) = variables.get_mut("UV_FIND_LINKS") {
        *links = format!("{links},{index}");
    }
    let names_index =
        wanted.names_index || EXTRA_INDEXES.iter().any(|name| variables.contains_key(*name));
    // `--no-index` would also disable the job's index, so the directory replaces only the default.
    if names_index {
        variables.insert("PIP_INDEX_URL".into(), local::file_url(Path::new(index)));
    } else {
        variables.insert(NO_INDEX.into(), "1".into());
    }
    names_index
}

/// Passes the job's uv indexes to pip, and lets pip use the node's index even if it has no TLS.
pub(super) fn configure_pip(settings: &Settings, variables: &mut Variables) {
    let equivalents = UV_INDEX_OVERRIDES
        .map(|uv_variable| (INDEX_OVERRIDES[0], uv_variable))
        .into_iter()
        .chain([(EXTRA_INDEXES[0], EXTRA_INDEXES[1])]);
    for (pip_variable, uv_variable) in equivalents {
        if let Some(value) = variables.get(uv_variable).cloned() {
            variables.entry(pip_variable.into()).or_insert(value);
        }
    }
    if let Some(rest) = settings.index.as_ref().and_then(|url| url.strip_prefix("http://")) {
        let authority = rest.split('/').next().unwrap_or(rest);
        append(variables, "PIP_TRUSTED_HOST", authority.rsplit('@').next().unwrap_or(authority));
    }
}

/// Expands each `${NAME}` in a text, as installers do.
pub(super) fn expanded(text: &str, variables: &Variables) -> String {
    let named = variables.iter().filter(|_| text.contains("${"));
    named.fold(text.into(), |text, (name, value)| text.replace(&format!("${{{name}}}"), value))
}

fn append(variables: &mut Variables, name: &str, word: &str) {
    let value = variables.entry(name.into()).or_default();
    *value = format!("{value} {word}").trim_start().into();
}

/// Translates pip's settings into uv's variables. Returns whether uv must use no index.
pub(super) fn configure_uv(
    wanted: &PackageRequest,
    configured: &Variables,
    variables: &mut Variables,
) -> bool {
    let has_job_index = UV_INDEX_OVERRIDES.iter().any(|name| variables.contains_key(*name));
    for (name, pip_variable, uv_variable) in EQUIVALENT_SETTINGS {
        let is_index = name.ends_with("index-url");
        // With uv, these variables would override a file's index; with pip, the file overrides
        // them.
        if variables.contains_key(uv_variable)
            || is_index && (has_job_index || wanted.replaces_index)
        {
            continue;
        }
        if let Some(value) = variables.get(pip_variable).or_else(|| configured.get(name)).cloned() {
            let separator = if uv_variable == "UV_FIND_LINKS" { "," } else { " " };
            let words: Vec<&str> = value.split_whitespace().collect();
            variables.insert(uv_variable.into(), words.join(separator));
        }
    }
    if matches!(wanted.form, Form::Requirements | Form::Preinstall) {
        // pip picks the best version across all indexes. uv must do the same, so that nodes with
        // either tool build the same environment.
        variables.entry("UV_INDEX_STRATEGY".into()).or_insert_with(|| "unsafe-best-match".into());
    }
    if !CERTIFICATES.iter().chain(&SYSTEM_TRUST).any(|name| variables.contains_key(*name)) {
        variables.extend(SYSTEM_TRUST.map(|name| (name.into(), "1".into())));
    }
    let no_index =
        variables.get(NO_INDEX).or_else(|| configured.get("no-index").filter(|_| !has_job_index));
    no_index.is_some_and(|value| matches!(&*value.to_lowercase(), "1" | "true" | "yes" | "on"))
}

/// The configuration files of pip and of uv, each in increasing order of precedence.
fn config_files(home: &Path) -> ([PathBuf; 4], [PathBuf; 2]) {
    let pip_files = [
        "/etc/xdg/pip/pip.conf".into(),
        "/etc/pip.conf".into(),
        home.join(".pip/pip.conf"),
        home.join(".config/pip/pip.conf"),
    ];
    (pip_files, ["/etc/uv/uv.toml".into(), home.join(".config/uv/uv.toml")])
}

/// The system's and the user's pip settings. Empty if uv has a configuration file of its own.
pub(super) fn pip_config(home: &Path) -> Variables {
    let (pip_files, uv_files) = config_files(home);
    if uv_files.iter().any(|path| path.exists()) {
        return Variables::new();
    }
    let texts = pip_files.iter().filter_map(|path| fs::read_to_string(path).ok());
    texts.flat_map(|text| parse_pip_conf(&text)).collect()
}

/// The contents of all configuration files of pip and uv.
pub(super) fn config_texts(home: &Path) -> impl Iterator<Item = String> {
    let (pip_files, uv_files) = config_files(home);
    let files = pip_files.into_iter().chain(uv_files);
    files.map(|path| fs::read_to_string(path).unwrap_or_default())
}

/// Parses the settings in a `pip.conf` that apply to `pip install`.
fn parse_pip_conf(text: &str) -> Variables {
    let mut settings = Variables::new();
    let mut section_applies = false;
    let mut last_key = String::new();
    for line in text.lines() {
        let trimmed = line.trim();
        if trimmed.is_empty() || trimmed.starts_with(['#', ';']) {
            continue;
        }
        if let Some(section) = trimmed.strip_prefix('[') {
            section_applies = matches!(section.trim_end_matches(']'), "global" | "install");
        } else if line.starts_with([' ', '\t']) {
            // An indented line continues the previous value.
            settings
                .entry(last_key.clone())
                .and_modify(|value| *value = format!("{value} {trimmed}"));
        } else if let Some((name, value)) =
            trimmed.split_once(['=', ':']).filter(|_| section_applies)
        {
            last_key = name.trim().to_lowercase().replace('_', "-");
            settings.insert(last_key.clone(), value.trim().into());
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requirements_file() -> PackageRequest {
        PackageRequest::default()
    }

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn job_variables_override_node_settings() {
        let settings =
            Settings { index: Some("https://own/simple".into()), ca: Some("/ca".into()) };
        let mut unset = Variables::new();
        add_settings(&settings, &requirements_file(), &mut unset);
        let expected = [
            ("PIP_CERT", "/ca"),
            ("PIP_INDEX_URL", "https://own/simple"),
            ("SSL_CERT_FILE", "/ca"),
        ];
        assert_eq!(unset, variables(&expected));
        for name in INDEX_OVERRIDES {
            let mut job = variables(&[
                (name, "https://job/simple"),
                ("PIP_CERT", "/job"),
                ("SSL_CERT_FILE", ""),
            ]);
            let before = job.clone();
            add_settings(&settings, &requirements_file(), &mut job);
            assert_eq!(job, before);
        }
    }

    #[test]
    fn a_wheel_directory_replaces_the_default_index() {
        let settings = Settings { index: Some("/srv/wheels".into()), ca: None };
        let mut job = Variables::new();
        add_settings(&settings, &requirements_file(), &mut job);
        assert_eq!(job, variables(&[("PIP_FIND_LINKS", "/srv/wheels"), ("PIP_NO_INDEX", "1")]));
        assert!(configure_uv(&requirements_file(), &Variables::new(), &mut job));
        assert_eq!(job["UV_FIND_LINKS"], "/srv/wheels");
        let mut job = variables(&[("PIP_FIND_LINKS", "own"), ("UV_FIND_LINKS", "own")]);
        add_settings(&settings, &requirements_file(), &mut job);
        assert_eq!(job["PIP_FIND_LINKS"], "own /srv/wheels");
        assert_eq!(job["UV_FIND_LINKS"], "own,/srv/wheels");
    }

    #[test]
    fn a_directory_does_not_disable_the_index_of_a_job() {
        let settings = Settings { index: Some("/srv/wheels".into()), ca: None };
        let named = PackageRequest { names_index: true, ..requirements_file() };
        for (wanted, mut job) in [
            (named, variables(&[])),
            (requirements_file(), variables(&[(EXTRA_INDEXES[0], "https://a")])),
        ] {
            assert!(add_settings(&settings, &wanted, &mut job));
            assert!(!configure_uv(&wanted, &Variables::new(), &mut job));
            assert_eq!(job["UV_INDEX_URL"], "file:///srv/wheels", "and not the public index");
        }
    }

    #[test]
    fn pip_trusts_the_http_index_of_the_node_and_uses_the_index_named_for_uv() {
        let trusted_hosts = |index: &str| {
            let mut job = variables(&[("PIP_TRUSTED_HOST", "a"), ("UV_INDEX_URL", "https://b")]);
            configure_pip(&Settings { index: Some(index.into()), ca: None }, &mut job);
            assert_eq!(job["PIP_INDEX_URL"], "https://b");
            job["PIP_TRUSTED_HOST"].clone()
        };
        assert_eq!(trusted_hosts("http://ann:word@mirror:3141/simple"), "a mirror:3141");
        assert_eq!(trusted_hosts("https://mirror/simple"), "a");
    }

    #[test]
    fn uv_uses_the_indexes_configured_for_pip() {
        let text = "[global]\nindex_url = https://a/simple\nextra-index-url =\n  https://b\n  \
                    https://c\n\
                    [freeze]\ntimeout = 1\n[install]\n# none\ncert: /ca\n";
        let configured = parse_pip_conf(text);
        let expected = variables(&[
            ("cert", "/ca"),
            ("extra-index-url", " https://b https://c"),
            ("index-url", "https://a/simple"),
        ]);
        assert_eq!(configured, expected);
        let mut job = variables(&[("PIP_EXTRA_INDEX_URL", "https://d")]);
        assert!(!configure_uv(&requirements_file(), &configured, &mut job));
        let uv_settings =
            ["UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "SSL_CERT_FILE"].map(|name| &*job[name]);
        assert_eq!(uv_settings, ["https://a/simple", "https://d", "/ca"]);
        let mut job = variables(&[("UV_DEFAULT_INDEX", "https://e")]);
        configure_uv(&requirements_file(), &configured, &mut job);
        assert!(!job.contains_key("UV_INDEX_URL") && !job.contains_key("UV_EXTRA_INDEX_URL"));
    }

    #[test]
    fn an_index_in_the_file_overrides_the_node_index() {
        let configure = |job: &[(&str, &str)], wanted: &PackageRequest| {
            let mut job = variables(job);
            add_settings(
                &Settings { index: Some("https://own".into()), ca: None },
                wanted,
                &mut job,
            );
            configure_uv(wanted, &Variables::new(), &mut job);
            job
        };
        let named = PackageRequest { replaces_index: true, ..requirements_file() };
        assert!(!configure(&[], &named).contains_key("UV_INDEX_URL"));
        for name in ["UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_INDEX_A_PASSWORD"] {
            assert_eq!(
                configure(&[(name, "x")], &requirements_file())["UV_INDEX_URL"],
                "https://own",
                "{name}"
            );
        }
        assert_eq!(configure(&[], &requirements_file())["UV_INDEX_STRATEGY"], "unsafe-best-match");
        let project = PackageRequest { form: Form::Package, ..requirements_file() };
        assert!(!configure(&[], &project).contains_key("UV_INDEX_STRATEGY"));
    }

    #[test]
    fn uv_trusts_the_system_certificates_by_default() {
        let trust = |job: &[(&str, &str)]| {
            let mut job = variables(job);
            configure_uv(&requirements_file(), &Variables::new(), &mut job);
            SYSTEM_TRUST.map(|name| job.get(name).cloned())
        };
        assert_eq!(trust(&[]), [Some("1".into()), Some("1".into())]);
        assert_eq!(trust(&[("PIP_CERT", "/ca")]), [None, None]);
        assert_eq!(trust(&[("UV_NATIVE_TLS", "0")]), [None, Some("0".into())]);
    }
}
