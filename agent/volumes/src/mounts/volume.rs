//! The process that mounts a volume, or lets go of it: `yard mount-volume`, with its order on
//! standard input. What is wrong it says on standard error.
//!
//! Whoever mounts or unmounts holds the lock of the volume, and lets it go with its life. A use is
//! written down before, so that nobody takes the directory away meanwhile. Whoever asks the server
//! holds none: it may hang.

use super::bind::Failure;
use super::force;
use super::kind::{self, Call};
use super::table::{self, Mounted};
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::{cgroup, process};
use yard_core::launch::MountSpec;

/// Mounts that may lie above each other, after clients that died.
const LAYERS_MAX: usize = 8;
/// The file that says what a volume is.
pub const WHAT: &str = "what";
/// What is told of a client's words.
const SAID_MAX: usize = 300;
/// What is kept of them.
const SAID_BYTES_MAX: u64 = 64 * 1024;
/// Between two looks whether a client is done.
const LOOK: Duration = Duration::from_millis(5);
/// How long whoever takes a mount away by force waits for others. They may hang with it.
const LOCK_MAX: Duration = Duration::from_secs(1);

/// What is to be done.
#[derive(Clone, Encode, Decode)]
pub struct Order {
    /// The directory of the volume.
    #[n(0)]
    pub directory: String,
    /// The assignment that uses it.
    #[n(1)]
    pub user: String,
    /// What to do with the volume.
    #[n(2)]
    pub task: Task,
}

/// An operation on a volume.
#[derive(Clone, Encode, Decode)]
pub enum Task {
    /// It is used, and mounted if it is not yet.
    #[n(0)]
    Mount(#[n(0)] Box<MountRequest>),
    /// It is not used any more, and unmounted with the last use.
    #[n(1)]
    LetGo {
        /// Without its server, which does not answer.
        #[n(0)]
        is_forced: bool,
    },
    /// Whether its server answers, and which room it tells of: a [`Capacity`] on standard output,
    /// if it is mounted.
    #[n(2)]
    Look,
    /// All that was written is handed to its server.
    #[n(3)]
    Flush,
}

/// Bytes of a volume, and how many of them are free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The total size in bytes.
    pub bytes: u64,
    /// The free space in bytes.
    pub free: u64,
}

impl Capacity {
    /// What a look wrote.
    pub fn read(text: &str) -> Option<Capacity> {
        let (bytes, free) = text.trim().split_once(' ')?;
        Some(Capacity { bytes: bytes.parse().ok()?, free: free.parse().ok()? })
    }
}

/// What is mounted, and for whom.
#[derive(Clone, Encode, Decode)]
pub struct MountRequest {
    /// The volume as the job specifies it.
    #[n(0)]
    pub spec: MountSpec,
    /// User and group of the job.
    #[n(1)]
    pub owner: (u32, u32),
    /// What its secret holds.
    #[n(2)]
    pub credentials: Option<String>,
    /// Control groups that clients live in: outside of the agent's unit, which they outlive.
    #[n(3)]
    pub groups: Vec<String>,
    /// Where a client may keep what its server does not have yet: on the disk of the agent.
    #[n(4)]
    #[cbor(default)]
    pub cache: String,
    /// The program of a custom volume.
    #[n(5)]
    pub program: Option<String>,
}

/// Runs it. The argument is how many seconds it may take: whoever waits for it may be killed.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    if let Some(seconds) = arguments.next().and_then(|text| text.parse().ok()) {
        end_within(Duration::from_secs(seconds));
    }
    let mut bytes = Vec::new();
    let read = io::stdin().read_to_end(&mut bytes).map_err(|error| error.to_string());
    let order = read.and_then(|_| minicbor::decode(&bytes).map_err(|error| error.to_string()));
    match order.map_err(Failure::from).and_then(|order: Order| order.carry_out()) {
        Ok(Some(Capacity { bytes, free })) => {
            println!("{bytes} {free}");
            ExitCode::SUCCESS
        }
        Ok(None) => ExitCode::SUCCESS,
        Err(Failure { why, is_of_job }) => {
            eprintln!("{why}");
            if is_of_job { ExitCode::from(EXIT_JOB_ERROR) } else { ExitCode::FAILURE }
        }
    }
}

/// Ends this process by then, and a client that has not gone into the background.
fn end_within(time: Duration) {
    let end = move || {
        std::thread::sleep(time);
        // All of our process group.
        process::send(0, nix::libc::SIGKILL);
    };
    // Without a thread it is ended by whoever waits for it.
    let _ = std::thread::Builder::new().name("yard-end".into()).spawn(end);
}

impl Order {
    pub(super) fn carry_out(&self) -> Result<Option<Capacity>, Failure> {
        let volume = Volume { directory: Path::new(&self.directory) };
        match &self.task {
            Task::Mount(wanted) => {
                let mounted = volume.mount(&self.user, wanted);
                if mounted.is_err() {
                    // What is half done goes, unless others use it.
                    let _ = volume.let_go(&self.user, false);
                }
                mounted.map(|()| None)
            }
            Task::LetGo { is_forced } => {
                volume.let_go(&self.user, *is_forced)?;
                Ok(None)
            }
            Task::Look => Ok(volume.ask()?),
            Task::Flush => {
                volume.flush()?;
                Ok(None)
            }
        }
    }
}

/// The directory of a volume.
#[derive(Clone, Copy)]
pub(super) struct Volume<'a> {
    directory: &'a Path,
}

impl<'a> Volume<'a> {
    #[cfg(test)]
    pub(super) fn at_directory(directory: &'a Path) -> Volume<'a> {
        Volume { directory }
    }

    /// Where it is mounted.
    pub(super) fn at(self) -> PathBuf {
        self.directory.join("at")
    }

    /// A file beside it.
    pub(super) fn file(self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a file that its client reads, for root alone. Returns its path.
    pub(super) fn write(self, name: &str, text: &str) -> Result<String, String> {
        let path = self.directory.join(name);
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.map_err(io_message("write", &path))?;
        Ok(path.to_string_lossy().into_owned())
    }

    fn mount(self, user: &str, wanted: &MountRequest) -> Result<(), Failure> {
        wanted.groups.iter().for_each(|at| drop(cgroup::enter(Path::new(at))));
        {
            let _all = self.lock_all()?;
            make_base(self.base())?;
            make_dir(self.directory).map_err(io_message("make", self.directory))?;
            for path in [self.at(), self.directory.join("uses")] {
                // Nobody looks at one that is there: its server may not answer.
                match DirBuilder::new().mode(0o700).create(&path) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                        return Err(io_message("make", &path)(error).into());
                    }
                    _ => {}
                }
            }
            self.write(&format!("uses/{user}"), &wanted.spec.target)?;
            self.describe(&wanted.spec)?;
        }
        let _own = self.lock()?;
        if self.is_mounted()? {
            // One whose client died is a mount that answers with an error.
            if self.probe().is_ok() {
                return Ok(());
            }
            self.unmount(true)?;
        }
        let call = kind::call(wanted, self)?;
        self.run(&call)?;
        let found = table::find(&self.at()).map_err(io_message("read", &self.at()))?;
        let options = found
            .ok_or_else(|| "the mount client reported success, but nothing is mounted".to_string())?
            .options;
        match ["nosuid", "nodev"].iter().find(|name| !options.iter().any(|one| one == *name)) {
            None => Ok(()),
            Some(name) => Err(format!(
                "{} mounted the volume without the required option {name}",
                call.program()
            )
            .into()),
        }
    }

    /// Runs the client of a volume, which goes on behind it where there is a daemon.
    fn run(self, call: &Call) -> Result<(), Failure> {
        let path = self.directory.join("said");
        self.write("said", "")?;
        // To its end, whoever else writes or shortens it.
        let said =
            OpenOptions::new().append(true).open(&path).map_err(io_message("open", &path))?;
        let errors = said.try_clone().map_err(io_message("open", &path))?;
        let mut command = Command::new(call.program());
        command.args(&call.start.words).env_clear();
        command.env("PATH", kind::PROGRAMS).env("LANG", "C.UTF-8").current_dir("/");
        // Whoever speaks of a cloud asks its machine for credentials, where there are none.
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.envs(call.start.variables.iter().map(|(name, value)| (name, value)));
        // A pipe would be open for as long as the daemon lives.
        command.stdin(Stdio::null()).stdout(said).stderr(errors);
        let failed = |error| format!("{}: {error}", call.program());
        let mut process = command.spawn().map_err(failed)?;
        // One that stays in the foreground is done when the mount answers.
        let is_done = loop {
            match process.try_wait().map_err(failed)? {
                // A custom one may do either.
                Some(status) => break status.success() && (!call.stays() || self.is_mounted()?),
                None if call.stays() && self.is_mounted()? && self.probe().is_ok() => break true,
                None => std::thread::sleep(LOOK),
            }
        };
        if is_done {
            return Ok(());
        }
        Err(call.failure(&fs::read_to_string(&path).unwrap_or_default()))
    }

    fn let_go(self, user: &str, is_forced: bool) -> Result<(), String> {
        if !self.directory.exists() {
            return Ok(());
        }
        let _own = match is_forced {
            true => self.lock_soon(),
            false => match self.lock() {
                // Somebody else has removed all of it meanwhile.
                Err(_) if !self.directory.exists() => return Ok(()),
                locked => Some(locked?),
            },
        };
        let _ = fs::remove_file(self.directory.join("uses").join(user));
        if self.is_used() {
            return Ok(());
        }
        self.unmount(is_forced)?;
        if !is_forced {
            // It may take a while, and nobody else mounts this one meanwhile.
            kind::remove_cache(self).map_err(io_message("remove the cache of", self.directory))?;
        }
        let _all = self.lock_all()?;
        // Somebody may have come meanwhile, and waits for the lock.
        if !self.is_used() && !self.is_mounted()? {
            self.remove().map_err(io_message("remove", self.directory))?;
        }
        Ok(())
    }

    /// What clients say for as long as they live must not fill the memory of all volumes.
    fn shorten_said(self) {
        let path = self.file("said");
        if fs::metadata(&path).is_ok_and(|file| file.len() > SAID_BYTES_MAX) {
            // It is for people, and the next look tries again.
            let _ = OpenOptions::new().write(true).open(&path).and_then(|file| file.set_len(0));
        }
    }

    /// Whether its client lives.
    fn probe(self) -> Result<(), String> {
        self.shorten_said();
        let found = nix::sys::statvfs::statvfs(&self.at());
        found.map(drop).map_err(|errno| format!("the volume is disconnected: {}", errno.desc()))
    }

    /// Asks its server for something. None: it is not mounted.
    fn ask(self) -> Result<Option<Capacity>, String> {
        let Some(mounted) = table::find(&self.at()).map_err(io_message("read", &self.at()))? else {
            return Ok(None);
        };
        match self.answer(&mounted) {
            // Somebody let go of it meanwhile.
            Err(_) if !self.is_mounted()? => Ok(None),
            answer => answer.map(Some).map_err(|error| away(error, &mounted)),
        }
    }

    fn answer(self, mounted: &Mounted) -> io::Result<Capacity> {
        let found = nix::sys::statvfs::statvfs(&self.at())?;
        // Many clients know their room by themselves, and nobody knows a name that is new.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let name = format!(".yard-look-{}-{now}", std::process::id());
        match fs::symlink_metadata(self.at().join(name)) {
            Err(error) if !is_answer(&error, mounted) => Err(error),
            _ => {
                let size = |blocks: u64| blocks.saturating_mul(found.fragment_size());
                Ok(Capacity { bytes: size(found.blocks()), free: size(found.blocks_available()) })
            }
        }
    }

    /// Writes down what it is, for those who watch it.
    fn describe(self, spec: &MountSpec) -> Result<(), String> {
        let path = self.directory.join(WHAT);
        let bytes = minicbor::to_vec(spec).expect("writing to memory does not fail");
        let (part, mut options) = (path.with_extension("part"), OpenOptions::new());
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&part);
        let written = file.and_then(|mut file| file.write_all(&bytes));
        written.and_then(|()| fs::rename(part, &path)).map_err(io_message("write", &path))
    }

    fn flush(self) -> Result<(), String> {
        if !self.is_mounted()? {
            return Err(
                "the volume was already unmounted because its server did not respond".into()
            );
        }
        let opened = File::open(self.at()).map_err(io_message("open", &self.at()))?;
        let synced = nix::unistd::syncfs(&opened);
        synced.map_err(|errno| io_message("write to", &self.at())(errno.into()))?;
        kind::flush(self);
        Ok(())
    }

    fn is_used(self) -> bool {
        let uses = fs::read_dir(self.directory.join("uses"));
        uses.is_ok_and(|mut uses| uses.next().is_some())
    }

    fn is_mounted(self) -> Result<bool, String> {
        Ok(table::find(&self.at()).map_err(io_message("read", &self.at()))?.is_some())
    }

    /// Takes away its files, each by its name: nothing is ever removed below a mount.
    fn remove(self) -> io::Result<()> {
        kind::remove_cache(self)?;
        fs::remove_dir(self.at())?;
        fs::remove_dir(self.directory.join("uses"))?;
        for entry in fs::read_dir(self.directory)? {
            fs::remove_file(entry?.path())?;
        }
        fs::remove_dir(self.directory)?;
        // With the last volume goes the place of all.
        if fs::read_dir(self.base())?.next().is_none() {
            // Our own lock is a file of it.
            umount2(self.base(), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
            fs::remove_dir(self.base())?;
            // Whoever waits for the lock finds that it is gone, and makes all of it anew.
            fs::remove_file(self.base().with_extension("lock"))?;
            let _ = self.base().parent().map(fs::remove_dir);
        }
        Ok(())
    }

    fn unmount(self, is_forced: bool) -> Result<(), String> {
        let at = self.at();
        for _ in 0..LAYERS_MAX {
            let Some(found) = table::find(&at).map_err(io_message("read", &at))? else {
                return Ok(());
            };
            if is_forced {
                force::detach(&at, &found, self.is_used())?;
                continue;
            }
            let done = match umount2(&at, MntFlags::UMOUNT_NOFOLLOW) {
                // Somebody looks into it: it goes with them.
                Err(Errno::EBUSY) => umount2(&at, MntFlags::MNT_DETACH),
                done => done,
            };
            done.map_err(|errno| io_message("unmount", &at)(errno.into()))?;
        }
        Err(format!("cannot unmount {}: too many stacked mounts", at.display()))
    }

    /// The place of all volumes.
    fn base(self) -> &'a Path {
        self.directory.parent().unwrap_or(self.directory)
    }

    /// Held by whoever mounts it, looks whether it is there, or unmounts it.
    fn lock(self) -> Result<File, String> {
        let path = self.directory.join("lock");
        lock(&path).map_err(io_message("lock", &path))
    }

    /// The same, unless somebody hangs with it. Otherwise what is taken away might be what another
    /// one has just found there.
    fn lock_soon(self) -> Option<File> {
        let (path, end) = (self.directory.join("lock"), Instant::now() + LOCK_MAX);
        loop {
            let file = open_lock(&path).ok()?;
            match file.try_lock() {
                Ok(()) if is_there(&path, &file) => return Some(file),
                _ if Instant::now() > end => return None,
                _ => std::thread::sleep(LOOK),
            }
        }
    }

    /// Held for a moment, by whoever makes or removes directories.
    fn lock_all(self) -> Result<File, String> {
        let path = self.base().with_extension("lock");
        loop {
            path.parent().map_or(Ok(()), make_dir).map_err(io_message("make", &path))?;
            match lock(&path) {
                // Whoever had the last volume has removed the directory meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                locked => return locked.map_err(io_message("lock", &path)),
            }
        }
    }
}

/// Whether this comes from a server that is well: root may be nobody there.
fn is_answer(error: &io::Error, mounted: &Mounted) -> bool {
    match error.kind() {
        io::ErrorKind::NotFound => true,
        io::ErrorKind::PermissionDenied => !mounted.is_of_user(),
        _ => false,
    }
}

/// What is wrong with a volume, as it is read behind its source.
fn away(error: io::Error, mounted: &Mounted) -> String {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOTCONN | Errno::ECONNABORTED) => "has lost its client".into(),
        Some(Errno::ESTALE) => "has a stale file handle".into(),
        Some(Errno::EACCES | Errno::EPERM) if mounted.is_of_user() => {
            "refuses its credentials".into()
        }
        Some(Errno::ETIMEDOUT | Errno::EHOSTDOWN | Errno::EHOSTUNREACH) => "does not answer".into(),
        Some(errno) => format!("fails: {}", errno.desc()),
        None => format!("fails: {error}"),
    }
}

/// Makes the place of all volumes: a file system in memory. What is unmounted there is unmounted in
/// the namespaces of all jobs, which would keep it otherwise.
fn make_base(at: &Path) -> Result<(), String> {
    make_dir(at).map_err(io_message("make", at))?;
    if table::find(at).map_err(io_message("read", at))?.is_some() {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let options = Some("mode=0700,size=16m");
    let made = mount(Some("tmpfs"), at, Some("tmpfs"), flags, options);
    const NONE: Option<&str> = None;
    let made = made.and_then(|()| mount(NONE, at, NONE, MsFlags::MS_SHARED, NONE));
    made.map_err(|errno| io_message("mount", at)(errno.into()))
}

fn make_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Waits for the lock of a file that others may remove.
fn lock(path: &Path) -> io::Result<File> {
    loop {
        let file = open_lock(path)?;
        file.lock()?;
        if is_there(path, &file) {
            return Ok(file);
        }
    }
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Whether a file is still the one of this name.
fn is_there(path: &Path, file: &File) -> bool {
    let inode = |found: io::Result<fs::Metadata>| found.map(|found| found.ino()).ok();
    inode(file.metadata()).is_some_and(|own| inode(fs::metadata(path)) == Some(own))
}

/// The last lines that a client wrote, as they may be shown: the cause stands before the last, as a
/// rule.
pub(super) fn last_words(said: &str) -> String {
    let tells = |line: &&str| {
        !line.is_empty() && !line.contains("[INF]") && !line.starts_with("Refer to the ")
    };
    let lines: Vec<&str> = said.lines().map(|line| untimed(line.trim())).filter(tells).collect();
    let last = without_queries(&lines[lines.len().saturating_sub(2)..].join("; "));
    let shown: String = last.chars().filter(|c| !c.is_control()).take(SAID_MAX).collect();
    if shown.is_empty() { "failed without any output".into() } else { shown }
}

/// A text without what stands behind `?` in addresses: it may be a token.
fn without_queries(text: &str) -> String {
    let mut is_query = false;
    let shown = text.chars().filter(|c| {
        is_query &= !c.is_whitespace() && !"\"'".contains(*c);
        let is_shown = !is_query;
        is_query |= *c == '?';
        is_shown
    });
    shown.collect()
}

/// A line without the time that some begin with.
fn untimed(line: &str) -> &str {
    let time = |c: char| c.is_ascii_digit() || "/:. ".contains(c);
    if line.as_bytes().get(4) == Some(&b'/') { line.trim_start_matches(time) } else { line }
}

pub(super) fn io_message(what: &'static str, path: &Path) -> impl Fn(io::Error) -> String {
    let path = path.to_path_buf();
    move |error| format!("cannot {what} {}: {error}", path.display())
}
