//! The section `pools`, whose keys become flags of `yard pool create`. That command's parser checks
//! the flags later. A value is always attached with `=`, so that it cannot become a flag.

use super::destination::is_word;
use super::limits::POOLS_MAX;
use super::reader::{Field, Mistake, Reader, parse_name};
use super::{ClusterFile, Pool};
use std::collections::BTreeSet;
use yard_common::spec::tree::{Style, Value};

/// The flags without a value, each with its opposite, if it has one. The opposite flag is passed if
/// the file sets the key to `false`.
const SWITCHES: [(&str, Option<&str>); 9] = [
    ("spot", Some("dedicated")),
    ("reserved", Some("dedicated")),
    ("dedicated", None),
    ("on-demand-fallback", Some("no-on-demand-fallback")),
    ("no-on-demand-fallback", Some("on-demand-fallback")),
    ("create-accounts", Some("no-create-accounts")),
    ("no-create-accounts", Some("create-accounts")),
    ("no-setup", None),
    ("reset-backoff", None),
];
/// The flags that are repeated for each value. The others take values separated by commas.
const REPEATABLE_FLAGS: [&str; 4] = ["price", "fallback-price", "resources", "setup-env"];
/// The flags that all commands have, and that are not settings of a pool.
const GLOBAL_FLAGS: [&str; 4] = ["help", "output", "context", "address"];

pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    let Some(section) = root.get("pools") else { return };
    let entries = reader.mapping(&section, "`NAME: { FLAG: VALUE }` for each pool");
    reader.check_count(&section, entries.len(), POOLS_MAX);
    for (name, entry) in entries {
        let flags = if entry.node.is_null() { Vec::new() } else { read_flags(reader, &entry) };
        let name = reader.accept(&entry, parse_name(name));
        cluster.pools.extend(name.map(|name| Pool { name, flags }));
    }
}

fn read_flags(reader: &mut Reader<'_>, pool: &Field<'_>) -> Vec<String> {
    let mut flags = Vec::new();
    let mut seen_flags = BTreeSet::new();
    let mut is_dedicated_explicit = false;
    for (key, field) in reader.mapping(pool, "`{ FLAG: VALUE }`, as in `{ max: 4 }`") {
        let flag = key.replace('_', "-");
        if !is_word(&flag, "-") || GLOBAL_FLAGS.contains(&flag.as_str()) {
            let fix = "write a flag of `yard pool create`, without its leading dashes";
            reader.error(&field, Mistake::new("unknown key", fix));
        } else if !seen_flags.insert(flag.clone()) {
            reader.error(&field, Mistake::new("duplicate key", "keep one of the two"));
        } else if !field.node.is_null() {
            let key_flags = read_flag(reader, &flag, &field);
            is_dedicated_explicit |= flag == "dedicated" && !key_flags.is_empty();
            flags.extend(key_flags);
        }
    }
    // `spot: false` and `reserved: false` each add `--dedicated`. Keep at most one, and none if
    // `--spot` or `--reserved` is set. The exception is a pool that also has `dedicated: true`:
    // its conflicting flags are kept, so that the command's parser reports them.
    let is_spot_or_reserved = flags.iter().any(|flag| flag == "--spot" || flag == "--reserved");
    if !is_dedicated_explicit || !is_spot_or_reserved {
        let mut keeps_next_dedicated = !is_spot_or_reserved;
        flags.retain(|flag| flag != "--dedicated" || std::mem::take(&mut keeps_next_dedicated));
    }
    flags
}

/// Converts one key of a pool to command-line arguments. A key may yield none, or several.
fn read_flag(reader: &mut Reader<'_>, flag: &str, field: &Field<'_>) -> Vec<String> {
    if let Some((_, opposite)) = SWITCHES.iter().find(|(switch, _)| *switch == flag) {
        let switch =
            reader.boolean(field).and_then(|is_set| if is_set { Some(flag) } else { *opposite });
        return switch.map(|switch| format!("--{switch}")).into_iter().collect();
    }
    let values = match (flag, &field.node.value) {
        ("setup", _) => {
            reader.local_file(field).iter().map(|path| path.display().to_string()).collect()
        }
        ("resources", Value::Map(_)) => read_resources(reader, field),
        (_, Value::Map(_)) if REPEATABLE_FLAGS.contains(&flag) => read_pairs(reader, field),
        (_, Value::Scalar(text, Style::Plain)) if text == "true" => {
            return vec![format!("--{flag}")];
        }
        _ => {
            let texts = field.items().into_iter().filter_map(|item| reader.text(&item));
            let texts: Vec<String> = texts.map(String::from).collect();
            if REPEATABLE_FLAGS.contains(&flag) { texts } else { vec![texts.join(",")] }
        }
    };
    values.iter().map(|value| format!("--{flag}={value}")).collect()
}

/// Converts each entry of a mapping to `KEY=VALUE`.
fn read_pairs(reader: &mut Reader<'_>, field: &Field<'_>) -> Vec<String> {
    let entries = field.entries();
    entries
        .iter()
        .filter_map(|(key, entry)| Some(format!("{key}={}", reader.text(entry)?)))
        .collect()
}

/// Reads `{ cpus: 8 }` for all shapes, and `{ SHAPE: { cpus: 8 } }` or `{ SHAPE: cpus=8 }` for one.
fn read_resources(reader: &mut Reader<'_>, field: &Field<'_>) -> Vec<String> {
    let mut values = Vec::new();
    let mut shared_pairs = Vec::new();
    for (key, entry) in field.entries() {
        if entry.is_mapping() {
            let pairs = read_pairs(reader, &entry).join(",");
            values.push(format!("{key}:{}", pairs.replace("gpu_", "gpu-")));
        } else if let Some(text) = reader.text(&entry) {
            if text.contains('=') {
                values.push(format!("{key}:{text}"));
            } else {
                shared_pairs.push(format!("{}={text}", key.replace('_', "-")));
            }
        }
    }
    if !shared_pairs.is_empty() {
        values.insert(0, shared_pairs.join(","));
    }
    values
}
