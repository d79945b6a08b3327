//! An installation as a list of steps, which are printed for a dry run, or applied.
//!
//! **Invariants.** An installation is idempotent, because each run builds its steps from the files
//! that exist. A single step need not be repeatable. A file that users edit is written once; later
//! installations only add missing settings to it. Files are written atomically.

use super::account;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use yard_cli::failure::Failure;
use yard_cli::output::print_message;
use yard_runtime::files;
use yard_runtime::ownership::{self, Layout};
use zeroize::Zeroizing;

/// The mode of the installed executable.
const EXECUTABLE_MODE: u32 = 0o755;
/// The number of bytes that are read at a time when two executables are compared.
const CHUNK_BYTES: usize = 64 * 1024;

/// One step of an installation. Its paths are those on the target machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Creates a system account for a daemon.
    CreateAccount {
        /// The account's name.
        name: String,
        /// The account's home directory, which this step does not create.
        home: PathBuf,
    },
    /// Creates a directory.
    CreateDirectory {
        /// The directory's path.
        path: PathBuf,
        /// The permission bits. An existing directory keeps its own.
        mode: u32,
    },
    /// Changes the owner of a directory and its contents. A missing directory is skipped. The step
    /// fails if it would change a foreign file.
    Chown {
        /// The directory's path.
        path: PathBuf,
        /// The name of the new owner's account.
        owner: String,
        /// The entries that Trainyard creates in the directory.
        layout: Layout,
    },
    /// Copies the running executable to this path.
    CopyRunningProgram(PathBuf),
    /// Copies another program.
    CopyProgram {
        /// The program's path on this machine.
        source: PathBuf,
        /// The path of the copy.
        path: PathBuf,
    },
    /// Writes a file.
    WriteFile {
        /// The file's path.
        path: PathBuf,
        /// The file's contents.
        text: String,
        /// Whether an existing file is kept instead of overwritten.
        keep_existing: bool,
    },
    /// Adds a setting to an existing file, which keeps its owner and mode.
    AddSetting {
        /// The file's path.
        path: PathBuf,
        /// The added line, for display only.
        line: String,
        /// The whole new text of the file.
        text: String,
    },
    /// Writes a file that only one account can read. Its text is never printed.
    WriteSecret {
        /// The file's path, in a directory of that account.
        path: PathBuf,
        /// The file's contents.
        text: Zeroizing<String>,
        /// The account's name.
        owner: String,
    },
    /// Removes a file. The step fails if the file does not exist.
    RemoveFile(PathBuf),
    /// Creates or replaces a symlink, such as the one that enables a unit.
    CreateSymlink {
        /// The symlink's path.
        path: PathBuf,
        /// The symlink's target.
        target: PathBuf,
    },
}

/// The effect of applying a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepOutcome {
    /// No change was needed.
    Unchanged,
    /// The object was created or modified.
    Changed,
    /// The file differs, but was not overwritten, because a user may have edited it.
    Kept,
}

/// The steps of an installation below `root`, which is `/` or the root of a machine image.
#[derive(Debug)]
pub(super) struct InstallPlan {
    pub(super) root: PathBuf,
    pub(super) steps: Vec<Step>,
}

impl InstallPlan {
    /// Converts a path on the target machine to the path at which this process accesses it.
    pub(super) fn local_path(&self, path: &Path) -> PathBuf {
        super::prefix_with_root(&self.root, path)
    }

    /// Describes all steps for a dry run, with the contents of the files that would be written.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for step in &self.steps {
            // Writing to a `String` cannot fail.
            let _ = match step {
                Step::CreateAccount { name, home } => {
                    writeln!(text, "system account {name}, with home {}", home.display())
                }
                Step::CreateDirectory { path, mode } => {
                    writeln!(text, "directory {}, mode {mode:04o}", path.display())
                }
                Step::Chown { path, owner, .. } => {
                    writeln!(text, "owner of {}, if it exists: {owner}", path.display())
                }
                Step::CopyRunningProgram(path) => {
                    writeln!(text, "program {}: a copy of this one", path.display())
                }
                Step::CopyProgram { source, path } => {
                    writeln!(text, "program {}: a copy of {}", path.display(), source.display())
                }
                Step::WriteSecret { path, owner, .. } => {
                    writeln!(text, "file {}, readable only by {owner}", path.display())
                }
                Step::AddSetting { path, line, .. } => {
                    writeln!(text, "file {}: already exists, and gets {line}", path.display())
                }
                Step::RemoveFile(path) => writeln!(text, "file {}: is removed", path.display()),
                Step::CreateSymlink { path, target } => {
                    writeln!(text, "link {} to {}", path.display(), target.display())
                }
                Step::WriteFile { path, text: contents, keep_existing } => {
                    let is_kept = *keep_existing && self.local_path(path).exists();
                    let suffix = if is_kept { ": already exists, and is kept" } else { "" };
                    let _ = writeln!(text, "file {}{suffix}", path.display());
                    let shown_contents = if is_kept { "" } else { contents.as_str() };
                    shown_contents.lines().try_for_each(|line| writeln!(text, "    {line}"))
                }
            };
        }
        text
    }

    /// Applies all steps, and prints and returns the outcome of each.
    pub(super) fn apply(&self) -> Result<Vec<StepOutcome>, Failure> {
        self.steps.iter().map(|step| self.apply_step(step)).collect()
    }

    fn apply_step(&self, step: &Step) -> Result<StepOutcome, Failure> {
        let (outcome, description) = match step {
            Step::CreateAccount { name, home } => {
                (account::create(&self.root, name, home)?, format!("account {name}"))
            }
            Step::CreateDirectory { path, mode } => {
                (ensure_directory(&self.local_path(path), *mode)?, path.display().to_string())
            }
            Step::Chown { path, owner, layout } => {
                (self.ensure_owner(path, owner, layout)?, format!("owner of {}", path.display()))
            }
            Step::CopyRunningProgram(path) => {
                // This link opens the running executable even if its path has been replaced since.
                let source = Path::new("/proc/self/exe");
                (install_executable(source, &self.local_path(path))?, path.display().to_string())
            }
            Step::CopyProgram { source, path } => {
                (install_executable(source, &self.local_path(path))?, path.display().to_string())
            }
            Step::WriteFile { path, text, keep_existing } => (
                ensure_file(&self.local_path(path), text, *keep_existing)?,
                path.display().to_string(),
            ),
            Step::WriteSecret { path, text, owner } => {
                (write_secret(&self.local_path(path), text, owner)?, path.display().to_string())
            }
            Step::AddSetting { path, line, text } => {
                (rewrite_file(&self.local_path(path), text)?, format!("{}: {line}", path.display()))
            }
            Step::RemoveFile(path) => {
                let result = fs::remove_file(self.local_path(path));
                result.map_err(|error| io_failure("remove", path, &error))?;
                (StepOutcome::Changed, format!("{}: removed", path.display()))
            }
            Step::CreateSymlink { path, target } => {
                (ensure_symlink(&self.local_path(path), target)?, path.display().to_string())
            }
        };
        print_message(&match outcome {
            StepOutcome::Unchanged => format!("  unchanged  {description}"),
            StepOutcome::Changed => format!("  done       {description}"),
            StepOutcome::Kept => format!("  kept       {description}, which may have local edits"),
        });
        Ok(outcome)
    }

    /// Makes the account `name` the owner of a directory. Skipped for a machine image, whose
    /// accounts cannot be looked up on this machine.
    fn ensure_owner(
        &self,
        path: &Path,
        name: &str,
        layout: Layout,
    ) -> Result<StepOutcome, Failure> {
        if self.root != Path::new("/") || !path.exists() {
            return Ok(StepOutcome::Unchanged);
        }
        let Some(account) = account::find(name)? else { return Ok(StepOutcome::Unchanged) };
        let owner_uid =
            fs::metadata(path).map_err(|error| io_failure("inspect", path, &error))?.uid();
        if owner_uid == account.uid {
            return Ok(StepOutcome::Unchanged);
        }
        ownership::check_nothing_foreign(path, layout)
            .map_err(|error| Failure::local(&error, ""))?;
        let result = account::chown_private_directory(path, account);
        result.map_err(|error| io_failure("change the owner of", path, &error))?;
        Ok(StepOutcome::Changed)
    }
}

pub(super) fn io_failure(action: &str, path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::PermissionDenied => "run the command as root",
        _ => "",
    };
    Failure::local(&io::Error::other(format!("cannot {action} {}: {error}", path.display())), hint)
}

fn ensure_directory(path: &Path, mode: u32) -> Result<StepOutcome, Failure> {
    if path.is_dir() {
        // Keep the mode of an existing directory: an administrator may have chosen it.
        return Ok(StepOutcome::Unchanged);
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|error| io_failure("create", parent, &error))?;
    }
    fs::DirBuilder::new()
        .mode(mode)
        .create(path)
        .map_err(|error| io_failure("create", path, &error))?;
    // The umask may have cleared some of the requested bits.
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(|error| io_failure("set the mode of", path, &error))?;
    Ok(StepOutcome::Changed)
}

fn ensure_file(path: &Path, text: &str, keep_existing: bool) -> Result<StepOutcome, Failure> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|error| io_failure("create", parent, &error))?;
    }
    match fs::read(path) {
        Ok(existing_bytes) if existing_bytes == text.as_bytes() => {
            return Ok(StepOutcome::Unchanged);
        }
        Ok(_) if keep_existing => return Ok(StepOutcome::Kept),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(io_failure("read", path, &error)),
    }
    let result = files::write_durably(path, text.as_bytes(), files::PUBLIC_MODE);
    result.map_err(|error| Failure::local(&error, /* fix */ ""))?;
    Ok(StepOutcome::Changed)
}

/// Replaces the contents of an existing file, and keeps its owner and mode. Follows symlinks.
fn rewrite_file(path: &Path, text: &str) -> Result<StepOutcome, Failure> {
    let path = &fs::canonicalize(path).map_err(|error| io_failure("inspect", path, &error))?;
    let metadata = fs::metadata(path).map_err(|error| io_failure("inspect", path, &error))?;
    let write_result = files::write_durably(path, text.as_bytes(), metadata.mode() & 0o777);
    write_result.map_err(|error| Failure::local(&error, /* fix */ ""))?;
    let chown_result = std::os::unix::fs::chown(path, Some(metadata.uid()), Some(metadata.gid()));
    chown_result.map_err(|error| io_failure("keep the owner of", path, &error))?;
    Ok(StepOutcome::Changed)
}

fn write_secret(path: &Path, text: &str, owner: &str) -> Result<StepOutcome, Failure> {
    let write_result = files::write_durably(path, text.as_bytes(), files::PRIVATE_MODE);
    write_result.map_err(|error| Failure::local(&error, /* fix */ ""))?;
    if let Some(owner) = account::find(owner)? {
        let chown_result = account::chown_file(path, owner);
        chown_result.map_err(|error| io_failure("change the owner of", path, &error))?;
    }
    Ok(StepOutcome::Changed)
}

fn ensure_symlink(path: &Path, target: &Path) -> Result<StepOutcome, Failure> {
    if fs::read_link(path).is_ok_and(|existing_target| existing_target == target) {
        return Ok(StepOutcome::Unchanged);
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(|error| io_failure("create", parent, &error))?;
    }
    if path.is_symlink() {
        fs::remove_file(path).map_err(|error| io_failure("replace", path, &error))?;
    }
    std::os::unix::fs::symlink(target, path).map_err(|error| io_failure("create", path, &error))?;
    Ok(StepOutcome::Changed)
}

/// Installs an executable at `path`. The copy is renamed into place, so that processes that run the
/// previous version are not affected.
fn install_executable(source_path: &Path, path: &Path) -> Result<StepOutcome, Failure> {
    let source =
        File::open(source_path).map_err(|error| io_failure("read", source_path, &error))?;
    if has_same_contents(source_path, path).map_err(|error| io_failure("read", path, &error))? {
        return Ok(StepOutcome::Unchanged);
    }
    let parent = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(parent).map_err(|error| io_failure("create", parent, &error))?;
    let temp_path = parent.join(format!(".yard.{}", std::process::id()));
    let result = copy_executable(&source, &temp_path).and_then(|()| fs::rename(&temp_path, path));
    if let Err(error) = result {
        // Remove the partial copy.
        let _ = fs::remove_file(&temp_path);
        return Err(io_failure("write", path, &error));
    }
    files::flush_directory(parent).map_err(|error| Failure::local(&error, /* fix */ ""))?;
    Ok(StepOutcome::Changed)
}

/// Whether the file at `path` exists, and has the same contents as the one at `source_path`.
pub(super) fn has_same_contents(source_path: &Path, path: &Path) -> io::Result<bool> {
    let mut installed = match File::open(path) {
        Ok(installed) => installed,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    let mut source = File::open(source_path)?;
    let source_metadata = source.metadata()?;
    let installed_metadata = installed.metadata()?;
    if (source_metadata.dev(), source_metadata.ino())
        == (installed_metadata.dev(), installed_metadata.ino())
    {
        return Ok(true);
    }
    if source_metadata.len() != installed_metadata.len() {
        return Ok(false);
    }
    let mut source_chunk = vec![0; CHUNK_BYTES];
    let mut installed_chunk = vec![0; CHUNK_BYTES];
    loop {
        let read_len = source.read(&mut source_chunk)?;
        if read_len == 0 {
            return Ok(true);
        }
        installed.read_exact(&mut installed_chunk[..read_len])?;
        if source_chunk[..read_len] != installed_chunk[..read_len] {
            return Ok(false);
        }
    }
}

fn copy_executable(mut source: &File, target_path: &Path) -> io::Result<()> {
    let mut target = File::create(target_path)?;
    io::copy(&mut source, &mut target)?;
    target.set_permissions(fs::Permissions::from_mode(EXECUTABLE_MODE))?;
    target.sync_all()
}
