//! A standby shim: a process that waits until the agent gives it an assignment.
//!
//! The agent starts it with one end of a socket as stdin, and the cgroups to enter as arguments. So
//! the slow setup that all assignments share is done ahead of time. The agent then sends the
//! assignment's directory, with the directory's lock and the shim's log as file descriptors. The
//! lock is thus held at every moment: by the agent, then by the message, then by the shim.

use super::message::FromShim;
use crate::limits::SHIM_PATH_BYTES_MAX;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use yard_agent_base::cgroup::{self, CgroupError};
use yard_agent_base::wire;
use yard_agent_sys as sys;

/// A shim that waits for an assignment.
pub(super) struct Standby {
    pub(super) stream: UnixStream,
    /// The cgroups that it had to enter.
    pub(super) groups: Vec<PathBuf>,
    /// The result of entering them.
    pub(super) entered: Result<(), CgroupError>,
}

/// The assignment that the agent hands over to a standby shim.
pub(super) struct Handover {
    pub(super) directory: PathBuf,
    pub(super) lock: OwnedFd,
    pub(super) log: OwnedFd,
    pub(super) standby: Standby,
}

impl Standby {
    /// Enters the cgroups. A failure is reported once the shim has an assignment.
    pub(super) fn new(stream: OwnedFd, groups: Vec<PathBuf>) -> Standby {
        let entered = groups.iter().try_for_each(|group| cgroup::enter(group));
        Standby { stream: UnixStream::from(stream), groups, entered }
    }

    /// Waits for an assignment. Returns `None` if the agent has exited.
    pub(super) fn wait(mut self) -> io::Result<Option<Handover>> {
        // If the agent has exited already, the read below detects that.
        let _ = self.stream.write_all(&wire::frame(&FromShim::Standby));
        let mut header = [0; 4];
        let (count, files) = match sys::receive_files(self.stream.as_fd(), &mut header) {
            // The agent died without reading the `Standby` message.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            received => received?,
        };
        if count == 0 {
            return Ok(None);
        }
        self.stream.read_exact(&mut header[count..])?;
        let len = u32::from_le_bytes(header) as usize;
        let [lock, log] = <[OwnedFd; 2]>::try_from(files).map_err(|files| {
            io::Error::other(format!("expected 2 file descriptors, received {}", files.len()))
        })?;
        if len > SHIM_PATH_BYTES_MAX {
            return Err(io::Error::other(format!("assignment path too long: {len} bytes")));
        }
        let mut path = vec![0; len];
        self.stream.read_exact(&mut path)?;
        let directory = PathBuf::from(OsString::from_vec(path));
        Ok(Some(Handover { directory, lock, log, standby: self }))
    }
}

/// Sends an assignment's directory, lock and log to a standby shim, which may still be starting.
pub fn assign_standby(
    socket: BorrowedFd<'_>,
    directory: &Path,
    lock: &File,
    log: &File,
) -> io::Result<()> {
    let path = directory.as_os_str().as_bytes();
    if path.len() > SHIM_PATH_BYTES_MAX {
        return Err(io::Error::other(format!("assignment path too long: {} bytes", path.len())));
    }
    let header = (path.len() as u32).to_le_bytes();
    let files = [lock.as_raw_fd(), log.as_raw_fd()];
    let files = [ControlMessage::ScmRights(&files)];
    let parts = [IoSlice::new(&header), IoSlice::new(path)];
    let sent = sendmsg::<()>(socket.as_raw_fd(), &parts, &files, MsgFlags::MSG_NOSIGNAL, None)?;
    // This is the first message, and much smaller than the socket's buffer.
    if sent == header.len() + path.len() {
        Ok(())
    } else {
        Err(io::Error::other("short write while sending the assignment to the shim"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn pair() -> (UnixStream, Standby) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        (ours, Standby::new(theirs.into(), Vec::new()))
    }

    #[test]
    fn the_lock_is_held_throughout_the_handover() {
        let directory = tempfile::tempdir().unwrap();
        let open = |name| File::create(directory.path().join(name)).unwrap();
        let (ours, standby) = pair();
        let lock = open("lock");
        let log = open("log");
        lock.try_lock().unwrap();
        assign_standby(ours.as_fd(), directory.path(), &lock, &log).unwrap();
        drop(lock);
        let is_free = || open("lock").try_lock().is_ok();
        assert!(!is_free(), "the message holds it");
        let handover = standby.wait().unwrap().unwrap();
        assert_eq!(handover.directory, directory.path());
        let inode = File::from(handover.log).metadata().unwrap().ino();
        assert_eq!(inode, log.metadata().unwrap().ino());
        assert!(!is_free(), "the shim holds it");
        drop(handover.lock);
        assert!(is_free());
    }

    #[test]
    fn an_unread_handover_releases_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let lock = File::create(directory.path().join("lock")).unwrap();
        let (ours, standby) = pair();
        lock.try_lock().unwrap();
        assign_standby(ours.as_fd(), directory.path(), &lock, &lock).unwrap();
        drop(lock);
        drop(standby);
        let reopened = File::create(directory.path().join("lock")).unwrap();
        assert!(reopened.try_lock().is_ok());
    }

    #[test]
    fn a_standby_shim_stops_waiting_when_the_agent_exits() {
        let (ours, standby) = pair();
        drop(ours);
        assert!(standby.wait().unwrap().is_none());
    }

    #[test]
    fn a_malformed_handover_is_an_error() {
        let (mut ours, standby) = pair();
        ours.write_all(&7u32.to_le_bytes()).unwrap();
        assert!(standby.wait().is_err());
        let long = PathBuf::from("x".repeat(SHIM_PATH_BYTES_MAX + 1));
        let file = File::open("/dev/null").unwrap();
        let (ours, _standby) = pair();
        assert!(assign_standby(ours.as_fd(), &long, &file, &file).is_err());
    }
}
