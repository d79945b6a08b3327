//! Where packages come from: what the job says in `PIP_*` or `UV_*`, else what the node's agent is
//! told, else what pip is told on the machine. uv reads nothing of pip's, so it is told the same.

use super::wanted::{Form, Wanted};
use super::{Settings, local};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// What pip and uv call the same: pip's name in files, its variable, and uv's.
const ALIKE: [(&str, &str, &str); 5] = [
    ("index-url", "PIP_INDEX_URL", "UV_INDEX_URL"),
    ("extra-index-url", "PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL"),
    ("find-links", "PIP_FIND_LINKS", "UV_FIND_LINKS"),
    ("trusted-host", "PIP_TRUSTED_HOST", "UV_INSECURE_HOST"),
    ("cert", "PIP_CERT", "SSL_CERT_FILE"),
];
/// By any of these a job names an index in place of the node's. Others only add to it.
const OWN: [&str; 4] = ["PIP_INDEX_URL", NO_INDEX, OWN_OF_UV[0], OWN_OF_UV[1]];
const OWN_OF_UV: [&str; 2] = ["UV_INDEX_URL", "UV_DEFAULT_INDEX"];
const NO_INDEX: &str = "PIP_NO_INDEX";
/// What has uv trust the certificates of the machine, and not those that it brings. The second is
/// that of earlier versions.
const TRUST: [&str; 2] = ["UV_SYSTEM_CERTS", "UV_NATIVE_TLS"];
/// Certificates of the job's own.
const CERTIFICATES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Variables by which a job adds an index to the default one.
const EXTRA: [&str; 3] = ["PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_INDEX"];

/// Adds the settings of the node to the variables of a job. Returns whether the node's directory of
/// wheels is used together with an index that the job names.
pub(super) fn add_settings(settings: &Settings, wanted: &Wanted, all: &mut Variables) -> bool {
    let mut add = |name: &str, value: &str| {
        all.entry(name.into()).or_insert_with(|| value.into());
    };
    if let Some(ca) = &settings.ca {
        add("PIP_CERT", ca);
        add("SSL_CERT_FILE", ca);
    }
    let has_own = OWN.iter().any(|name| all.contains_key(*name));
    let Some(index) = settings.index.as_ref().filter(|_| !has_own) else { return false };
    if !index.starts_with('/') {
        all.insert("PIP_INDEX_URL".into(), index.clone());
        return false;
    }
    append(all, "PIP_FIND_LINKS", index);
    if let Some(own) = all.get_mut("UV_FIND_LINKS") {
        *own = format!("{own},{index}");
    }
    let names_index = wanted.names_index || EXTRA.iter().any(|name| all.contains_key(*name));
    // `--no-index` would also disable the job's index, so the directory replaces only the default.
    match names_index {
        true => all.insert("PIP_INDEX_URL".into(), local::file_url(Path::new(index))),
        false => all.insert(NO_INDEX.into(), "1".into()),
    };
    names_index
}

/// Gives pip the indexes that the job names for uv, and lets it use a node's index without TLS.
pub(super) fn tell_pip(settings: &Settings, all: &mut Variables) {
    let alike = OWN_OF_UV.map(|of_uv| (OWN[0], of_uv)).into_iter().chain([(EXTRA[0], EXTRA[1])]);
    for (of_pip, of_uv) in alike {
        if let Some(value) = all.get(of_uv).cloned() {
            all.entry(of_pip.into()).or_insert(value);
        }
    }
    if let Some(rest) = settings.index.as_ref().and_then(|url| url.strip_prefix("http://")) {
        let authority = rest.split('/').next().unwrap_or(rest);
        append(all, "PIP_TRUSTED_HOST", authority.rsplit('@').next().unwrap_or(authority));
    }
}

/// A text with the values of the variables that it names as `${NAME}`, as installers read it.
pub(super) fn expanded(text: &str, all: &Variables) -> String {
    let named = all.iter().filter(|_| text.contains("${"));
    named.fold(text.into(), |text, (name, value)| text.replace(&format!("${{{name}}}"), value))
}

fn append(all: &mut Variables, name: &str, word: &str) {
    let own = all.entry(name.into()).or_default();
    *own = format!("{own} {word}").trim_start().into();
}

/// Tells uv what pip would know. Returns whether it asks no index at all.
pub(super) fn tell_uv(wanted: &Wanted, configured: &Variables, all: &mut Variables) -> bool {
    let has_own = OWN_OF_UV.iter().any(|name| all.contains_key(*name));
    for (name, of_pip, of_uv) in ALIKE {
        let is_index = name.ends_with("index-url");
        // For uv they go over what a file says, and for pip the file goes over them.
        if all.contains_key(of_uv) || is_index && (has_own || wanted.replaces_index) {
            continue;
        }
        if let Some(value) = all.get(of_pip).or_else(|| configured.get(name)).cloned() {
            let separator = if of_uv == "UV_FIND_LINKS" { "," } else { " " };
            let words: Vec<&str> = value.split_whitespace().collect();
            all.insert(of_uv.into(), words.join(separator));
        }
    }
    if matches!(wanted.form, Form::Requirements | Form::Preinstall) {
        // pip takes the best version of all indexes, and so must uv: nodes with either make the
        // same.
        all.entry("UV_INDEX_STRATEGY".into()).or_insert_with(|| "unsafe-best-match".into());
    }
    if !CERTIFICATES.iter().chain(&TRUST).any(|name| all.contains_key(*name)) {
        all.extend(TRUST.map(|name| (name.into(), "1".into())));
    }
    let none = all.get(NO_INDEX).or_else(|| configured.get("no-index").filter(|_| !has_own));
    none.is_some_and(|value| matches!(&*value.to_lowercase(), "1" | "true" | "yes" | "on"))
}

/// Files with settings of pip, and of uv; later ones go before earlier ones.
fn files(home: &Path) -> ([PathBuf; 4], [PathBuf; 2]) {
    let of_pip = [
        "/etc/xdg/pip/pip.conf".into(),
        "/etc/pip.conf".into(),
        home.join(".pip/pip.conf"),
        home.join(".config/pip/pip.conf"),
    ];
    (of_pip, ["/etc/uv/uv.toml".into(), home.join(".config/uv/uv.toml")])
}

/// What pip is told on this machine, and by this user; nothing where uv has settings of its own.
pub(super) fn configured(home: &Path) -> Variables {
    let (of_pip, of_uv) = files(home);
    if of_uv.iter().any(|path| path.exists()) {
        return Variables::new();
    }
    let texts = of_pip.iter().filter_map(|path| fs::read_to_string(path).ok());
    texts.flat_map(|text| settings_of(&text)).collect()
}

/// All that either is told, as it is written.
pub(super) fn texts(home: &Path) -> impl Iterator<Item = String> {
    let (of_pip, of_uv) = files(home);
    let files = of_pip.into_iter().chain(of_uv);
    files.map(|path| fs::read_to_string(path).unwrap_or_default())
}

/// The settings of a file of pip that count for `pip install`.
fn settings_of(text: &str) -> Variables {
    let (mut all, mut counts, mut last) = (Variables::new(), false, String::new());
    for line in text.lines() {
        let plain = line.trim();
        if plain.is_empty() || plain.starts_with(['#', ';']) {
            continue;
        }
        if let Some(section) = plain.strip_prefix('[') {
            counts = matches!(section.trim_end_matches(']'), "global" | "install");
        } else if line.starts_with([' ', '\t']) {
            // More of the same.
            all.entry(last.clone()).and_modify(|value| *value = format!("{value} {plain}"));
        } else if let Some((name, value)) = plain.split_once(['=', ':']).filter(|_| counts) {
            last = name.trim().to_lowercase().replace('_', "-");
            all.insert(last.clone(), value.trim().into());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list() -> Wanted {
        Wanted::default()
    }

    fn all(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn the_job_goes_before_the_node() {
        let settings =
            Settings { index: Some("https://own/simple".into()), ca: Some("/ca".into()) };
        let mut none = Variables::new();
        add_settings(&settings, &list(), &mut none);
        let expected = [
            ("PIP_CERT", "/ca"),
            ("PIP_INDEX_URL", "https://own/simple"),
            ("SSL_CERT_FILE", "/ca"),
        ];
        assert_eq!(none, all(&expected));
        for own in OWN {
            let mut job =
                all(&[(own, "https://job/simple"), ("PIP_CERT", "/job"), ("SSL_CERT_FILE", "")]);
            let before = job.clone();
            add_settings(&settings, &list(), &mut job);
            assert_eq!(job, before);
        }
    }

    #[test]
    fn a_directory_stands_for_all_indexes() {
        let settings = Settings { index: Some("/srv/wheels".into()), ca: None };
        let mut job = Variables::new();
        add_settings(&settings, &list(), &mut job);
        assert_eq!(job, all(&[("PIP_FIND_LINKS", "/srv/wheels"), ("PIP_NO_INDEX", "1")]));
        assert!(tell_uv(&list(), &Variables::new(), &mut job));
        assert_eq!(job["UV_FIND_LINKS"], "/srv/wheels");
        let mut job = all(&[("PIP_FIND_LINKS", "own"), ("UV_FIND_LINKS", "own")]);
        add_settings(&settings, &list(), &mut job);
        assert_eq!(job["PIP_FIND_LINKS"], "own /srv/wheels");
        assert_eq!(job["UV_FIND_LINKS"], "own,/srv/wheels");
    }

    #[test]
    fn a_directory_does_not_disable_the_index_of_a_job() {
        let settings = Settings { index: Some("/srv/wheels".into()), ca: None };
        let named = Wanted { names_index: true, ..list() };
        for (wanted, mut job) in [(named, all(&[])), (list(), all(&[(EXTRA[0], "https://a")]))] {
            assert!(add_settings(&settings, &wanted, &mut job));
            assert!(!tell_uv(&wanted, &Variables::new(), &mut job));
            assert_eq!(job["UV_INDEX_URL"], "file:///srv/wheels", "and not the public index");
        }
    }

    #[test]
    fn pip_trusts_the_http_index_of_the_node_and_uses_the_index_named_for_uv() {
        let told = |index: &str| {
            let mut job = all(&[("PIP_TRUSTED_HOST", "a"), ("UV_INDEX_URL", "https://b")]);
            tell_pip(&Settings { index: Some(index.into()), ca: None }, &mut job);
            assert_eq!(job["PIP_INDEX_URL"], "https://b");
            job["PIP_TRUSTED_HOST"].clone()
        };
        assert_eq!(told("http://ann:word@mirror:3141/simple"), "a mirror:3141");
        assert_eq!(told("https://mirror/simple"), "a");
    }

    #[test]
    fn uv_asks_where_pip_would() {
        let text = "[global]\nindex_url = https://a/simple\nextra-index-url =\n  https://b\n  \
                    https://c\n\
                    [freeze]\ntimeout = 1\n[install]\n# none\ncert: /ca\n";
        let configured = settings_of(text);
        let expected = all(&[
            ("cert", "/ca"),
            ("extra-index-url", " https://b https://c"),
            ("index-url", "https://a/simple"),
        ]);
        assert_eq!(configured, expected);
        let mut job = all(&[("PIP_EXTRA_INDEX_URL", "https://d")]);
        assert!(!tell_uv(&list(), &configured, &mut job));
        let told = ["UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "SSL_CERT_FILE"].map(|name| &*job[name]);
        assert_eq!(told, ["https://a/simple", "https://d", "/ca"]);
        let mut job = all(&[("UV_DEFAULT_INDEX", "https://e")]);
        tell_uv(&list(), &configured, &mut job);
        assert!(!job.contains_key("UV_INDEX_URL") && !job.contains_key("UV_EXTRA_INDEX_URL"));
    }

    #[test]
    fn the_index_of_a_file_goes_before_that_of_the_node() {
        let own = |job: &[(&str, &str)], wanted: &Wanted| {
            let mut job = all(job);
            add_settings(
                &Settings { index: Some("https://own".into()), ca: None },
                wanted,
                &mut job,
            );
            tell_uv(wanted, &Variables::new(), &mut job);
            job
        };
        let named = Wanted { replaces_index: true, ..list() };
        assert!(!own(&[], &named).contains_key("UV_INDEX_URL"));
        for more in ["UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_INDEX_A_PASSWORD"] {
            assert_eq!(own(&[(more, "x")], &list())["UV_INDEX_URL"], "https://own", "{more}");
        }
        assert_eq!(own(&[], &list())["UV_INDEX_STRATEGY"], "unsafe-best-match");
        let project = Wanted { form: Form::Package, ..list() };
        assert!(!own(&[], &project).contains_key("UV_INDEX_STRATEGY"));
    }

    #[test]
    fn uv_trusts_whom_the_machine_trusts() {
        let trust = |job: &[(&str, &str)]| {
            let mut job = all(job);
            tell_uv(&list(), &Variables::new(), &mut job);
            TRUST.map(|name| job.get(name).cloned())
        };
        assert_eq!(trust(&[]), [Some("1".into()), Some("1".into())]);
        assert_eq!(trust(&[("PIP_CERT", "/ca")]), [None, None]);
        assert_eq!(trust(&[("UV_NATIVE_TLS", "0")]), [None, Some("0".into())]);
    }
}
