//! `yard mount-volume`, the helper process that mounts, probes, flushes or releases a volume, or
//! reloads its secret. It reads its request from stdin, and writes errors to stderr. A volume's
//! *client* is the program that mounts it, such as `s3fs`.
//!
//! A *consumer* is an assignment or temporary mount that uses the volume. Each consumer has a file
//! in [`CONSUMERS_DIR`].
//!
//! A helper holds the volume's lock while it mounts or unmounts the volume, or reloads its secret.
//! The kernel releases the lock if the helper is killed. A mounting helper records its consumer
//! before it takes the lock, so that no other helper removes the volume's directory meanwhile.
//! Probes and flushes hold no lock, since they may hang.

use super::bind::MountFailure;
use super::client_log::{self, CLIENT_LOG_FILE};
use super::client_record::{CLIENT_RECORD_FILE, ClientRecord};
use super::force_unmount;
use super::kind::{self, PreparedClient};
use super::mount_table::{self, MountEntry};
use crate::proxy::Proxy;
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::{cgroup, process};
use yard_core::launch::MountSpec;

/// The limit on mounts stacked on one mount point. Dead clients may leave such stacks behind.
const STACKED_MOUNTS_MAX: usize = 8;
/// The mount point in a volume's directory. Its name is stored on disk, and cannot change.
pub const MOUNT_POINT_DIR: &str = "at";
/// The subdirectory of a volume's directory that has one file for each consumer. Its name cannot
/// change.
pub const CONSUMERS_DIR: &str = "uses";
/// The file in a volume's directory that holds the volume's spec. Its name cannot change.
pub const SPEC_FILE: &str = "what";
/// The phrase that describes a volume whose server does not respond.
pub const PROBLEM_UNRESPONSIVE: &str = "does not answer";
/// The phrase that describes a volume whose server rejects its credentials.
pub(super) const PROBLEM_CREDENTIALS_REJECTED: &str = "refuses its credentials";
/// How often to check whether a client has mounted its volume, or whether a lock is free.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a forced unmount waits for the volume's lock, whose holder may hang.
const FORCED_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the helper.
#[derive(Clone, Encode, Decode)]
pub struct HelperRequest {
    /// The directory of the volume.
    #[n(0)]
    pub directory: String,
    /// The consumer that uses the volume: an assignment's tag, such as `57-0`, or the name of a
    /// temporary mount. Only `Mount` and `Release` need it.
    #[n(1)]
    pub consumer: String,
    /// What to do with the volume.
    #[n(2)]
    pub operation: VolumeOperation,
}

/// An operation on a volume.
#[derive(Clone, Encode, Decode)]
pub enum VolumeOperation {
    /// Records the consumer, and mounts the volume if it is not mounted yet.
    #[n(0)]
    Mount(#[n(0)] Box<MountRequest>),
    /// Removes the consumer, and unmounts the volume if that was the last one.
    #[n(1)]
    Release {
        /// Whether to unmount without contacting the server, because it does not respond.
        #[n(0)]
        is_forced: bool,
    },
    /// Checks that the server responds. Prints a [`Capacity`] to stdout if the volume is mounted.
    #[n(2)]
    Probe,
    /// Flushes all writes to the server.
    #[n(3)]
    Flush,
    /// Passes a new value of the volume's secret to the client.
    #[n(4)]
    ReloadSecret(#[n(0)] String),
}

/// The size of a volume and its free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The total size.
    pub total_bytes: u64,
    /// The free space.
    pub free_bytes: u64,
}

impl Capacity {
    /// Parses the output of a probe.
    pub fn parse(text: &str) -> Option<Capacity> {
        let (total_bytes, free_bytes) = text.trim().split_once(' ')?;
        Some(Capacity {
            total_bytes: total_bytes.parse().ok()?,
            free_bytes: free_bytes.parse().ok()?,
        })
    }
}

/// The volume to mount, and the Unix user to mount it for.
#[derive(Clone, Encode, Decode)]
pub struct MountRequest {
    /// The volume as the job specifies it.
    #[n(0)]
    pub spec: MountSpec,
    /// The uid and gid of the job's user.
    #[n(1)]
    pub owner: (u32, u32),
    /// The value of the volume's secret.
    #[n(2)]
    pub credentials: Option<String>,
    /// The directories of the cgroups for the client. They are outside the agent's systemd unit, so
    /// that the client outlives the agent.
    #[n(3)]
    pub cgroup_dirs: Vec<String>,
    /// The path of the client's write-back cache on the agent's disk, without the timestamp that
    /// the helper appends.
    #[n(4)]
    #[cbor(default)]
    pub cache_prefix: String,
    /// The program of a custom volume.
    #[n(5)]
    pub custom_program: Option<String>,
    /// The node's proxy for buckets.
    #[n(6)]
    pub proxy: Option<Proxy>,
}

/// The entry point of `yard mount-volume`. The helper enforces the time limit itself, in case the
/// agent dies.
#[must_use]
pub fn main(time_limit_s: u64) -> ExitCode {
    kill_own_group_after(Duration::from_secs(time_limit_s));
    let mut request_bytes = Vec::new();
    let read_result =
        io::stdin().read_to_end(&mut request_bytes).map_err(|error| error.to_string());
    let request = read_result
        .and_then(|_| minicbor::decode(&request_bytes).map_err(|error| error.to_string()));
    match request.map_err(MountFailure::from).and_then(|request: HelperRequest| request.execute()) {
        Ok(Some(Capacity { total_bytes, free_bytes })) => {
            println!("{total_bytes} {free_bytes}");
            ExitCode::SUCCESS
        }
        Ok(None) => ExitCode::SUCCESS,
        Err(MountFailure { reason, is_job_fault }) => {
            eprintln!("{reason}");
            if is_job_fault { ExitCode::from(EXIT_JOB_ERROR) } else { ExitCode::FAILURE }
        }
    }
}

/// Kills this process's group after `delay`. The group includes a client that has not daemonized.
fn kill_own_group_after(delay: Duration) {
    let kill_group = move || {
        std::thread::sleep(delay);
        // Pid 0 addresses the caller's own process group.
        process::send_signal(0, nix::libc::SIGKILL);
    };
    // If the thread cannot be spawned, the agent's own timeout still applies.
    let _ = std::thread::Builder::new().name("yard-end".into()).spawn(kill_group);
}

impl HelperRequest {
    pub(super) fn execute(&self) -> Result<Option<Capacity>, MountFailure> {
        let volume = VolumeDirectory { directory: Path::new(&self.directory) };
        match &self.operation {
            VolumeOperation::Mount(request) => {
                let mount_result = volume.mount(&self.consumer, request);
                if mount_result.is_err() {
                    // Clean up the partial mount, unless the volume has other consumers.
                    let is_forced = false;
                    let _ = volume.release(&self.consumer, is_forced);
                }
                mount_result.map(|()| None)
            }
            VolumeOperation::Release { is_forced } => {
                volume.release(&self.consumer, *is_forced)?;
                Ok(None)
            }
            VolumeOperation::Probe => Ok(volume.probe()?),
            VolumeOperation::Flush => {
                volume.flush()?;
                Ok(None)
            }
            VolumeOperation::ReloadSecret(secret) => volume.reload_secret(secret).map(|()| None),
        }
    }
}

/// The directory of a volume, with its mount point, its consumers and the files of its client.
#[derive(Clone, Copy)]
pub(super) struct VolumeDirectory<'a> {
    directory: &'a Path,
}

impl<'a> VolumeDirectory<'a> {
    #[cfg(test)]
    pub(super) fn new(directory: &'a Path) -> VolumeDirectory<'a> {
        VolumeDirectory { directory }
    }

    /// The path at which the volume is mounted.
    pub(super) fn mount_point(self) -> PathBuf {
        self.directory.join(MOUNT_POINT_DIR)
    }

    /// The path of a file in the volume's directory, next to the mount point.
    pub(super) fn file_path(self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a file that only root can read into the volume's directory. Returns its path.
    pub(super) fn write_file(self, name: &str, text: &str) -> Result<String, String> {
        let path = self.directory.join(name);
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&path);
        let write_result = file.and_then(|mut file| file.write_all(text.as_bytes()));
        write_result.map_err(io_error_formatter("write", &path))?;
        Ok(path.to_string_lossy().into_owned())
    }

    /// Like [`VolumeDirectory::write_file`], but atomically, for a file that another process may be
    /// reading.
    pub(super) fn replace_file(
        self,
        name: &str,
        bytes: impl AsRef<[u8]>,
    ) -> Result<String, String> {
        let path = self.file_path(name);
        let temp_path = self.file_path(&format!("{name}.part"));
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path);
        let write_result = file.and_then(|mut file| file.write_all(bytes.as_ref()));
        write_result
            .and_then(|()| fs::rename(temp_path, &path))
            .map_err(io_error_formatter("write", &path))?;
        Ok(path.to_string_lossy().into_owned())
    }

    fn mount(self, consumer: &str, request: &MountRequest) -> Result<(), MountFailure> {
        for cgroup_path in &request.cgroup_dirs {
            drop(cgroup::enter(Path::new(cgroup_path)));
        }
        let is_new_consumer = !self.file_path(&format!("{CONSUMERS_DIR}/{consumer}")).exists();
        {
            let _base_lock = self.lock_base_dir()?;
            create_base_dir(self.base_dir())?;
            create_private_dir(self.directory)
                .map_err(io_error_formatter("make", self.directory))?;
            for path in [self.mount_point(), self.directory.join(CONSUMERS_DIR)] {
                // Do not stat an existing mount point: its server may hang.
                match DirBuilder::new().mode(0o700).create(&path) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                        return Err(io_error_formatter("make", &path)(error).into());
                    }
                    _ => {}
                }
            }
            self.write_file(&format!("{CONSUMERS_DIR}/{consumer}"), &request.spec.target)?;
            let spec_bytes =
                minicbor::to_vec(&request.spec).expect("writing to memory does not fail");
            self.replace_file(SPEC_FILE, spec_bytes)?;
        }
        let _volume_lock = self.lock()?;
        if self.is_mounted()? {
            // A mount whose client has died fails every call, and must be replaced.
            if self.check_client_alive().is_ok() {
                if is_new_consumer {
                    self.record_log_start_offset(consumer)?;
                    kind::clear_directory_cache(self);
                }
                return Ok(());
            }
            let is_forced = true;
            self.unmount(is_forced)?;
        }
        let client = kind::prepare_client(request, self)?;
        let pid = self.start_client(&client)?;
        self.replace_file(CLIENT_RECORD_FILE, client.to_record(request, pid).to_bytes())?;
        self.record_log_start_offset(consumer)?;
        let entry = self.find_mount()?.ok_or_else(|| {
            "the mount client reported success, but nothing is mounted".to_string()
        })?;
        let has_option = |name: &str| entry.options.iter().any(|option| option == name);
        let missing_option = ["nosuid", "nodev"].into_iter().find(|name| !has_option(name));
        match missing_option {
            None => Ok(()),
            Some(name) => Err(format!(
                "{} mounted the volume without the required option {name}",
                client.program()
            )
            .into()),
        }
    }

    /// Records the current length of the client's log as the offset at which to start reading it
    /// for `consumer`. Earlier errors do not concern that consumer.
    fn record_log_start_offset(self, consumer: &str) -> Result<(), String> {
        let log_len =
            fs::metadata(self.file_path(CLIENT_LOG_FILE)).map_or(0, |metadata| metadata.len());
        let path = client_log::start_offset_file(self.directory, consumer);
        fs::write(&path, log_len.to_string()).map_err(io_error_formatter("write", &path))
    }

    /// Reads the record of the volume's client.
    pub(super) fn client_record(self) -> Option<ClientRecord> {
        ClientRecord::read(self.directory)
    }

    /// Passes a new secret to the client. The lock prevents writes to a directory that is being
    /// removed.
    fn reload_secret(self, secret: &str) -> Result<(), MountFailure> {
        let _volume_lock = self.lock()?;
        let unsupported_message = || "the client cannot reload it".to_string();
        let record = self.client_record().ok_or_else(unsupported_message)?;
        let reload_method =
            kind::find_reload_method(&record, secret).ok_or_else(unsupported_message)?;
        let request = MountRequest { credentials: Some(secret.into()), ..record.request.clone() };
        (reload_method.apply)(&record, &request, self)?;
        self.replace_file(CLIENT_RECORD_FILE, ClientRecord { request, ..record }.to_bytes())?;
        Ok(())
    }

    /// Starts the client, and waits until the volume is mounted. Returns the client's process id.
    fn start_client(self, client: &PreparedClient) -> Result<u32, MountFailure> {
        let log_path = self.file_path(CLIENT_LOG_FILE);
        // Append to the log: if this client replaces a dead one, the offsets that other consumers
        // have recorded must stay valid.
        let start_offset = fs::metadata(&log_path).map_or(0, |metadata| metadata.len());
        let log = OpenOptions::new().append(true).create(true).mode(0o600).open(&log_path);
        let log = log.map_err(io_error_formatter("open", &log_path))?;
        let stderr_log = log.try_clone().map_err(io_error_formatter("open", &log_path))?;
        let mut command = kind::client_command(
            client.program(),
            &client.invocation.args,
            &client.invocation.variables,
        );
        // Log to a file: a pipe would stay open for as long as the client's daemon runs.
        command.stdout(log).stderr(stderr_log);
        let to_message = |error| format!("{}: {error}", client.program());
        let mut client_process = command.spawn().map_err(to_message)?;
        // Wait until the client exits or, if it stays in the foreground, until its mount responds.
        let is_ready = loop {
            match client_process.try_wait().map_err(to_message)? {
                // The status alone proves nothing: `mount.glusterfs` succeeds if its daemon has
                // already failed and unmounted the volume.
                Some(status) => break status.success() && self.is_mounted()?,
                None if client.may_stay_in_foreground()
                    && self.is_mounted()?
                    && self.check_client_alive().is_ok() =>
                {
                    break true;
                }
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        if is_ready {
            return Ok(client_process.id());
        }
        Err(client.explain_failure(&client_log::read_from_offset(self.directory, start_offset)))
    }

    /// Removes a consumer. After the last one, unmounts the volume and removes its directory.
    fn release(self, consumer: &str, is_forced: bool) -> Result<(), String> {
        if !self.directory.exists() {
            return Ok(());
        }
        let _volume_lock = if is_forced {
            self.lock_with_timeout()
        } else {
            match self.lock() {
                // Another helper has removed the volume meanwhile.
                Err(_) if !self.directory.exists() => return Ok(()),
                lock_result => Some(lock_result?),
            }
        };
        let _ = fs::remove_file(self.directory.join(CONSUMERS_DIR).join(consumer));
        let _ = fs::remove_file(client_log::start_offset_file(self.directory, consumer));
        if self.has_consumers() {
            return Ok(());
        }
        self.unmount(is_forced)?;
        if !is_forced {
            // This may take long, so do it while only this volume is locked.
            kind::remove_cache(self)
                .map_err(io_error_formatter("remove the cache of", self.directory))?;
        }
        let _base_lock = self.lock_base_dir()?;
        // Another helper may have recorded a consumer meanwhile, and be waiting for the volume's
        // lock.
        if !self.has_consumers() && !self.is_mounted()? {
            self.remove_directory().map_err(io_error_formatter("remove", self.directory))?;
        }
        Ok(())
    }

    /// Checks that the mount's client is alive. The server may still be unreachable: see
    /// `query_server`.
    fn check_client_alive(self) -> Result<(), String> {
        let stats = nix::sys::statvfs::statvfs(&self.mount_point());
        stats.map(drop).map_err(|errno| format!("the volume is disconnected: {}", errno.desc()))
    }

    /// Checks that the server responds, and trims the client's log. Returns `None` if the volume is
    /// not mounted.
    fn probe(self) -> Result<Option<Capacity>, String> {
        let Some(entry) = self.find_mount()? else { return Ok(None) };
        client_log::trim_log(self.directory);
        match self.query_server(&entry) {
            // The volume was unmounted meanwhile.
            Err(_) if !self.is_mounted()? => Ok(None),
            result => result.map(Some),
        }
    }

    fn query_server(self, entry: &MountEntry) -> Result<Capacity, String> {
        let stats = nix::sys::statvfs::statvfs(&self.mount_point());
        let stats = stats.map_err(|errno| describe_problem(errno.into(), entry))?;
        // Many clients answer `statvfs` without contacting their server, so send a real request
        // too.
        match self.client_record().filter(|record| record.server_check_args.is_some()) {
            Some(record) => kind::probe_server(&record)?,
            None => self.look_up_uncached_name(entry)?,
        }
        let to_bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
        Ok(Capacity {
            total_bytes: to_bytes(stats.blocks()),
            free_bytes: to_bytes(stats.blocks_available()),
        })
    }

    /// Checks the server by looking up a unique file name, which no client can have cached.
    fn look_up_uncached_name(self, entry: &MountEntry) -> Result<(), String> {
        let now_wall_ns =
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let name = format!(".yard-look-{}-{now_wall_ns}", std::process::id());
        match fs::symlink_metadata(self.mount_point().join(name)) {
            // If the server answers with status 403, s3fs reports the unknown name as an existing
            // file.
            Ok(_) if entry.fs_type == "fuse.s3fs" => Err(PROBLEM_CREDENTIALS_REJECTED.into()),
            Err(error) if !is_healthy_response(&error, entry) => {
                Err(describe_problem(error, entry))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn flush(self) -> Result<(), String> {
        if !self.is_mounted()? {
            return Err(
                "the volume was already unmounted because its server did not respond".into()
            );
        }
        let mount_dir = File::open(self.mount_point())
            .map_err(io_error_formatter("open", &self.mount_point()))?;
        let sync_result = nix::unistd::syncfs(&mount_dir);
        sync_result
            .map_err(|errno| io_error_formatter("write to", &self.mount_point())(errno.into()))?;
        kind::wait_for_uploads(self);
        Ok(())
    }

    fn has_consumers(self) -> bool {
        let consumer_files = fs::read_dir(self.directory.join(CONSUMERS_DIR));
        consumer_files.is_ok_and(|mut consumer_files| consumer_files.next().is_some())
    }

    fn is_mounted(self) -> Result<bool, String> {
        Ok(self.find_mount()?.is_some())
    }

    /// The topmost mount at the volume's mount point.
    fn find_mount(self) -> Result<Option<MountEntry>, String> {
        mount_table::find(&self.mount_point())
            .map_err(io_error_formatter("read", &self.mount_point()))
    }

    /// Deletes the volume's files one by one, so that nothing is ever deleted inside a mount.
    fn remove_directory(self) -> io::Result<()> {
        kind::remove_cache(self)?;
        fs::remove_dir(self.mount_point())?;
        fs::remove_dir(self.directory.join(CONSUMERS_DIR))?;
        for entry in fs::read_dir(self.directory)? {
            fs::remove_file(entry?.path())?;
        }
        fs::remove_dir(self.directory)?;
        // After the last volume, remove the base directory too.
        if fs::read_dir(self.base_dir())?.next().is_none() {
            // Detach lazily, since this process still has its lock file open there.
            umount2(self.base_dir(), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
            fs::remove_dir(self.base_dir())?;
            // A helper that waits for the base directory's lock notices the removal of the lock
            // file, and creates everything again.
            fs::remove_file(self.base_dir().with_extension("lock"))?;
            let _ = self.base_dir().parent().map(fs::remove_dir);
        }
        Ok(())
    }

    fn unmount(self, is_forced: bool) -> Result<(), String> {
        let mount_point = self.mount_point();
        for _ in 0..STACKED_MOUNTS_MAX {
            let Some(entry) = self.find_mount()? else { return Ok(()) };
            if is_forced {
                force_unmount::detach(&mount_point, &entry, self.has_consumers())?;
                continue;
            }
            let result = match umount2(&mount_point, MntFlags::UMOUNT_NOFOLLOW) {
                // A process is using the mount. A detached mount disappears when its last file is
                // closed.
                Err(Errno::EBUSY) => umount2(&mount_point, MntFlags::MNT_DETACH),
                result => result,
            };
            result.map_err(|errno| io_error_formatter("unmount", &mount_point)(errno.into()))?;
        }
        Err(format!("cannot unmount {}: too many stacked mounts", mount_point.display()))
    }

    /// The *base directory*: the parent of all volume directories.
    fn base_dir(self) -> &'a Path {
        self.directory.parent().unwrap_or(self.directory)
    }

    /// Takes the volume's lock, which guards mounting, unmounting and the check for an existing
    /// mount.
    fn lock(self) -> Result<File, String> {
        let path = self.directory.join("lock");
        lock_file(&path).map_err(io_error_formatter("lock", &path))
    }

    /// Takes the volume's lock; returns `None` if it is not free within [`FORCED_LOCK_TIMEOUT`].
    /// Even a forced unmount tries to take the lock, since it might otherwise remove a mount that
    /// another helper has just decided to use.
    fn lock_with_timeout(self) -> Option<File> {
        let path = self.directory.join("lock");
        let deadline = Instant::now() + FORCED_LOCK_TIMEOUT;
        loop {
            let file = open_lock_file(&path).ok()?;
            match file.try_lock() {
                Ok(()) if is_same_file(&path, &file) => return Some(file),
                _ if Instant::now() > deadline => return None,
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Takes the lock of the base directory, which is held briefly to create or remove directories.
    fn lock_base_dir(self) -> Result<File, String> {
        let path = self.base_dir().with_extension("lock");
        loop {
            path.parent()
                .map_or(Ok(()), create_private_dir)
                .map_err(io_error_formatter("make", &path))?;
            match lock_file(&path) {
                // The helper that released the last volume has removed the directory meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                lock_result => return lock_result.map_err(io_error_formatter("lock", &path)),
            }
        }
    }
}

/// Whether a lookup error is a normal response of a healthy server. A permission error can be one,
/// since a server may map root to an unprivileged user (`root_squash`). The exception is a
/// single-user mount, which accesses all files with one identity on the server. There, a permission
/// error means that the credentials are wrong.
fn is_healthy_response(error: &io::Error, entry: &MountEntry) -> bool {
    match error.kind() {
        io::ErrorKind::NotFound => true,
        io::ErrorKind::PermissionDenied => !entry.is_single_user(),
        _ => false,
    }
}

/// Describes a volume's problem, as a phrase that follows the name of the volume's source in a
/// message.
fn describe_problem(error: io::Error, entry: &MountEntry) -> String {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOTCONN | Errno::ECONNABORTED) => "has lost its client".into(),
        Some(Errno::ESTALE) => "has a stale file handle".into(),
        Some(Errno::EACCES | Errno::EPERM) if entry.is_single_user() => {
            PROBLEM_CREDENTIALS_REJECTED.into()
        }
        Some(Errno::ETIMEDOUT | Errno::EHOSTDOWN | Errno::EHOSTUNREACH) => {
            PROBLEM_UNRESPONSIVE.into()
        }
        Some(errno) => format!("fails: {}", errno.desc()),
        None => format!("fails: {error}"),
    }
}

/// Creates the base directory of all volumes: a tmpfs with shared propagation. An unmount there
/// then propagates to the mount namespaces of all jobs, which would otherwise keep the mount.
fn create_base_dir(base_dir: &Path) -> Result<(), String> {
    create_private_dir(base_dir).map_err(io_error_formatter("make", base_dir))?;
    if mount_table::find(base_dir).map_err(io_error_formatter("read", base_dir))?.is_some() {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let options = Some("mode=0700,size=16m");
    let result = mount(Some("tmpfs"), base_dir, Some("tmpfs"), flags, options);
    const NONE: Option<&str> = None;
    let result = result.and_then(|()| mount(NONE, base_dir, NONE, MsFlags::MS_SHARED, NONE));
    result.map_err(|errno| io_error_formatter("mount", base_dir)(errno.into()))
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Waits for the lock of a file. Retries if another helper has removed the file meanwhile.
fn lock_file(path: &Path) -> io::Result<File> {
    loop {
        let file = open_lock_file(path)?;
        file.lock()?;
        if is_same_file(path, &file) {
            return Ok(file);
        }
    }
}

fn open_lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Whether `path` still refers to the open file.
fn is_same_file(path: &Path, file: &File) -> bool {
    let inode = |metadata: io::Result<fs::Metadata>| metadata.map(|metadata| metadata.ino()).ok();
    inode(file.metadata()).is_some_and(|open_inode| inode(fs::metadata(path)) == Some(open_inode))
}

/// Returns a function that turns an I/O error into the message `cannot <action> <path>: <error>`.
pub(super) fn io_error_formatter(
    action: &'static str,
    path: &Path,
) -> impl Fn(io::Error) -> String {
    let path = path.to_path_buf();
    move |error| format!("cannot {action} {}: {error}", path.display())
}
