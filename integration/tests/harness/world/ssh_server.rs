//! An SSH server on loopback, for volumes and for SSH tunnels.

use super::process::Process;
use super::{Cluster, Home, Port, await_true, create_private_dir, require_root};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// An SSH server for the account that runs the tests. Dropping the value kills the server.
pub struct SshServer {
    /// Holds the configuration, and the key pairs `host` and `user`.
    directory: PathBuf,
    port: Port,
    process: Child,
}

impl SshServer {
    /// Starts the server, and stores the user's private key as the secret `ssh-key` of the default
    /// workspace.
    pub fn start(cluster: &Cluster) -> SshServer {
        let server = SshServer::start_in(&cluster.home, "sshd", /* settings */ "");
        server.set_key_secret(cluster, "default");
        server
    }

    /// Starts a server whose files are in the directory `name`. `settings` are further lines of its
    /// `sshd_config`.
    pub fn start_in(home: &Home, name: &str, settings: &str) -> SshServer {
        require_root();
        let directory = home.path(name);
        create_private_dir(&directory);
        let path_of = |name: &str| directory.join(name).display().to_string();
        for key_name in ["host", "user"] {
            let keygen_args = ["-q", "-t", "ed25519", "-N", "", "-f", &path_of(key_name)];
            let status = Command::new("ssh-keygen").args(keygen_args).status();
            assert!(status.expect("install openssh-client").success());
        }
        let reserved_port = Port::reserve();
        let port = reserved_port.number;
        let config = format!(
            "ListenAddress 127.0.0.1\nPort {port}\nHostKey {}\nAuthorizedKeysFile {}\n\
             StrictModes no\nPermitRootLogin yes\nUsePAM no\nPidFile none\nMaxStartups 500\n\
             Subsystem sftp internal-sftp\n{settings}\n",
            path_of("host"),
            path_of("user.pub"),
        );
        fs::write(path_of("config"), config).expect("a file can be written");
        // sshd does not start without this directory, which systemd normally creates.
        fs::create_dir_all("/run/sshd").expect("the tests run as root");
        let process = Command::new("/usr/sbin/sshd")
            .args(["-D", "-f", &path_of("config")])
            .stderr(Stdio::null())
            .spawn()
            .expect("install openssh-server");
        await_true("the server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        SshServer { directory, port: reserved_port, process }
    }

    /// The entry of an `ssh_config` with which `ssh ALIAS` logs in to this server.
    pub fn client_config(&self, alias: &str) -> String {
        let directory = self.directory.display();
        format!(
            "Host {alias}\nHostName 127.0.0.1\nPort {}\nIdentityFile {directory}/user\n\
             UserKnownHostsFile {directory}/known_hosts\nStrictHostKeyChecking accept-new\n",
            self.port.number
        )
    }

    /// Stores the user's private key as the secret `ssh-key` of a workspace.
    pub fn set_key_secret(&self, cluster: &Cluster, workspace: &str) {
        let key =
            fs::read_to_string(self.directory.join("user")).expect("ssh-keygen wrote the key");
        cluster.yard(&["secret", "set", "ssh-key", "--workspace", workspace]).input(&key).run_ok();
    }

    /// Returns the user's private key and deletes its file, so that a scan for leaked secrets does
    /// not find it there.
    pub fn take_key(&self) -> String {
        let path = self.directory.join("user");
        let key = fs::read_to_string(&path).expect("ssh-keygen wrote the key");
        fs::remove_file(path).expect("the test owns the file");
        key
    }

    /// Creates a volume for the directory `path` of this server.
    pub fn create_volume(&self, cluster: &Cluster, name: &str, path: &Path, flags: &[&str]) {
        let public_key =
            fs::read_to_string(self.directory.join("host.pub")).expect("ssh-keygen wrote the key");
        let key_without_comment: Vec<&str> = public_key.split(' ').take(2).collect();
        let source = format!("root@127.0.0.1:{}", path.display());
        let host_key_option = format!("host_key={}", key_without_comment.join(" "));
        let port_option = format!("port={}", self.port.number);
        let args = ["mount", "create", name, "ssh", &source, "--secret", "ssh-key"];
        let options = ["-O", &host_key_option, "-O", &port_option];
        cluster.yard(&[&args[..], &options, flags].concat()).run_ok();
    }

    /// Suspends the server and the processes of its connections, until [`SshServer::thaw`].
    pub fn freeze(&self) {
        // The listener is suspended first, so that it accepts no connection in the meantime.
        self.processes().into_iter().for_each(Process::freeze);
    }

    /// Resumes all of the server's processes.
    pub fn thaw(&self) {
        self.processes().into_iter().for_each(Process::thaw);
    }

    /// The listener and all its descendants, in breadth-first order.
    fn processes(&self) -> Vec<Process> {
        let listener = Process::find(self.process.id().cast_signed());
        let mut processes: Vec<Process> = listener.into_iter().collect();
        let mut index = 0;
        while let Some(parent) = processes.get(index).copied() {
            processes.extend(parent.children());
            index += 1;
        }
        processes
    }
}

impl Drop for SshServer {
    fn drop(&mut self) {
        self.processes().into_iter().for_each(Process::kill);
        // Reap the killed listener.
        let _ = self.process.wait();
    }
}
