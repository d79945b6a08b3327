//! Mounts volumes from servers that the tests start. These tests must be run as root, so their
//! names end in `_as_root`.

use super::{
    HelperRequest, MOUNT_POINT_DIR, MountRequest, VolumeOperation, force_unmount, mount_table,
};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tokio::net::TcpSocket;
use yard_core::launch::MountSpec;

/// The uid and gid of the user `nobody`.
const NOBODY_ID: u32 = 65_534;

/// An SSH server for the account that runs the tests.
struct Sshd {
    directory: tempfile::TempDir,
    port: u16,
    process: Child,
}

impl Sshd {
    fn start() -> Sshd {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name).display().to_string();
        for key_name in ["host", "user"] {
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &path_of(key_name)]);
            assert!(keygen.status().unwrap().success());
        }
        // The socket stays bound without listening, so the kernel assigns the port to no other
        // test.
        let port_reservation = TcpSocket::new_v4().unwrap();
        port_reservation.set_reuseaddr(true).unwrap();
        port_reservation.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = port_reservation.local_addr().unwrap().port();
        let config = format!(
            "ListenAddress 127.0.0.1\nPort {port}\nHostKey {}\nAuthorizedKeysFile {}\n\
             StrictModes no\nPermitRootLogin yes\nUsePAM no\nPidFile none\n\
             Subsystem sftp internal-sftp\n",
            path_of("host"),
            path_of("user.pub"),
        );
        fs::write(path_of("config"), config).unwrap();
        fs::create_dir_all("/run/sshd").unwrap();
        let mut command = Command::new("/usr/sbin/sshd");
        command.args(["-D", "-f", &path_of("config")]).stderr(Stdio::null());
        let process = command.spawn().expect("install openssh-server");
        while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        Sshd { directory, port, process }
    }

    fn read_file(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap()
    }

    /// Stops the server's child processes with SIGSTOP, so that its open connections hang.
    fn freeze_connections(&self) {
        let sshd_pid = i32::try_from(self.process.id()).unwrap();
        for pid in yard_agent_base::process::descendants(sshd_pid) {
            yard_agent_base::process::send_signal(pid, nix::libc::SIGSTOP);
        }
    }

    /// The server's public key, without its comment.
    fn host_key(&self) -> String {
        self.read_file("host.pub").split(' ').take(2).collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let sshd_pid = i32::try_from(self.process.id()).unwrap();
        yard_agent_base::process::kill_all(&yard_agent_base::process::descendants(sshd_pid));
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Runs volume operations as a node does, with a temporary directory for the mount points.
struct FakeNode {
    directory: tempfile::TempDir,
}

impl FakeNode {
    fn volumes_dir(&self) -> PathBuf {
        self.directory.path().join("volumes")
    }

    fn execute(
        &self,
        volume: &str,
        consumer: &str,
        operation: VolumeOperation,
    ) -> Result<(), String> {
        let directory = self.volumes_dir().join(volume).to_string_lossy().into_owned();
        let result = HelperRequest { directory, consumer: consumer.into(), operation }.execute();
        result.map(drop).map_err(|failure| failure.reason)
    }

    fn mount_point(&self, volume: &str) -> PathBuf {
        self.volumes_dir().join(volume).join(MOUNT_POINT_DIR)
    }
}

fn mount_operation(sshd: &Sshd, path: &Path, host_key: &str) -> VolumeOperation {
    let options = [("host_key", host_key), ("port", &sshd.port.to_string())]
        .map(|(name, value)| (name.into(), value.into()))
        .into();
    let spec = MountSpec {
        kind: "ssh".into(),
        source: format!("root@127.0.0.1:{}", path.display()).into(),
        options,
        secret: Some("key".into()),
        target: "d".into(),
        subdirectory: None,
        read_only: false,
        reachability_capability: None,
        is_public: false,
    };
    let credentials = Some(sshd.read_file("user"));
    let request = MountRequest {
        spec,
        owner: (NOBODY_ID, NOBODY_ID),
        credentials,
        cgroup_dirs: Vec::new(),
        cache_prefix: String::new(),
        custom_program: None,
        proxy: None,
    };
    VolumeOperation::Mount(Box::new(request))
}

const GRACEFUL_RELEASE: VolumeOperation = VolumeOperation::Release { is_forced: false };

#[yard_test::needs("root")]
#[test]
fn a_volume_is_mounted_once_and_unmounted_with_its_last_consumer_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let sshd = Sshd::start();
    let remote_dir = tempfile::tempdir().unwrap();
    let node = FakeNode { directory: tempfile::tempdir().unwrap() };
    let mount = |volume, consumer, path: &Path, host_key: &str| {
        node.execute(volume, consumer, mount_operation(&sshd, path, host_key))
    };
    let host_key = sshd.host_key();
    // Two assignments, each named `ALLOCATION-GROUP`, mount the volume `a`.
    for consumer in ["57-0", "58-0"] {
        mount("a", consumer, remote_dir.path(), &host_key).unwrap();
    }
    fs::write(node.mount_point("a").join("file"), "x").unwrap();
    let no_consumer = "";
    node.execute("a", no_consumer, VolumeOperation::Probe).unwrap();
    node.execute("a", no_consumer, VolumeOperation::Flush).unwrap();
    assert_eq!(fs::read_to_string(remote_dir.path().join("file")).unwrap(), "x");
    assert_eq!(node.mount_point("a").join("file").metadata().unwrap().uid(), NOBODY_ID);
    let entry = mount_table::find(&node.mount_point("a")).unwrap().unwrap();
    assert!(entry.options.contains("nosuid") && entry.options.contains("nodev"));
    let permissions = fs::metadata(node.volumes_dir()).unwrap().permissions();
    assert_eq!(permissions, Permissions::from_mode(0o40_700), "only root has access");
    node.execute("a", "57-0", GRACEFUL_RELEASE).unwrap();
    assert!(node.mount_point("a").join("file").exists(), "the volume has another consumer");
    // A failed mount reports its cause, and leaves no files.
    let wrong_key = sshd.read_file("user.pub").split(' ').take(2).collect::<Vec<_>>().join(" ");
    let error = mount("b", "59-0", remote_dir.path(), &wrong_key).unwrap_err();
    assert!(error.contains("host_key must be the server's key"), "{error}");
    let error = mount("c", "59-0", &remote_dir.path().join("none"), &host_key).unwrap_err();
    assert!(error.contains("the server has no such directory"), "{error}");
    assert!(!node.volumes_dir().join("b").exists() && !node.volumes_dir().join("c").exists());
    node.execute("a", "58-0", GRACEFUL_RELEASE).unwrap();
    assert!(!node.volumes_dir().exists());
    // Releasing again is harmless.
    node.execute("a", "58-0", GRACEFUL_RELEASE).unwrap();
}

/// `fail_pending_io` leaves the volume mounted, both on the node and in a job's mount namespace,
/// even if it is called repeatedly.
#[yard_test::needs("root")]
#[test]
fn a_volume_stays_mounted_when_its_pending_io_is_made_to_fail_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let directory = tempfile::tempdir().unwrap();
    let [mount_point, job_path] =
        ["mount-point", "job-path"].map(|name| directory.path().join(name));
    for path in [&mount_point, &job_path] {
        fs::create_dir(path).unwrap();
    }
    let mount_status =
        Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(&mount_point).status().unwrap();
    assert!(mount_status.success());
    let entry = mount_table::find(&mount_point).unwrap().unwrap();
    assert!(
        !mount_table::has_other_mount_in_this_namespace(&entry, &mount_point).unwrap()
            && !mount_table::is_mounted_in_other_namespace(&entry, &mount_point)
    );
    let mut job_command = Command::new("unshare");
    job_command.args(["--mount", "sh", "-c", "mount --bind \"$0\" \"$1\" && echo && exec cat"]);
    let mut job = job_command
        .args([&mount_point, &job_path])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The job prints a newline once it has bind-mounted the volume.
    std::io::Read::read_exact(job.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    for _ in 0..2 {
        force_unmount::fail_pending_io(&mount_point).unwrap();
        assert_eq!(mount_table::find(&mount_point).unwrap().as_ref(), Some(&entry));
        assert!(
            !mount_table::has_other_mount_in_this_namespace(&entry, &mount_point).unwrap()
                && mount_table::is_mounted_in_other_namespace(&entry, &mount_point)
        );
    }
    drop(job.stdin.take());
    job.wait().unwrap();
    assert!(!mount_table::is_mounted_in_other_namespace(&entry, &mount_point));
    assert!(Command::new("umount").arg(&mount_point).status().unwrap().success());
}

/// A hung server blocks readers, but not a forced unmount.
#[yard_test::needs("root")]
#[test]
fn a_hung_volume_can_be_force_unmounted_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let sshd = Sshd::start();
    let remote_dir = tempfile::tempdir().unwrap();
    let node = FakeNode { directory: tempfile::tempdir().unwrap() };
    node.execute("a", "57-0", mount_operation(&sshd, remote_dir.path(), &sshd.host_key())).unwrap();
    std::fs::write(remote_dir.path().join("file"), "").unwrap();
    sshd.freeze_connections();
    // The reader must fail once the volume is unmounted. It lists a file, because `ls` on the mount
    // point could succeed: the empty directory briefly exists after the unmount.
    let file = node.mount_point("a").join("file");
    let mut blocked_reader = Command::new("ls").arg(file).stderr(Stdio::null()).spawn().unwrap();
    node.execute("a", "57-0", VolumeOperation::Release { is_forced: true }).unwrap();
    assert!(!blocked_reader.wait().unwrap().success());
    assert!(!node.volumes_dir().exists());
}
