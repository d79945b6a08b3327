//! Decides which pools are created or changed.
//!
//! A pool is changed only when its entry in the cluster file has changed. So repeating a deployment
//! does not undo a `yard pool set` or a `yard pool stop`.

use crate::Problem;
use crate::cluster::ClusterView;
use crate::file::ClusterFile;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use yard_runtime::digest;

const SETUP_FLAG: &str = "--setup=";

/// A pool to create or to change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoolChange {
    pub(crate) name: String,
    pub(crate) is_new: bool,
    /// The flags of `yard pool create`, except `--setup`.
    pub(crate) flags: Vec<String>,
    pub(crate) setup_script: Option<Vec<u8>>,
}

impl PoolChange {
    pub(crate) fn is_managed(&self) -> bool {
        self.flags.iter().any(|flag| flag_name(flag) == "--provider")
    }

    /// The command that makes the change, without `--setup`.
    pub(crate) fn command(&self) -> String {
        let verb = if self.is_new { "create" } else { "set" };
        let flags = self.flags.iter().map(String::as_str);
        crate::shell::join(["yard", "pool", verb, &self.name].into_iter().chain(flags))
    }

    /// Returns the flags, with the checksum of the setup script in place of its path. The caller
    /// stores them on the coordinators' hosts, so that a later deployment detects a change of the
    /// pool's entry.
    pub(crate) fn record(&self) -> Vec<String> {
        let checksum = self.setup_script.iter().map(|script| digest::sha256_hex(script));
        let setup_flag = checksum.map(|checksum| format!("{SETUP_FLAG}{checksum}"));
        self.flags.iter().cloned().chain(setup_flag).collect()
    }
}

/// The local file that a flag names, if it is `--setup`.
pub(crate) fn setup_path(flag: &str) -> Option<&Path> {
    flag.strip_prefix(SETUP_FLAG).map(Path::new)
}

/// Returns the changes, and warnings about the pools and flags that were removed from the file.
/// `applied` has the stored [`PoolChange::record`] of each pool.
pub(crate) fn plan(
    file: &ClusterFile,
    file_contents: &BTreeMap<PathBuf, Vec<u8>>,
    applied: &BTreeMap<String, Vec<String>>,
    view: Option<&ClusterView>,
) -> (Vec<PoolChange>, Vec<Problem>) {
    // A cluster that is yet to be created starts with only the pool `default`.
    let exists = |name: &str| view.map_or(name == "default", |view| view.pool(name).is_some());
    // The flags of each pool in the file. A pool that only a host's entry names has no flags.
    let mut wanted: BTreeMap<&str, &[String]> =
        file.hosts.iter().filter_map(|host| Some((host.pool.as_deref()?, &[][..]))).collect();
    wanted.extend(file.pools.iter().map(|pool| (pool.name.as_str(), pool.flags.as_slice())));
    let mut changes = Vec::new();
    let mut warnings = Vec::new();
    for (name, flags) in &wanted {
        let setup_path = flags.iter().find_map(|flag| setup_path(flag));
        let change = PoolChange {
            name: name.to_string(),
            is_new: !exists(name),
            flags: flags.iter().filter(|flag| !flag.starts_with(SETUP_FLAG)).cloned().collect(),
            setup_script: setup_path.map(|path| file_contents[path].clone()),
        };
        let old_record = applied.get(*name).map_or(&[][..], Vec::as_slice);
        if !change.is_new {
            warnings.extend(dropped_flag_warning(name, old_record, flags));
        }
        if change.is_new || change.record() != old_record {
            changes.push(change);
        }
    }
    for name in applied.keys().filter(|name| exists(name) && !wanted.contains_key(name.as_str())) {
        let message = "it is no longer in the file, but is kept with its machines";
        let fix = format!("to remove it, run `yard pool stop {name}` and `yard pool rm {name}`");
        warnings.push(Problem::warning(&format!("pool {name}"), message, fix));
    }
    (changes, warnings)
}

fn dropped_flag_warning(pool: &str, old_flags: &[String], flags: &[String]) -> Option<Problem> {
    let is_kept = |old_name: &str| {
        flags.iter().any(|flag| setting_of(flag_name(flag)) == setting_of(old_name))
    };
    let old_names = old_flags.iter().map(|flag| flag_name(flag));
    let mut dropped: Vec<&str> = old_names.filter(|name| !is_kept(name)).collect();
    dropped.dedup();
    let message = format!("it keeps its {}, which the file no longer sets", dropped.join(", "));
    let fix = "set the value that you want, in the file or with `yard pool set`";
    (!dropped.is_empty()).then(|| Problem::warning(&format!("pool {pool}"), message, fix))
}

fn flag_name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// The setting that a flag controls. Flags that replace each other have the same setting.
fn setting_of(flag_name: &str) -> &str {
    match flag_name.trim_start_matches("--").trim_start_matches("no-") {
        "spot" | "reserved" | "dedicated" => "capacity",
        "setup-command" => "setup",
        setting => setting,
    }
}
