//! Machines that are processes of this host, each with its own directory. The drivers `local` and
//! `qemu` use them.
//!
//! ```text
//! DATA/vms/account             identifies this set of machines
//! DATA/vms/CLUSTER/.NAME.lock  held during a call
//! DATA/vms/CLUSTER/NAME/       the driver's files, and:
//!   process                    the pid, start time and boot id of its process
//!   process.log                the stdout and stderr of that process
//!   spot                       marker: the exit of its process counts as a spot eviction
//!   created, deleting          markers: creation has finished, deletion has begun
//! ```
//!
//! A driver locks a machine, and then:
//!
//! - to **create** it, calls [`LockedVm::begin_create`], and if that returns true, writes its files
//!   and calls [`LockedVm::start`];
//! - to **delete** it, calls [`LockedVm::begin_delete`], cleans up, and calls [`LockedVm::remove`];
//! - to **reboot** it, calls [`LockedVm::check_created`], [`LockedVm::kill`] and
//!   [`LockedVm::start`].
//!
//! **Invariant.** A call can be cancelled or killed at any point, and repeated. A machine never has
//! two processes, and never a process without a directory.

mod process;
#[cfg(test)]
mod tests;

pub use process::Process;

use crate::driver::{ListedVm, VmKey, VmState};
use crate::error::{file_error, format_error_chain, invalid_request_error, transient_error};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_common::id::ClusterId;
use yard_core::provision::{CapacityType, ProviderError};
use yard_runtime::files::{self, DirectoryLock};

const VMS_DIRECTORY: &str = "vms";
const PROCESS_FILE: &str = "process";
const LOG_FILE: &str = "process.log";
const CREATED_MARKER: &str = "created";
const SPOT_MARKER: &str = "spot";
const DELETING_MARKER: &str = "deleting";
/// The size limit of the file `account`.
const ACCOUNT_NAME_BYTES_MAX: usize = 64;
/// How much of the end of a log is read.
const TAIL_BYTES_MAX: u64 = 64 * 1024;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The machines of one data directory. This module calls a machine a VM even if it is a plain
/// process.
#[derive(Clone, Debug)]
pub struct VmStore {
    root: PathBuf,
    account_name: String,
}

/// The lock on one machine. The machine need not exist. Other calls for it wait until this value is
/// dropped.
#[derive(Debug)]
pub struct LockedVm {
    directory: PathBuf,
    lock_path: PathBuf,
    lock_file: File,
}

/// The number of machines below a data directory. This function creates no files, so the directory
/// may belong to another Unix user.
///
/// # Errors
/// If a directory cannot be read.
pub fn count_machines(data_directory: &Path) -> Result<usize, ProviderError> {
    Ok(VmStore { root: data_directory.join(VMS_DIRECTORY), account_name: String::new() }
        .all_vm_keys()?
        .len())
}

impl VmStore {
    /// Opens or creates the machines' directory below a service's data directory.
    ///
    /// # Errors
    /// If it cannot be created, or other users can access it.
    pub fn open(data_directory: &Path) -> Result<VmStore, ProviderError> {
        let root = data_directory.join(VMS_DIRECTORY);
        files::ensure_private_directory(&root)
            .map_err(|error| invalid_request_error(format_error_chain(&error)))?;
        let path = root.join("account");
        if !exists(&path)? {
            let _lock = DirectoryLock::try_acquire(&root)
                .map_err(|error| transient_error(format_error_chain(&error)))?;
            if !exists(&path)? {
                write_private_file(
                    &path,
                    format!("directory-{:016x}", rand::random::<u64>()).as_bytes(),
                )?;
            }
        }
        let account = files::read_text(&path, ACCOUNT_NAME_BYTES_MAX)
            .map_err(|error| invalid_request_error(format_error_chain(&error)))?;
        Ok(VmStore { root, account_name: account })
    }

    /// A random name that identifies this set of machines, for
    /// [`crate::driver::Driver::account_name`].
    #[must_use]
    pub fn account_name(&self) -> String {
        self.account_name.clone()
    }

    /// Waits for exclusive access to a machine.
    ///
    /// # Errors
    /// If its name has an invalid length or character, or the lock file cannot be created.
    pub async fn lock(&self, key: &VmKey) -> Result<LockedVm, ProviderError> {
        let name = &*key.name;
        if !has_valid_length_and_characters(name) {
            return Err(invalid_request_error(format!(
                "invalid machine name {name:?}: not a DNS label"
            )));
        }
        let cluster_directory = self.root.join(key.cluster.to_string());
        create_directory(&cluster_directory)?;
        let lock_path = cluster_directory.join(format!(".{name}.lock"));
        loop {
            match try_lock(&lock_path).map_err(|error| file_error("lock", &lock_path, &error))? {
                Some(lock_file) => {
                    return Ok(LockedVm {
                        directory: cluster_directory.join(name),
                        lock_path,
                        lock_file,
                    });
                }
                None => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            }
        }
    }

    /// The machines of a cluster, sorted by name. No lock is taken, so a machine's state may be
    /// transitional.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let cluster_directory = self.root.join(cluster.to_string());
        let to_listed_vm = |name: String| {
            Ok(ListedVm {
                state: read_state(&cluster_directory.join(&name))?,
                name: name.into(),
                zone: None,
            })
        };
        subdirectories(&cluster_directory)?.into_iter().map(to_listed_vm).collect()
    }

    /// The keys of the machines of all clusters.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn all_vm_keys(&self) -> Result<Vec<VmKey>, ProviderError> {
        let mut keys = Vec::new();
        for cluster_text in subdirectories(&self.root)? {
            let Ok(cluster) = cluster_text.parse() else { continue };
            let names = subdirectories(&self.root.join(cluster_text))?.into_iter();
            keys.extend(names.map(|name| VmKey { cluster, name: name.into(), zone: None }));
        }
        Ok(keys)
    }
}

/// Each method fails if it cannot access `/proc` or one of the machine's files.
impl LockedVm {
    /// The machine's directory, which only the service's Unix user can enter.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The machine's state. An interrupted creation is `Failed` until the create call is repeated.
    pub fn state(&self) -> Result<VmState, ProviderError> {
        read_state(&self.directory)
    }

    /// The machine's process, if it is running.
    pub fn process(&self) -> Result<Option<Process>, ProviderError> {
        Process::find(&self.directory.join(PROCESS_FILE))
    }

    /// Creates the machine's directory. Returns false if the machine was already created or is
    /// being deleted: the caller then has nothing to do. Otherwise the machine has no process, and
    /// its directory may contain files of an interrupted call.
    pub async fn begin_create(&self) -> Result<bool, ProviderError> {
        if self.has_file(CREATED_MARKER)? || self.has_file(DELETING_MARKER)? {
            return Ok(false);
        }
        create_directory(&self.directory)?;
        // An interrupted call may have left a process. That process cannot be reused, because it
        // might never run its program: each process first waits for a go-ahead from its parent, and
        // exits if the parent dies before sending one.
        self.kill().await?;
        Ok(true)
    }

    /// If this is a spot machine, writes the marker that makes the exit of its process count as a
    /// spot eviction.
    pub fn record_capacity_type(&self, capacity_type: CapacityType) -> Result<(), ProviderError> {
        if capacity_type == CapacityType::Spot { self.write_file(SPOT_MARKER, b"") } else { Ok(()) }
    }

    /// Writes a private file in the machine's directory, atomically and durably.
    pub fn write_file(&self, name: &str, content: &[u8]) -> Result<(), ProviderError> {
        write_private_file(&self.directory.join(name), content)
    }

    /// Runs `command` in the machine's directory, and marks the machine as created. If the machine
    /// already has a process, returns that instead. The program must not daemonize.
    pub async fn start(&self, command: &[OsString]) -> Result<Process, ProviderError> {
        if let Some(process) = self.process()? {
            return Ok(process);
        }
        let path = self.directory.join(LOG_FILE);
        let log =
            OpenOptions::new().create(true).append(true).mode(files::PRIVATE_MODE).open(&path);
        let log = log.map_err(|error| file_error("open", &path, &error))?;
        let record_path = self.directory.join(PROCESS_FILE);
        let process = Process::start(command, &self.directory, log, &record_path).await?;
        self.write_file(CREATED_MARKER, b"")?;
        Ok(process)
    }

    /// Fails unless the machine was created and is not being deleted.
    pub fn check_created(&self) -> Result<(), ProviderError> {
        if self.has_file(CREATED_MARKER)? && !self.has_file(DELETING_MARKER)? {
            Ok(())
        } else {
            Err(invalid_request_error(format!(
                "there is no machine in {}",
                self.directory.display()
            )))
        }
    }

    /// Kills the machine's process group, and waits until its process has exited.
    pub async fn kill(&self) -> Result<(), ProviderError> {
        match self.process()? {
            Some(process) => process.kill().await,
            None => Ok(()),
        }
    }

    /// Marks the machine as being deleted, and kills its process. Returns false if the machine does
    /// not exist.
    pub async fn begin_delete(&self) -> Result<bool, ProviderError> {
        if !exists(&self.directory)? {
            return Ok(false);
        }
        // An empty marker needs no data block, so a machine can be deleted even if the disk is
        // full.
        let marker = self.directory.join(DELETING_MARKER);
        File::create(&marker).map_err(|error| file_error("create", &marker, &error))?;
        self.kill().await?;
        Ok(true)
    }

    /// Removes the machine's directory. Call it after [`LockedVm::begin_delete`].
    pub async fn remove(self) -> Result<(), ProviderError> {
        let remove_directory = |vm: &LockedVm| match fs::remove_dir_all(&vm.directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(file_error("remove", &vm.directory, &error))
            }
            _ => Ok(()),
        };
        self.run_blocking(remove_directory).await.map(drop)
    }

    /// Runs blocking work on another thread. That thread holds the lock until the work is done,
    /// even if the call is cancelled.
    pub async fn run_blocking(
        self,
        work: impl FnOnce(&LockedVm) -> Result<(), ProviderError> + Send + 'static,
    ) -> Result<LockedVm, ProviderError> {
        let join_handle = tokio::task::spawn_blocking(move || work(&self).map(|()| self));
        join_handle.await.map_err(|error| transient_error(error.to_string()))?
    }

    /// The end of the stdout and stderr of the machine's process.
    pub fn process_log(&self) -> Result<String, ProviderError> {
        self.read_tail(LOG_FILE)
    }

    /// Reads the last 64 KiB of a file in the machine's directory; empty if there is no such file.
    pub fn read_tail(&self, name: &str) -> Result<String, ProviderError> {
        let path = self.directory.join(name);
        let read = || {
            let mut file = File::open(&path)?;
            file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX)))?;
            let mut bytes = Vec::new();
            file.take(TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
            io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => text.map_err(|error| file_error("read", &path, &error)),
        }
    }

    fn has_file(&self, name: &str) -> Result<bool, ProviderError> {
        exists(&self.directory.join(name))
    }
}

impl Drop for LockedVm {
    fn drop(&mut self) {
        // A failure is harmless: the next call reuses a lock file that remains.
        let _ = fs::remove_file(&self.lock_path);
        // Closing the file might not unlock it: a child that was just forked shares the descriptor.
        let _ = self.lock_file.unlock();
    }
}

fn read_state(directory: &Path) -> Result<VmState, ProviderError> {
    Ok(if !exists(directory)? {
        VmState::NotFound
    } else if exists(&directory.join(DELETING_MARKER))? {
        VmState::Deleting
    } else if !exists(&directory.join(CREATED_MARKER))? {
        VmState::Failed(transient_error("the creation of the machine was interrupted"))
    } else if Process::find(&directory.join(PROCESS_FILE))?.is_some() {
        VmState::Running
    } else {
        VmState::Stopped { was_reclaimed: exists(&directory.join(SPOT_MARKER))? }
    })
}

/// Tries to lock a file. `None` means that the caller must try again.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let mut options = OpenOptions::new();
    let file = options.create(true).append(true).mode(files::PRIVATE_MODE).open(path)?;
    match file.try_lock() {
        // The previous holder of the lock removes the file, and a lock on a removed file does not
        // exclude later calls. So the lock counts only if the path still names this inode.
        Ok(()) => {
            let inode = file.metadata()?.ino();
            Ok(fs::metadata(path).is_ok_and(|metadata| metadata.ino() == inode).then_some(file))
        }
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Checks the length and the characters by the rules for a DNS label. However, a leading hyphen
/// must stay valid, because the `qemu` driver uses one in the name of its address lock.
fn has_valid_length_and_characters(name: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&name.len()) && name.bytes().all(is_valid)
}

/// The sorted names of the subdirectories that are valid as names of machines or clusters.
fn subdirectories(parent: &Path) -> Result<Vec<String>, ProviderError> {
    let list_error = |error| file_error("list", parent, &error);
    let entries = match fs::read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(list_error)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(list_error)?;
        let name = entry.file_name().into_string().ok();
        names.extend(
            name.filter(|name| has_valid_length_and_characters(name) && entry.path().is_dir()),
        );
    }
    names.sort();
    Ok(names)
}

fn create_directory(path: &Path) -> Result<(), ProviderError> {
    let result = DirBuilder::new().recursive(true).mode(0o700).create(path);
    result.map_err(|error| file_error("create", path, &error))
}

fn exists(path: &Path) -> Result<bool, ProviderError> {
    path.try_exists().map_err(|error| file_error("access", path, &error))
}

fn write_private_file(path: &Path, content: &[u8]) -> Result<(), ProviderError> {
    files::write_durably(path, content, files::PRIVATE_MODE).map_err(|error| {
        if error.is_disk_full() {
            crate::error::no_capacity_error(format_error_chain(&error))
        } else {
            transient_error(format_error_chain(&error))
        }
    })
}
