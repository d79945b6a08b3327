//! The sections `coordinator`, `agent`, `portal` and `provider`. The daemons validate their own
//! settings, so `config` is only converted to TOML here.

use super::destination::is_word;
use super::limits::DAEMON_FILES_MAX;
use super::reader::{Field, Mistake, Reader};
use super::{ClusterFile, DaemonSettings, Role};
use std::collections::BTreeMap;
use std::path::PathBuf;
use yard_common::spec::tree::{Style, Value};

pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    let mut file_owners = BTreeMap::new();
    for role in Role::ALL {
        let Some(section) = root.get(role.name()) else { continue };
        if role == Role::Coordinator && !section.is_mapping() {
            let message = "this section holds the coordinators' `config` and `files`";
            let fix = "to choose their hosts or their number, write `coordinators`";
            reader.error(&section, Mistake::new(message, fix));
            continue;
        }
        let provider_keys: &[&str] =
            if role == Role::Provider { &["name", "restrict_metadata"] } else { &[] };
        reader.check_keys(&section, &[&["config", "files"], provider_keys].concat());
        let mut settings = DaemonSettings::default();
        if let Some(config) = section.get("config") {
            settings.config = read_table(reader, &config);
        }
        if let Some(files) = section.get("files") {
            settings.files = read_files(reader, &files);
            for name in settings.files.keys() {
                if let Some(owner) = file_owners.insert(name.clone(), role) {
                    let predicate = format!("is also a file of the {}", owner.name());
                    let fix = "use two names, because only one daemon's account can read a file";
                    reader.error(&files, Mistake::in_value(name, &predicate, fix));
                }
            }
        }
        cluster.daemons.insert(role, settings);
    }
    if let Some(section) = root.get("provider").filter(Field::is_mapping) {
        read_provider(reader, &section, cluster);
    }
}

fn read_provider(reader: &mut Reader<'_>, section: &Field<'_>, cluster: &mut ClusterFile) {
    let driver = section.get("config").and_then(|config| config.get("driver"));
    if driver.is_none() {
        let fix = "add `config: { driver: DRIVER }`, such as aws, azure, gcp or command";
        reader.error(section, Mistake::new("`config.driver` is missing", fix));
    }
    let name = section.get("name").or(driver).and_then(|field| reader.name(&field));
    cluster.provider_name = name.unwrap_or_default();
    let restrict_metadata = section.get("restrict_metadata");
    cluster.restrict_metadata =
        restrict_metadata.and_then(|field| reader.boolean(&field)).unwrap_or(false);
}

pub(super) fn read_table(reader: &mut Reader<'_>, field: &Field<'_>) -> toml::Table {
    let entries = reader.mapping(field, "the settings as YAML: `{ KEY: VALUE }`");
    let non_null_entries = entries.iter().filter(|(_, entry)| !entry.node.is_null());
    non_null_entries
        .filter_map(|(key, entry)| Some((key.to_string(), read_value(reader, entry)?)))
        .collect()
}

fn read_value(reader: &mut Reader<'_>, field: &Field<'_>) -> Option<toml::Value> {
    Some(match &field.node.value {
        Value::Map(_) => toml::Value::Table(read_table(reader, field)),
        Value::List(_) => toml::Value::Array(
            field.items().iter().filter_map(|item| read_value(reader, item)).collect(),
        ),
        Value::Scalar(_, Style::Plain) => infer_type(reader.text(field)?),
        // `Bare` text did not come from YAML, so its type is not inferred either.
        Value::Scalar(_, Style::Quoted | Style::Bare) => reader.text(field)?.into(),
    })
}

/// Converts an unquoted scalar to a number, a boolean or text. It becomes a number only if no digit
/// is lost, so that an id such as `012345678901` and a version such as `1.10` remain text.
fn infer_type(text: &str) -> toml::Value {
    let integer = text.parse::<i64>().ok().filter(|integer| integer.to_string() == text);
    let is_exact =
        |float: &f64| text.contains('.') && toml::Value::from(*float).to_string() == text;
    let float = text.parse::<f64>().ok().filter(is_exact);
    let boolean = text.to_ascii_lowercase().parse::<bool>().ok();
    let number = integer.map(toml::Value::from).or(float.map(toml::Value::from));
    number.or(boolean.map(toml::Value::from)).unwrap_or_else(|| text.into())
}

fn read_files(reader: &mut Reader<'_>, field: &Field<'_>) -> BTreeMap<String, PathBuf> {
    let entries = reader.mapping(field, "`{ NAME: LOCAL_PATH }`");
    reader.check_count(field, entries.len(), DAEMON_FILES_MAX);
    let mut files = BTreeMap::new();
    for (name, entry) in entries {
        if !is_word(name, "._-") {
            let fix = "write a name in /etc/yard, of letters, digits, `.`, `-` and `_`";
            reader.error(&entry, Mistake::in_value(name, "is not a plain file name", fix));
        } else if Role::ALL.iter().any(|role| name.strip_suffix(".toml") == Some(role.name())) {
            let fix = "write its settings under `config`";
            reader.error(&entry, Mistake::in_value(name, "is generated", fix));
        }
        files.extend(reader.local_file(&entry).map(|path| (name.to_string(), path)));
    }
    files
}
