//! Directories of a machine that takes SSH.

use super::{left, nothing_is_left, refused, work};
use crate::multi_host::hosts::{Hosts, USER};
use crate::world::await_true;
use crate::world::network::Network;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub(super) const PORT: u16 = 2_222;

/// A server of SSH on the machine of the user, for the account that runs the test.
pub(super) struct Sshd {
    process: Child,
    pub(super) folder: PathBuf,
}

impl Sshd {
    pub(super) fn start(hosts: &Hosts) -> Sshd {
        let folder = hosts.home.path("sshd");
        crate::world::private_folder(&folder);
        let at = |name: &str| folder.join(name).display().to_string();
        for key in ["host", "user"] {
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &at(key)]);
            assert!(keygen.status().expect("install openssh-client").success());
        }
        let text = format!(
            "ListenAddress {}\nPort {PORT}\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\n\
             PermitRootLogin yes\nUsePAM no\nPidFile none\nSubsystem sftp internal-sftp\n",
            Network::address(USER),
            at("host"),
            at("user.pub"),
        );
        fs::write(at("config"), text).expect("a file can be written");
        fs::create_dir_all("/run/sshd").expect("a folder can be made");
        let mut command = Command::new("/usr/sbin/sshd");
        command.args(["-D", "-f", &at("config")]).stdin(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("install openssh-server");
        let listens = || TcpStream::connect((&*Network::address(USER), PORT)).is_ok();
        await_true("sshd listens", listens);
        Sshd { process, folder }
    }

    pub(super) fn key(&self, name: &str) -> String {
        fs::read_to_string(self.folder.join(name)).expect("ssh-keygen wrote it")
    }

    /// What `ssh-keyscan` prints behind the name.
    pub(super) fn host_key(&self) -> String {
        self.key("host.pub").split(' ').take(2).collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) fn volume(hosts: &Hosts, name: &str, secret: &str, path: &Path, host_key: &str) {
    let source = format!("root@{}:{}", Network::address(USER), path.display());
    let key = format!("host_key={host_key}");
    let port = format!("port={PORT}");
    let words = ["mount", "create", name, "ssh", &source, "--secret", secret, "-O", &key];
    hosts.yard(&[&words[..], &["-O", &port]].concat()).ok();
}

#[test]
fn a_directory_of_another_machine_is_read_and_written_by_two() {
    let hosts = Hosts::start(2);
    let sshd = Sshd::start(&hosts);
    let share = hosts.home.path("share");
    fs::create_dir_all(share.join("in")).expect("a folder can be made");
    fs::write(share.join("in/words"), "to be read").expect("a file can be written");
    hosts.yard(&["secret", "set", "key"]).input(&sshd.key("user")).ok();
    let host_key = sshd.host_key();
    volume(&hosts, "data", "key", &share, &host_key);
    work(&hosts);
    for (name, content) in (0..2).flat_map(left) {
        let found = fs::read_to_string(share.join(&name)).expect("it is there");
        assert!(found == content, "{name} has {} bytes", found.len());
    }
    // Each is told what is wrong, and with what.
    volume(&hosts, "gone", "key", &share.join("none"), &host_key);
    assert!(refused(&hosts, "gone", "Setup").contains("the server has no such directory"));
    volume(&hosts, "other", "key", &share, "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA");
    assert!(refused(&hosts, "other", "Setup").contains("host_key must be"));
    hosts.yard(&["secret", "set", "wrong"]).input(&sshd.key("host")).ok();
    volume(&hosts, "wrong", "wrong", &share, &host_key);
    assert!(refused(&hosts, "wrong", "Setup").contains("must hold a private key authorized"));
    drop(sshd);
    assert!(refused(&hosts, "data", "Mount").contains("no SSH server is listening"));
    nothing_is_left(&hosts, 2, &["sshfs", "ssh "]);
}
