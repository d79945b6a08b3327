//! A standby shim: a process that waits until the agent gives it an assignment.
//!
//! The agent starts a standby shim with one end of a socket as stdin, and the cgroups to enter as
//! arguments. So the slow setup that all assignments share is done ahead of time. The agent then
//! sends the assignment's directory, with the directory's lock and the shim's log as file
//! descriptors. The lock is thus held at every moment: by the agent, then by the message, then by
//! the shim.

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
pub(super) struct StandbyShim {
    pub(super) agent_stream: UnixStream,
    /// The cgroups to enter, from the shim's arguments.
    pub(super) cgroups: Vec<PathBuf>,
    /// The result of entering those cgroups.
    pub(super) cgroup_entry_result: Result<(), CgroupError>,
}

/// The assignment that the agent hands over to a standby shim.
pub(super) struct Handover {
    pub(super) directory: PathBuf,
    pub(super) lock: OwnedFd,
    pub(super) log: OwnedFd,
    pub(super) standby: StandbyShim,
}

impl StandbyShim {
    /// Enters the cgroups. A failure is reported once the shim has an assignment.
    pub(super) fn new(agent_stream: OwnedFd, cgroups: Vec<PathBuf>) -> StandbyShim {
        let cgroup_entry_result = cgroups.iter().try_for_each(|path| cgroup::enter(path));
        StandbyShim { agent_stream: UnixStream::from(agent_stream), cgroups, cgroup_entry_result }
    }

    /// Waits for an assignment. Returns `None` if the agent has exited.
    pub(super) fn wait_for_assignment(mut self) -> io::Result<Option<Handover>> {
        // If the agent has exited already, the read below detects that.
        let _ = self.agent_stream.write_all(&wire::encode_frame(&FromShim::Standby));
        let mut path_len_bytes = [0; 4];
        let (received_bytes, fds) =
            match sys::receive_with_fds(self.agent_stream.as_fd(), &mut path_len_bytes) {
                // The agent died without reading the `Standby` message.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                result => result?,
            };
        if received_bytes == 0 {
            return Ok(None);
        }
        self.agent_stream.read_exact(&mut path_len_bytes[received_bytes..])?;
        let path_len = u32::from_le_bytes(path_len_bytes) as usize;
        let [lock, log] = <[OwnedFd; 2]>::try_from(fds).map_err(|fds| {
            io::Error::other(format!("expected 2 file descriptors, received {}", fds.len()))
        })?;
        if path_len > SHIM_PATH_BYTES_MAX {
            return Err(io::Error::other(format!("assignment path too long: {path_len} bytes")));
        }
        let mut path = vec![0; path_len];
        self.agent_stream.read_exact(&mut path)?;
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
    let path_len_bytes = (path.len() as u32).to_le_bytes();
    let fds = [lock.as_raw_fd(), log.as_raw_fd()];
    let control_messages = [ControlMessage::ScmRights(&fds)];
    let parts = [IoSlice::new(&path_len_bytes), IoSlice::new(path)];
    let sent_bytes =
        sendmsg::<()>(socket.as_raw_fd(), &parts, &control_messages, MsgFlags::MSG_NOSIGNAL, None)?;
    // This is the first message, and much smaller than the socket's buffer, so a short write is not
    // retried.
    if sent_bytes == path_len_bytes.len() + path.len() {
        Ok(())
    } else {
        Err(io::Error::other("short write while sending the assignment to the shim"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn connected_standby() -> (UnixStream, StandbyShim) {
        let (agent_socket, shim_socket) = UnixStream::pair().unwrap();
        (agent_socket, StandbyShim::new(shim_socket.into(), Vec::new()))
    }

    #[test]
    fn the_lock_is_held_throughout_the_handover() {
        let directory = tempfile::tempdir().unwrap();
        let create_file = |name| File::create(directory.path().join(name)).unwrap();
        let (agent_socket, standby) = connected_standby();
        let lock = create_file("lock");
        let log = create_file("log");
        lock.try_lock().unwrap();
        assign_standby(agent_socket.as_fd(), directory.path(), &lock, &log).unwrap();
        drop(lock);
        let is_lock_free = || create_file("lock").try_lock().is_ok();
        assert!(!is_lock_free(), "the message holds the lock");
        let handover = standby.wait_for_assignment().unwrap().unwrap();
        assert_eq!(handover.directory, directory.path());
        let inode = File::from(handover.log).metadata().unwrap().ino();
        assert_eq!(inode, log.metadata().unwrap().ino());
        assert!(!is_lock_free(), "the shim holds the lock");
        drop(handover.lock);
        assert!(is_lock_free());
    }

    #[test]
    fn an_unread_handover_releases_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let lock = File::create(directory.path().join("lock")).unwrap();
        let (agent_socket, standby) = connected_standby();
        lock.try_lock().unwrap();
        assign_standby(agent_socket.as_fd(), directory.path(), &lock, &lock).unwrap();
        drop(lock);
        drop(standby);
        let reopened_lock = File::create(directory.path().join("lock")).unwrap();
        assert!(reopened_lock.try_lock().is_ok());
    }

    #[test]
    fn a_standby_shim_stops_waiting_when_the_agent_exits() {
        let (agent_socket, standby) = connected_standby();
        drop(agent_socket);
        assert!(standby.wait_for_assignment().unwrap().is_none());
    }

    #[test]
    fn a_malformed_handover_is_an_error() {
        let (mut agent_socket, standby) = connected_standby();
        // A header without file descriptors.
        agent_socket.write_all(&7u32.to_le_bytes()).unwrap();
        assert!(standby.wait_for_assignment().is_err());
        let long_path = PathBuf::from("x".repeat(SHIM_PATH_BYTES_MAX + 1));
        let file = File::open("/dev/null").unwrap();
        let (agent_socket, _standby) = connected_standby();
        assert!(assign_standby(agent_socket.as_fd(), &long_path, &file, &file).is_err());
    }
}
