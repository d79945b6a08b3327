//! `yard bind-volumes`: bind-mounts volumes and directories of the node into the mount namespace of
//! a job. It reads the list of mounts from standard input.
//!
//! **Invariants:** it is root's, and nothing of the job has run yet. What a job names is opened as
//! its user, so that a directory in a private place stays private, and is bound as it was opened,
//! never by its path. No link leads to the place where something appears.

use super::table;
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, mkdirat, umask};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{Gid, setgroups};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Component, Path};
use std::process::ExitCode;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_sys::{Disguise, JobMounts};

/// Where root makes directories that are not there, for something to appear in.
const PLACES: [&str; 2] = ["/mnt", "/data"];
/// Another directory, and never a link to one.
const DIRECTORY: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// All that a job has mounted.
#[derive(Debug, PartialEq, Encode, Decode)]
pub struct Binds {
    /// User and group of the job.
    #[n(0)]
    pub owner: (u32, u32),
    /// All groups of the user.
    #[n(1)]
    pub groups: Vec<u32>,
    /// The directory below which relative places are.
    #[n(2)]
    pub scratch: String,
    /// A directory before what lies below it.
    #[n(3)]
    pub all: Vec<Bind>,
}

/// One directory that a job finds at another place.
#[derive(Debug, PartialEq, Encode, Decode)]
pub struct Bind {
    /// What is mounted.
    #[n(0)]
    pub source: Source,
    /// A directory below the source.
    #[n(1)]
    pub sub: Option<String>,
    /// Where it appears; relative: below the scratch directory.
    #[n(2)]
    pub target: String,
    /// Whether the job may only read it.
    #[n(3)]
    pub read_only: bool,
}

/// The source of a bind mount.
#[derive(Debug, PartialEq, Encode, Decode)]
pub enum Source {
    /// A volume, by its directory on this node.
    #[n(0)]
    Volume(#[n(0)] String),
    /// A directory of this node.
    #[n(1)]
    Local(#[n(0)] String),
    /// Memory, which the job has for itself: so many bytes of it.
    #[n(2)]
    Memory(#[n(0)] Option<String>),
}

/// Why something is not mounted, or not shown.
#[derive(Debug)]
pub struct Failure {
    /// The message for the user.
    pub why: String,
    /// Whether the job or its volume is to blame, and not the node or a server: no other node would
    /// do.
    pub is_of_job: bool,
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure { why, is_of_job: false }
    }
}

impl Failure {
    /// What the job names cannot be opened.
    fn open(what: &str, errno: Errno) -> Failure {
        let of_job = [Errno::ENOENT, Errno::ENOTDIR, Errno::ELOOP, Errno::EACCES, Errno::EXDEV];
        Failure { why: format!("{what}: {}", errno.desc()), is_of_job: of_job.contains(&errno) }
    }
}

/// Runs it.
#[must_use]
pub fn main() -> ExitCode {
    // The job's own holds for what its ranks make, and not for the way to its volumes.
    umask(Mode::from_bits_truncate(0o022));
    match read().map_err(Failure::from).and_then(|binds| binds.show_in_job()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { why, is_of_job }) => {
            eprintln!("{why}");
            if is_of_job { ExitCode::from(EXIT_JOB_ERROR) } else { ExitCode::FAILURE }
        }
    }
}

fn read() -> Result<Binds, String> {
    // From its begin, also if it was started before, in vain.
    let bytes = std::fs::read("/proc/self/fd/0").map_err(|error| error.to_string())?;
    minicbor::decode(&bytes).map_err(|error| error.to_string())
}

impl Binds {
    fn show_in_job(&self) -> Result<(), Failure> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups).map_err(|errno| format!("cannot set the user's groups: {errno}"))?;
        let shown = JobMounts::take().and_then(|mounts| mounts.within(|| self.show()));
        shown.map_err(|error| format!("mounts: cannot enter the job's namespace: {error}"))?
    }

    fn show(&self) -> Result<(), Failure> {
        // Before anything is mounted: the way there may be covered later, by what is a user's.
        let scratch = open_place(&self.scratch)?;
        self.all.iter().try_for_each(|bind| {
            let told = |failure: Failure| {
                let why = format!("mounts: {}: {}", bind.target, failure.why);
                Failure { why, ..failure }
            };
            self.one(bind, &scratch).map_err(told)
        })
    }

    fn one(&self, bind: &Bind, scratch: &OwnedFd) -> Result<(), Failure> {
        let place = Place::find(&bind.target, scratch)?;
        let failed = |errno: Errno| Failure::from(errno.desc().to_string());
        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        if bind.read_only {
            flags |= MsFlags::MS_RDONLY;
        }
        const NONE: Option<&str> = None;
        let (uid, gid) = self.owner;
        let source = match &bind.source {
            Source::Memory(bytes) => {
                let size = bytes.as_ref().map_or(String::new(), |bytes| format!(",size={bytes}"));
                let options = format!("mode=0700,uid={uid},gid={gid}{size}");
                let tmpfs = Some("tmpfs");
                let at = place.open().map_err(failed)?;
                return mount(tmpfs, &*path_of(&at), tmpfs, flags, Some(&*options)).map_err(failed);
            }
            Source::Volume(directory) => {
                let at = Path::new(directory).join("at");
                let opened = open(&at, DIRECTORY, Mode::empty()).map_err(failed)?;
                // Between two mounts there is an empty directory of root's. What a job writes there
                // is lost.
                let told = |error: std::io::Error| error.to_string();
                let (found, own) = (table::find(&at), table::mount_of(&opened));
                match found.map_err(told)? {
                    Some(found) if own.map_err(told)? == Some(found.id) => opened,
                    _ => {
                        return Err("the volume was unmounted while the job was starting"
                            .to_string()
                            .into());
                    }
                }
            }
            Source::Local(path) => {
                let _disguise = Disguise::of(self.owner);
                let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
                open(&**path, flags, Mode::empty())
                    .map_err(|errno| Failure::open(&format!("{path} on this node"), errno))?
            }
        };
        let source = match &bind.sub {
            Some(sub) => self.below(&source, sub)?,
            None => source,
        };
        // A bind mount begins with the flags of what it shows, and must not lose them.
        let kept = fstatvfs(&source).map_err(failed)?.flags();
        for (flag, of_mount) in [
            (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
            (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
            (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
            (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
            (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
        ] {
            if kept.contains(flag) {
                flags |= of_mount;
            }
        }
        let (at, shown) = (place.open().map_err(failed)?, path_of(&source));
        mount(Some(&*shown), &*path_of(&at), NONE, MsFlags::MS_BIND, NONE).map_err(failed)?;
        // What is there now is the mount.
        let at = place.open().map_err(failed)?;
        let flags = flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
        mount(NONE, &*path_of(&at), NONE, flags, NONE).map_err(failed)
    }

    /// A directory of a volume, as the user finds it.
    fn below(&self, source: &OwnedFd, sub: &str) -> Result<OwnedFd, Failure> {
        let _disguise = Disguise::of(self.owner);
        let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        openat2(source, sub, OpenHow::new().flags(flags).resolve(resolve))
            .map_err(|errno| Failure::open(&format!("sub: {sub}"), errno))
    }
}

/// A directory by the one above it: what is mounted on it is seen from there alone.
struct Place {
    above: OwnedFd,
    name: String,
}

impl Place {
    /// Where something appears. Each part of the path is a directory, or made below the places that
    /// are for it.
    fn find(target: &str, scratch: &OwnedFd) -> Result<Place, Failure> {
        let of_job = |why: String| Failure { why, is_of_job: true };
        let is_own = !target.starts_with('/');
        let may_make = is_own || PLACES.iter().any(|at| Path::new(target).starts_with(at));
        let mut at = match is_own {
            true => scratch.try_clone().map_err(|error| error.to_string())?,
            false => open_place("/")?,
        };
        let mut parts = Vec::new();
        for part in Path::new(target).components() {
            match part {
                Component::Normal(part) => parts.push(part.to_string_lossy().into_owned()),
                Component::RootDir | Component::CurDir => {}
                Component::ParentDir | Component::Prefix(_) => {
                    return Err(of_job("the mount path must not contain `..`".into()));
                }
            }
        }
        let name =
            parts.pop().ok_or_else(|| of_job("the mount path must name a directory".into()))?;
        let below = |above: &OwnedFd, part: &str| {
            let opened = openat(above, part, DIRECTORY, Mode::empty());
            if matches!(opened, Err(Errno::ENOENT)) && may_make {
                match mkdirat(above, part, Mode::from_bits_truncate(0o755)) {
                    Ok(()) | Err(Errno::EEXIST) => {}
                    Err(errno) => {
                        return Err(format!("cannot create {part}: {}", errno.desc()).into());
                    }
                }
            }
            openat(above, part, DIRECTORY, Mode::empty()).map_err(|errno| match errno {
                Errno::ENOENT => of_job(format!(
                    "this node has no such directory; ask an operator to create it, or mount \
                     under {}",
                    PLACES.join(" or ")
                )),
                Errno::ENOTDIR | Errno::ELOOP => of_job(format!(
                    "{part} is a symlink or not a directory; use the real directory path"
                )),
                errno => errno.desc().to_string().into(),
            })
        };
        for part in &parts {
            at = below(&at, part)?;
        }
        below(&at, &name)?;
        Ok(Place { above: at, name })
    }

    fn open(&self) -> nix::Result<OwnedFd> {
        openat(&self.above, &*self.name, DIRECTORY, Mode::empty())
    }
}

/// A directory that only root can change the way to.
fn open_place(path: &str) -> Result<OwnedFd, Failure> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    open(path, flags, Mode::empty()).map_err(|errno| format!("{path}: {}", errno.desc()).into())
}

/// The only path that leads to an open directory, whatever somebody does to its name.
fn path_of(directory: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", directory.as_raw_fd())
}
