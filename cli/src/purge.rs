//! The deletion of a daemon's files, for the commands that list them first and then report what
//! they have kept.

use std::io;
use std::path::{Path, PathBuf};
use yard_agent_base::tree::{self, RemoveOutcome};
use yard_cli::failure::Failure;
use yard_runtime::ownership::Entry::{Directory, File, FileInPrivate, Tree};
use yard_runtime::ownership::{self, IDENTITY_FILES, Layout, Removal, Remover, Survey};

/// The names that a provider or a portal creates in its data directory.
pub(crate) const SERVICE_LAYOUT: Layout = &[
    Directory("identity", &[IDENTITY_FILES, File("token-id | coordinators.json")]),
    Directory("vms", &[Tree("<32>"), FileInPrivate("account | lock")]),
    Directory("gang", GANG_LAYOUT),
    FileInPrivate("token | lock"),
];
/// The sockets of gangs whose nodes all run on one host.
pub(crate) const GANG_LAYOUT: Layout = &[FileInPrivate("#.#")];
/// The most paths of one kind that are printed.
const LISTED_PATHS_MAX: usize = 40;

/// A file or a directory to delete.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// A file, which is kept if it is a symlink.
    File(PathBuf),
    /// The entries of a directory that the layout describes.
    Directory(PathBuf, Layout),
}

/// The lines that list the paths that [`delete`] would delete and keep.
pub(crate) fn describe(targets: &[Target]) -> Result<String, Failure> {
    let survey = visit(targets, &mut |_, _| Ok(()))?;
    Ok(path_lines("delete", &survey.own) + &path_lines("keep", &survey.foreign))
}

/// Deletes the targets in order. Returns the lines that list the paths that were kept.
pub(crate) fn delete(targets: &[Target]) -> Result<String, Failure> {
    Ok(path_lines("kept", &visit(targets, &mut remove_safely)?.foreign))
}

/// The lines that list the remaining foreign paths of the targets.
pub(crate) fn describe_kept(targets: &[Target]) -> Result<String, Failure> {
    Ok(path_lines("kept", &visit(targets, &mut |_, _| Ok(()))?.foreign))
}

/// Prints the lines that another function of this module has returned, to stderr.
pub(crate) fn print(lines: &str) {
    lines.lines().for_each(yard_cli::output::print_message);
}

/// Calls `remove` for each of Trainyard's entries in the targets.
pub(crate) fn visit(targets: &[Target], remove: &mut Remover<'_>) -> Result<Survey, Failure> {
    let fix = "fix the problem, and run the command again";
    let mut survey = Survey::default();
    for target in targets {
        match target {
            Target::File(path) if path.is_symlink() => survey.foreign.push(path.clone()),
            Target::File(path) if path.exists() => {
                remove(path, Removal::File).map_err(|error| {
                    Failure::local(&ownership::OwnershipError::Remove(path.clone(), error), fix)
                })?;
                survey.own.push(path.clone());
            }
            Target::File(_) => {}
            Target::Directory(path, layout) => {
                let result = ownership::purge(path, layout, remove);
                survey.extend(result.map_err(|error| Failure::local(&error, fix))?);
            }
        }
    }
    // One target may be inside another, whose layout does not describe it.
    survey.foreign.retain(|path| !survey.own.contains(path));
    Ok(survey)
}

/// Removes an entry, even if a job has left a tree of any depth in it.
fn remove_safely(path: &Path, removal: Removal) -> io::Result<()> {
    if removal != Removal::Tree {
        return ownership::remove_entry(path, removal);
    }
    match tree::remove(path, &mut || true) {
        RemoveOutcome::Failed(reason) => Err(io::Error::other(reason)),
        RemoveOutcome::Complete | RemoveOutcome::Interrupted => Ok(()),
    }
}

fn path_lines(verb: &str, paths: &[PathBuf]) -> String {
    let listed = paths.iter().take(LISTED_PATHS_MAX);
    let mut text: String = listed.map(|path| format!("  {verb:6}  {}\n", path.display())).collect();
    if paths.len() > LISTED_PATHS_MAX {
        text += &format!("  {verb:6}  {} more paths\n", paths.len() - LISTED_PATHS_MAX);
    }
    text
}
