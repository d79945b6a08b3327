//! Connections between the shims of a gang whose nodes all run on one host, as in `yard dev`. They
//! are Unix sockets in a directory that the agents share, and that only root and the agent's user
//! may access. Between hosts, the agents relay the connections: see `yard_agent::peers`.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use yard_agent_base::wire::short_socket_path;
use yard_common::id::AllocationId;

/// The sockets of a gang whose nodes all run on this host.
#[derive(Clone, Debug)]
pub struct LocalGang {
    directory: PathBuf,
    allocation: AllocationId,
}

impl LocalGang {
    /// The sockets of an allocation's gang. All agents of the gang must use the same `directory`.
    #[must_use]
    pub fn new(directory: PathBuf, allocation: AllocationId) -> LocalGang {
        LocalGang { directory, allocation }
    }

    fn open_directory(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        File::open(&self.directory)
    }

    fn socket_name(&self, node_rank: u32) -> String {
        format!("{}.{node_rank}", self.allocation)
    }

    /// Connects to the shim of another node. `node_rank` is that node's index in the gang.
    ///
    /// # Errors
    /// If that shim is not listening.
    pub fn connect(&self, node_rank: u32) -> io::Result<UnixStream> {
        UnixStream::connect(short_socket_path(
            &self.open_directory()?,
            &self.socket_name(node_rank),
        ))
    }

    /// Listens for connections from other nodes to the node `node_rank`.
    ///
    /// # Errors
    /// If the socket cannot be created.
    pub fn listen(&self, node_rank: u32) -> io::Result<UnixListener> {
        let directory = self.open_directory()?;
        let socket_name = self.socket_name(node_rank);
        let _ = std::fs::remove_file(self.directory.join(&socket_name));
        let listener = UnixListener::bind(short_socket_path(&directory, &socket_name))?;
        std::fs::set_permissions(self.directory.join(&socket_name), Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }

    /// Removes the socket of a node.
    pub fn remove_socket(&self, node_rank: u32) {
        let _ = std::fs::remove_file(self.directory.join(self.socket_name(node_rank)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    #[test]
    fn nodes_of_a_gang_reach_each_other() {
        let directory = tempfile::tempdir().unwrap();
        // This path is too long for a socket address, and must work nevertheless.
        let long_path = directory.path().join("x".repeat(120)).join("gang");
        let gang = LocalGang::new(long_path.clone(), AllocationId(7));
        let listener = gang.listen(1).unwrap();
        assert!(gang.connect(0).is_err());
        assert!(LocalGang::new(long_path, AllocationId(8)).connect(1).is_err());
        gang.connect(1).unwrap().write_all(b"hello").unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        assert_eq!(text, "hello");
        gang.remove_socket(1);
        assert!(gang.connect(1).is_err());
    }
}
