//! SSH volumes: directories of an SSH server, mounted with `sshfs`.

use super::{
    await_volume_cleanup, files_written_by_rank, run_job_with_failing_mount, run_workload,
};
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::await_true;
use crate::world::network::Network;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub(super) const SSH_PORT: u16 = 2_222;
/// The prepare step in which a job fails if its volume is misconfigured.
const MISCONFIGURATION_STEP: &str = "Setup";
/// The prepare step in which a job fails if the volume's server is unreachable.
const MOUNT_STEP: &str = "Mount";

/// An SSH server on the user's machine, for the account that runs the test.
pub(super) struct Sshd {
    process: Child,
    /// Holds the configuration, and the key pairs `host` and `user`.
    pub(super) directory: PathBuf,
}

impl Sshd {
    pub(super) fn start(hosts: &MultiHostCluster) -> Sshd {
        let directory = hosts.home.path("sshd");
        crate::world::create_private_dir(&directory);
        let path_of = |name: &str| directory.join(name).display().to_string();
        for key_name in ["host", "user"] {
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &path_of(key_name)]);
            assert!(keygen.status().expect("install openssh-client").success());
        }
        let config = format!(
            "ListenAddress {}\nPort {SSH_PORT}\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\n\
             PermitRootLogin yes\nUsePAM no\nPidFile none\nSubsystem sftp internal-sftp\n",
            Network::address(USER_MACHINE),
            path_of("host"),
            path_of("user.pub"),
        );
        fs::write(path_of("config"), config).expect("a file can be written");
        fs::create_dir_all("/run/sshd").expect("a directory can be created");
        let mut command = Command::new("/usr/sbin/sshd");
        command.args(["-D", "-f", &path_of("config")]).stdin(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("install openssh-server");
        let is_listening =
            || TcpStream::connect((&*Network::address(USER_MACHINE), SSH_PORT)).is_ok();
        await_true("sshd listens", is_listening);
        Sshd { process, directory }
    }

    pub(super) fn read_key(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name)).expect("ssh-keygen wrote it")
    }

    /// The type and value of the public host key, as `ssh-keyscan` prints them after the host name.
    pub(super) fn host_key(&self) -> String {
        self.read_key("host.pub").split(' ').take(2).collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Creates a volume for the directory `path` of the server. `secret` names the secret with the
/// private key.
pub(super) fn create_ssh_volume(
    hosts: &MultiHostCluster,
    name: &str,
    secret: &str,
    path: &Path,
    host_key: &str,
) {
    let source = format!("root@{}:{}", Network::address(USER_MACHINE), path.display());
    let host_key_option = format!("host_key={host_key}");
    let port_option = format!("port={SSH_PORT}");
    let args =
        ["mount", "create", name, "ssh", &source, "--secret", secret, "-O", &host_key_option];
    hosts.yard(&[&args[..], &["-O", &port_option]].concat()).run_ok();
}

#[test]
fn two_nodes_read_and_write_an_ssh_volume() {
    let node_count = 2;
    let hosts = MultiHostCluster::start(node_count);
    let sshd = Sshd::start(&hosts);
    let served_dir = hosts.home.path("share");
    fs::create_dir_all(served_dir.join("in")).expect("a directory can be created");
    fs::write(served_dir.join("in/words"), "to be read").expect("a file can be written");
    hosts
        .yard(&["secret", "set", "--workspace=default", "key"])
        .input(&sshd.read_key("user"))
        .run_ok();
    let host_key = sshd.host_key();
    create_ssh_volume(&hosts, "data", "key", &served_dir, &host_key);
    run_workload(&hosts);
    for (name, expected) in (0..2).flat_map(files_written_by_rank) {
        let actual = fs::read_to_string(served_dir.join(&name)).expect("the rank wrote the file");
        assert!(actual == expected, "{name} has {} bytes", actual.len());
    }
    // Each misconfigured volume fails with a message that names its problem.
    create_ssh_volume(&hosts, "no-dir", "key", &served_dir.join("none"), &host_key);
    assert!(
        run_job_with_failing_mount(&hosts, "no-dir", MISCONFIGURATION_STEP)
            .contains("the server has no such directory")
    );
    // Host key verification fails for any key but the server's, including this truncated one.
    let wrong_host_key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA";
    create_ssh_volume(&hosts, "bad-host", "key", &served_dir, wrong_host_key);
    assert!(
        run_job_with_failing_mount(&hosts, "bad-host", MISCONFIGURATION_STEP)
            .contains("host_key must be")
    );
    let unauthorized_secret = "wrong";
    hosts
        .yard(&["secret", "set", "--workspace=default", unauthorized_secret])
        .input(&sshd.read_key("host"))
        .run_ok();
    create_ssh_volume(&hosts, "bad-user", unauthorized_secret, &served_dir, &host_key);
    assert!(
        run_job_with_failing_mount(&hosts, "bad-user", MISCONFIGURATION_STEP)
            .contains("must hold a private key authorized")
    );
    drop(sshd);
    assert!(
        run_job_with_failing_mount(&hosts, "data", MOUNT_STEP)
            .contains("no SSH server is listening")
    );
    // These are prefixes of command lines. The trailing space keeps `ssh ` from matching `sshd`.
    let mount_daemons = ["sshfs", "ssh "];
    await_volume_cleanup(&hosts, node_count, &mount_daemons);
}
