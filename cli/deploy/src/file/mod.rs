//! The cluster file, which lists the hosts and what each runs.
//!
//! All problems of a file are reported together, each with its line. No part of a file is ignored
//! without a warning. No host, login or jump host starts with a dash or contains shell syntax.
//!
//! - `model`: the validated contents
//! - `document`: distinguishes YAML from a plain list, and recognizes files that are neither
//! - `reader`: reads typed values from the YAML tree, and collects the problems
//! - `destination`: `user@host:port`, and ranges such as `gpu[01-04]`
//! - `host_line`, `ssh_command`: one line of a list of hosts, in the formats of other tools
//! - `hosts`, `ssh`, `users`, `daemons`, `pools`, `site`, `backup`: the sections
//! - `rules`: the checks and defaults that involve several sections
//! - `limits`: the limits of a file
//! - `tests`: whole files, with their results

mod backup;
mod daemons;
mod destination;
mod document;
mod host_line;
mod hosts;
mod limits;
mod model;
mod pools;
mod reader;
mod rules;
mod site;
mod ssh;
mod ssh_command;
#[cfg(test)]
mod tests;
mod users;

pub use backup::BackupSettings;
pub(crate) use destination::with_brackets;
pub use model::*;

use crate::{Mode, Problem};
use reader::{Field, Reader};
use std::io::{self, Read};
use std::path::Path;
use yard_common::limits::{JOB_FILE_BYTES_MAX, NAME_BYTES_MAX};

/// A valid cluster file.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedFile {
    /// The contents.
    pub cluster: ClusterFile,
    /// The parts that were ignored, or that may not mean what the author intended.
    pub warnings: Vec<Problem>,
}

/// The location of a cluster file, and the means to resolve and check the local paths in it.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    /// The file's path, as messages show it. Its stem is the default name of the cluster.
    pub path: &'a Path,
    /// The absolute path of the file's directory.
    pub directory: &'a Path,
    /// The directory that `~` stands for.
    pub home: Option<&'a Path>,
    /// Checks that a local file, which the cluster file names, can be read.
    pub check_file: &'a dyn Fn(&Path) -> io::Result<()>,
}

/// Reads and validates a cluster file.
///
/// # Errors
/// All errors and warnings, in line order, if there is at least one error.
pub fn read(path: &Path, mode: Mode) -> Result<ParsedFile, Vec<Problem>> {
    let read_error = |error: io::Error| {
        let message = format!("cannot read the cluster file: {error}");
        let fix = "pass a file that lists the hosts, with one `[user@]host[:port]` per line";
        vec![Problem::error(&path.display().to_string(), message, fix)]
    };
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(read_error)?;
    // A cluster file has the same size limit as a job file.
    file.take(JOB_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(read_error)?;
    let absolute_path = std::path::absolute(path).map_err(read_error)?;
    let directory = absolute_path.parent().unwrap_or(&absolute_path);
    let home = std::env::home_dir();
    // Only `Mode::Apply` checks the local files. A missing key or program must not block
    // `Mode::Destroy`, which deletes VMs that cost money.
    let check_file = |path: &Path| if mode == Mode::Apply { check_readable(path) } else { Ok(()) };
    parse(&bytes, Source { path, directory, home: home.as_deref(), check_file: &check_file })
}

/// Validates the contents of a cluster file.
///
/// # Errors
/// All errors and warnings, in line order, if there is at least one error.
pub fn parse(bytes: &[u8], source: Source<'_>) -> Result<ParsedFile, Vec<Problem>> {
    let mut reader = Reader::new(source);
    let root = document::parse(&mut reader, bytes);
    let cluster = root.map(|root| read_cluster(&mut reader, &Field::root(&root)));
    let has_errors = reader.error_count() > 0;
    let problems = reader.into_problems();
    match cluster {
        Some(cluster) if !has_errors => Ok(ParsedFile { cluster, warnings: problems }),
        _ => Err(problems),
    }
}

const TOP_LEVEL_KEYS: [&str; 17] = [
    "name",
    "hosts",
    "coordinators",
    "ssh",
    "admin",
    "users",
    "create_accounts",
    "program",
    "coordinator",
    "agent",
    "portal",
    "provider",
    "pools",
    "backup",
    "upgrade",
    "proxy",
    "ca_file",
];

fn read_cluster(reader: &mut Reader<'_>, root: &Field<'_>) -> ClusterFile {
    reader.check_keys(root, &TOP_LEVEL_KEYS);
    let name = root.get("name").and_then(|field| reader.name(&field));
    let create_accounts = root.get("create_accounts").and_then(|field| reader.boolean(&field));
    let programs = root.get("program").map(|field| field.items()).unwrap_or_default();
    let mut cluster = ClusterFile {
        name: name.unwrap_or_else(|| default_name(reader.source.path)),
        create_accounts: create_accounts.unwrap_or(false),
        programs: programs.iter().filter_map(|field| reader.local_file(field)).collect(),
        ..ClusterFile::default()
    };
    if let Some(upgrade) = root.get("upgrade") {
        reader.check_keys(&upgrade, &["batch_size"]);
        let batch_size = upgrade.get("batch_size");
        cluster.upgrade_batch_size =
            batch_size.and_then(|field| reader.integer(&field, 1..=limits::HOSTS_MAX));
    }
    users::read(reader, root, &mut cluster);
    daemons::read(reader, root, &mut cluster);
    pools::read(reader, root, &mut cluster);
    site::read(reader, root, &mut cluster);
    backup::read(reader, root, &mut cluster);

    let ssh_defaults = ssh::read_defaults(reader, root);
    let earlier_error_count = reader.error_count();
    let hosts = hosts::read(reader, root, &ssh_defaults);
    // With an incomplete list of hosts, the rules would report errors that the file does not have.
    if reader.error_count() == earlier_error_count {
        cluster.hosts = hosts;
        rules::apply(reader, root, &mut cluster);
    }
    cluster
}

/// Derives a valid name from the file's stem: `My Lab.yaml` becomes `my-lab`.
fn default_name(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let words = stem.split(|character: char| !character.is_ascii_alphanumeric());
    let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    name.truncate(NAME_BYTES_MAX);
    if name.is_empty() { "cluster".into() } else { name }
}

fn check_readable(path: &Path) -> io::Result<()> {
    let metadata = std::fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    // Open only regular files, since opening a named pipe would block. Special files are still
    // valid, as in `config_file: /dev/null`.
    if metadata.is_file() {
        std::fs::File::open(path)?;
    }
    Ok(())
}
