//! A server of SSH, whose directories nodes mount as volumes.

use super::process::Process;
use super::{Cluster, Port, await_true, need_root, private_folder};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// One for the account that runs the tests. It ends with the test.
pub(crate) struct SshServer {
    folder: PathBuf,
    port: Port,
    process: Child,
}

impl SshServer {
    /// Starts one, and sets the secret `ssh-key` with which volumes are mounted from it.
    pub(crate) fn start(cluster: &Cluster) -> SshServer {
        need_root();
        let folder = cluster.home.path("sshd");
        private_folder(&folder);
        let at = |name: &str| folder.join(name).display().to_string();
        for key in ["host", "user"] {
            let words = ["-q", "-t", "ed25519", "-N", "", "-f", &at(key)];
            let made = Command::new("ssh-keygen").args(words).status();
            assert!(made.expect("install openssh-client").success());
        }
        let reserved = Port::reserve();
        let port = reserved.number;
        let text = format!(
            "ListenAddress 127.0.0.1\nPort {port}\nHostKey {}\nAuthorizedKeysFile {}\n\
             StrictModes no\nPermitRootLogin yes\nUsePAM no\nPidFile none\nMaxStartups 500\n\
             Subsystem sftp internal-sftp\n",
            at("host"),
            at("user.pub"),
        );
        fs::write(at("config"), text).expect("a file can be written");
        // Without it the server does not start; systemd would have made it.
        fs::create_dir_all("/run/sshd").expect("the tests run as root");
        let process = Command::new("/usr/sbin/sshd")
            .args(["-D", "-f", &at("config")])
            .stderr(Stdio::null())
            .spawn()
            .expect("install openssh-server");
        await_true("the server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        let server = SshServer { folder, port: reserved, process };
        server.give_key(cluster, "default");
        server
    }

    /// Sets the secret of a workspace with which volumes are mounted.
    pub(crate) fn give_key(&self, cluster: &Cluster, workspace: &str) {
        let key = fs::read_to_string(self.folder.join("user")).expect("it was made");
        cluster.yard(&["secret", "set", "ssh-key", "--workspace", workspace]).input(&key).ok();
    }

    /// The key with which volumes are mounted: from now on, no file of the server has it.
    pub(crate) fn take_key(&self) -> String {
        let path = self.folder.join("user");
        let key = fs::read_to_string(&path).expect("it was made");
        fs::remove_file(path).expect("it is ours");
        key
    }

    /// Describes a directory of it as a volume.
    pub(crate) fn volume(&self, cluster: &Cluster, name: &str, path: &Path, flags: &[&str]) {
        let key = fs::read_to_string(self.folder.join("host.pub")).expect("it was made");
        let key: Vec<&str> = key.split(' ').take(2).collect();
        let source = format!("root@127.0.0.1:{}", path.display());
        let options = [format!("host_key={}", key.join(" ")), format!("port={}", self.port.number)];
        let words = ["mount", "create", name, "ssh", &source, "--secret", "ssh-key"];
        let options = ["-O", &options[0], "-O", &options[1]];
        cluster.yard(&[&words[..], &options, flags].concat()).ok();
    }

    /// Neither it nor what serves a connection does anything until it is thawed.
    pub(crate) fn freeze(&self) {
        // Who accepts first: nobody new comes meanwhile.
        self.all().into_iter().for_each(Process::freeze);
    }

    /// Lets it go on.
    pub(crate) fn thaw(&self) {
        self.all().into_iter().for_each(Process::thaw);
    }

    /// Its processes, the first one first.
    fn all(&self) -> Vec<Process> {
        let own = Process::find(self.process.id().cast_signed());
        let mut found: Vec<Process> = own.into_iter().collect();
        let mut at = 0;
        while let Some(parent) = found.get(at).copied() {
            found.extend(parent.children());
            at += 1;
        }
        found
    }
}

impl Drop for SshServer {
    fn drop(&mut self) {
        self.all().into_iter().for_each(Process::kill);
        // It was killed, and is gone.
        let _ = self.process.wait();
    }
}
