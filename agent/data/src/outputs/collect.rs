//! `yard collect-outputs SHIM_DIRECTORY [DESTINATION]`: collects a [`CollectionPlan`]'s files as
//! the job's user. `DESTINATION` replaces the plan's destination.
//!
//! The program first opens the *base directories*, which are deleted with the assignment: its
//! scratch directory, its image's writable layer and its inputs. It then drops its privileges,
//! collects the files, and prints [`CollectionWarnings`] as JSON. The destination directories exist
//! already and belong to the user.
//!
//! Outputs in a base directory are normally moved, and those in the user's own directories are
//! copied. *Undeclared files* are new files that belong to none of the job's declared outputs.

use super::new_files::Baseline;
use super::plan::{BaseDirectory, CollectionPlan, OutputSource, PathInBase, PathOutput};
use super::transfer::{NewDirectories, TransferMode, retarget_links, transfer};
use super::undeclared::{ScannedDirectory, scanned_directories};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::fchdir;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};
use yard_agent_base::output_size::has_no_files;
use yard_agent_base::tree::{TreeEntry, WalkRoot};
use yard_agent_sys::FsIdentityGuard;
use yard_agent_sys::{UnixIdentity, become_user};

/// Warnings for the user, by output name.
pub type CollectionWarnings = BTreeMap<String, String>;

/// Whether there is anything to collect. Most jobs leave no files, and need no collector process.
pub fn has_files_to_collect(plan: &CollectionPlan, shim_dir: &Path) -> bool {
    let has_new_files = |baseline: Baseline| {
        let stop_at_first = &mut |_: &Path| ControlFlow::Break(());
        scanned_directories(plan).iter().any(|scanned| {
            let base = plan.open_base(shim_dir, scanned.location.base);
            base.and_then(|base| scanned.location.open_below(base)).is_ok_and(|directory| {
                scanned.for_each_new_file(directory, &baseline, stop_at_first).is_break()
            })
        })
    };
    !plan.outputs.is_empty() || Baseline::open(shim_dir).is_ok_and(has_new_files)
}

/// Runs `yard collect-outputs`.
#[must_use]
pub fn main(shim_dir: &Path, destination: String) -> ExitCode {
    let result = Collector::open(shim_dir, destination).and_then(|collector| {
        if let Some((uid, gid, groups)) = collector.plan.identity.clone() {
            become_user(&UnixIdentity { uid, gid, groups })?;
        }
        Ok(serde_json::to_writer(io::stdout(), &collector.collect())?)
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Moves the outputs that the task at `position` of a chain has written below the working
/// directory, so that the next task can run there. No process of the job may be running. The files
/// are accessed as the job's user, from this process.
///
/// # Errors
/// If an output is in a directory of the user, which may hang, or the plan cannot be read.
pub fn collect_between_tasks(shim_dir: &Path, destination: &Path, position: u32) -> io::Result<()> {
    let collector = Collector::open(shim_dir, destination.to_string_lossy().into())?;
    let sources = collector.plan.outputs.iter().map(|output| match &output.source {
        OutputSource::BaseDirectory(source) => Ok((source, Path::new(&output.declared_path))),
        OutputSource::UserDirectory | OutputSource::Volume => Err(io::ErrorKind::Unsupported),
    });
    let sources: Vec<_> = sources.collect::<Result<_, _>>()?;
    let working_directory = open(".", OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let owner = collector.plan.identity.as_ref().map(|(uid, gid, _)| (*uid, *gid));
    let identity_guard = owner.and_then(FsIdentityGuard::switch_to);
    let warnings = collector.collect_declared_outputs();
    for (source, declared_path) in sources {
        if collector.change_directory(source.base).is_ok() {
            let emptied = Path::new(&source.path).ancestors().take(declared_path.iter().count());
            emptied.for_each(|directory| drop(fs::remove_dir(directory)));
        }
    }
    drop(identity_guard);
    fchdir(&working_directory)?;
    if warnings.is_empty() {
        return Ok(());
    }
    fs::write(warnings_path(shim_dir, position as usize), serde_json::to_vec(&warnings)?)
}

/// The warnings of [`collect_between_tasks`].
#[must_use]
pub fn warnings_of_earlier_task(shim_dir: &Path, position: usize) -> CollectionWarnings {
    let bytes = fs::read(warnings_path(shim_dir, position)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn warnings_path(shim_dir: &Path, position: usize) -> PathBuf {
    shim_dir.join(format!("{}-{position}", super::COLLECTION_PLAN_FILE))
}

/// Collects the outputs of one assignment.
struct Collector {
    plan: CollectionPlan,
    /// Distinguishes the files that the job wrote from those that existed before it started.
    baseline: Baseline,
    /// The base directories that could be opened.
    bases: Vec<(BaseDirectory, OwnedFd)>,
}

/// An output's path with all symlinks resolved.
struct ResolvedPath<'a> {
    output: &'a PathOutput,
    base: Option<BaseDirectory>,
    /// Relative to `base`, or absolute if `base` is `None`.
    path: PathBuf,
}

/// Where an output's path leads once its symlinks are followed.
enum OutputLocation {
    /// A path that can be collected. The fields are those of [`ResolvedPath`].
    Collectable { base: Option<BaseDirectory>, path: PathBuf },
    /// The target of a symlink that leaves the output's base directory.
    OutsideBase(PathBuf),
}

impl Collector {
    /// Opens the directories that the collection plan names.
    fn open(shim_dir: &Path, destination: String) -> io::Result<Collector> {
        let mut plan = CollectionPlan::read(shim_dir)
            .ok_or_else(|| io::Error::other("cannot read the output collection plan"))?;
        plan.destination = destination;
        let other_bases = plan.other_directories.iter().map(|other| other.location.base);
        let bases = other_bases.chain([BaseDirectory::Scratch, BaseDirectory::WritableLayer]);
        let open_base = |base| Some((base, plan.open_base(shim_dir, base).ok()?));
        let bases = bases.filter_map(open_base).collect();
        let baseline = Baseline::open(shim_dir)?;
        Ok(Collector { plan, baseline, bases })
    }

    fn collect(&self) -> CollectionWarnings {
        let mut warnings = self.collect_declared_outputs();
        if let Err(cause) = self.collect_undeclared_files() {
            let warning = format!("cannot collect some files: {cause}");
            warnings.insert(self.plan.undeclared_output_name.clone(), warning);
        }
        warnings
    }

    fn collect_declared_outputs(&self) -> CollectionWarnings {
        let mut warnings = CollectionWarnings::new();
        let mut resolved_paths = Vec::new();
        for output in &self.plan.outputs {
            match self.resolve_path(output) {
                Ok(resolved_path) => resolved_paths.extend(resolved_path),
                Err(warning) => drop(warnings.insert(output.name.clone(), warning)),
            }
        }
        // Collect the deepest paths first: an output within another one must be copied before the
        // outer one is moved.
        resolved_paths
            .sort_by_key(|resolved_path| Reverse(resolved_path.path.components().count()));
        for (position, resolved_path) in resolved_paths.iter().enumerate() {
            let encloses_this_output = |outer: &ResolvedPath<'_>| {
                outer.base == resolved_path.base && resolved_path.path.starts_with(&outer.path)
            };
            let should_move = resolved_path.base.is_some()
                && !resolved_paths[position + 1..].iter().any(encloses_this_output);
            let mode = if should_move { TransferMode::Move } else { TransferMode::Copy };
            if let Err(warning) = self.collect_output(resolved_path, mode) {
                warnings.insert(resolved_path.output.name.clone(), warning);
            }
        }
        self.plan
            .outputs
            .iter()
            .for_each(|output| self.remove_output_symlink(output, &resolved_paths));
        warnings
    }

    /// Makes a base directory the working directory, and returns its descriptor. Uses that
    /// descriptor for the change, since the user may have no access to the directory's path.
    fn change_directory(&self, base: BaseDirectory) -> io::Result<&OwnedFd> {
        let directory = self.bases.iter().find(|(opened_base, _)| *opened_base == base);
        let (_, directory) = directory.ok_or(io::ErrorKind::NotFound)?;
        fchdir(directory)?;
        Ok(directory)
    }

    /// Resolves an output's path. Returns `None` if the job did not create the output. The error is
    /// a warning for the user.
    fn resolve_path<'a>(&self, output: &'a PathOutput) -> Result<Option<ResolvedPath<'a>>, String> {
        let declared_path = &output.declared_path;
        let location = match &output.source {
            OutputSource::Volume => {
                return Err(format!("{declared_path} is on a volume, so it is not collected"));
            }
            OutputSource::UserDirectory => fs::canonicalize(&output.job_path)
                .map(|path| OutputLocation::Collectable { base: None, path }),
            OutputSource::BaseDirectory(path_in_base) => {
                self.change_directory(path_in_base.base).and_then(|base| {
                    let relative_path = Path::new(".").join(&path_in_base.path);
                    let canonical_path =
                        real_path(&open(&relative_path, OFlag::O_PATH, Mode::empty())?)?;
                    Ok(match canonical_path.strip_prefix(real_path(base)?) {
                        Ok(relative_to_base) => OutputLocation::Collectable {
                            base: Some(path_in_base.base),
                            path: Path::new(".").join(relative_to_base),
                        },
                        Err(_) => OutputLocation::OutsideBase(canonical_path),
                    })
                })
            }
        };
        match location {
            Ok(OutputLocation::Collectable { base, path }) => {
                Ok(Some(ResolvedPath { output, base, path }))
            }
            Ok(OutputLocation::OutsideBase(canonical_path)) => {
                let canonical_path = canonical_path.display();
                Err(format!(
                    "{declared_path} links to {canonical_path}, outside the working directory; \
                     not collected"
                ))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot collect {declared_path}: {error}")),
        }
    }

    /// Transfers one output: the contents of a directory, or a single file. The error is a warning
    /// for the user, and does not always mean that the transfer has failed.
    fn collect_output(
        &self,
        resolved_path: &ResolvedPath<'_>,
        mode: TransferMode,
    ) -> Result<(), String> {
        let PathOutput { name, declared_path, job_path, .. } = resolved_path.output;
        let failure_message = |cause: &dyn std::fmt::Display| {
            format!("cannot collect all of {declared_path}: {cause}")
        };
        if let Some(base) = resolved_path.base {
            self.change_directory(base).map_err(|error| failure_message(&error))?;
        }
        let destination = Path::new(&self.plan.destination).join(name);
        if fs::canonicalize(&destination)
            .is_ok_and(|canonical_path| canonical_path.starts_with(&resolved_path.path))
        {
            return Err(failure_message(&"the path contains the agent's data directory"));
        }
        let is_unchanged = !self.has_new_files(resolved_path).unwrap_or(true);
        let target = match Path::new(declared_path).file_name() {
            Some(file_name) if !resolved_path.path.is_dir() => destination.join(file_name),
            Some(_) | None => destination.clone(),
        };
        let transfer_result = transfer(&resolved_path.path, &target, mode);
        retarget_links(&destination, Path::new(job_path));
        transfer_result.map_err(|cause| failure_message(&cause))?;
        if is_unchanged && !has_no_files(&destination) {
            return Err(format!(
                "the job did not write to {declared_path}; these files existed before"
            ));
        }
        Ok(())
    }

    /// Removes the symlink that led to a collected output, so that the symlink is not collected as
    /// an undeclared file.
    fn remove_output_symlink(&self, output: &PathOutput, resolved_paths: &[ResolvedPath<'_>]) {
        if let OutputSource::BaseDirectory(PathInBase { base, path }) = &output.source
            && resolved_paths.iter().any(|resolved_path| resolved_path.output.name == output.name)
            && self.change_directory(*base).is_ok()
            && Path::new(path).is_symlink()
        {
            let _ = fs::remove_file(path);
        }
    }

    /// Whether the job created or changed any file of an output.
    fn has_new_files(&self, resolved_path: &ResolvedPath<'_>) -> io::Result<bool> {
        // The baseline identifies files by their paths relative to the directory that is scanned
        // for undeclared files.
        let undeclared_files_root =
            self.plan.undeclared_files_root.as_ref().map(|root| Path::new(".").join(&root.path));
        let path_in_baseline =
            undeclared_files_root.and_then(|root| resolved_path.path.strip_prefix(root).ok());
        let path_in_baseline = path_in_baseline.unwrap_or(&resolved_path.path);
        let root = WalkRoot::open(&resolved_path.path)?;
        if !resolved_path.path.is_dir() {
            return Ok(self.baseline.is_new(root.entry(), path_in_baseline));
        }
        let stop_at_first = &mut |_: &Path| ControlFlow::Break(());
        let skip_nothing = |_: TreeEntry<'_>, _: &Path| false;
        let directory = root.entry().open_directory()?;
        Ok(self
            .baseline
            .for_each_new_file(directory, path_in_baseline, &skip_nothing, stop_at_first)
            .is_break())
    }

    /// Moves the remaining new files to the output for undeclared files. Returns the first error.
    fn collect_undeclared_files(&self) -> Result<(), String> {
        let mut outcome = Ok(());
        for scanned in scanned_directories(&self.plan) {
            outcome = outcome.and(self.move_new_files(&scanned));
        }
        outcome
    }

    /// Moves the new files of one directory, and keeps their relative paths.
    fn move_new_files(&self, scanned: &ScannedDirectory) -> Result<(), String> {
        let directory = self
            .change_directory(scanned.location.base)
            .and_then(|base| scanned.location.open_below(base.try_clone()?));
        // The directory is missing: the job removed it, or, in an image's writable layer, never
        // wrote to it.
        let Ok(directory) = directory else { return Ok(()) };
        fchdir(&directory).map_err(|errno| errno.to_string())?;
        let destination = Path::new(&self.plan.destination).join(&self.plan.undeclared_output_name);
        let mut outcome = Ok(());
        let mut new_directories = NewDirectories::default();
        let _ = scanned.for_each_new_file(directory, &self.baseline, &mut |path| {
            let mut target = destination.join(scanned.stored_path(path));
            // A file from outside the working directory gets a prefixed name, which a file of the
            // working directory may already have. Append underscores until the name is free.
            while !scanned.is_workdir() && target.symlink_metadata().is_ok() {
                target.as_mut_os_string().push("_");
            }
            // If the parent cannot be created, the transfer fails and reports the error.
            new_directories.create_parents(path, &target);
            let move_result = transfer(path, &target, TransferMode::Move);
            if outcome.is_ok() {
                outcome = move_result;
            }
            ControlFlow::Continue(())
        });
        new_directories.finish();
        outcome
    }
}

/// The path of an open file, with all symlinks resolved.
fn real_path(file: &OwnedFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}
