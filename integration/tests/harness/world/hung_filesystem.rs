//! A FUSE file system that hangs. A process that waits for it cannot be killed until the file
//! system is aborted.

use super::cleanup_guard::CleanupGuard;
use super::create_private_dir;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// The names of the two mount points in the temporary directory.
const HUNG_MOUNT_NAME: &str = "hung";
const FUSECTL_MOUNT_NAME: &str = "control";

/// A mounted file system that reads every request, but answers only `FUSE_INIT`. The kernel sends
/// no other request before that answer.
pub struct HungFilesystem {
    directory: tempfile::TempDir,
    /// The file in `fusectl` that aborts the connection when it is written to.
    abort_file: PathBuf,
    has_pending_request: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
    _guard: CleanupGuard,
}

/// Runs `mount`, and returns whether it succeeded. A FUSE `device` is passed as its stdin.
fn run_mount(fs_type: &str, options: &str, mount_point: &Path, device: Option<&File>) -> bool {
    let mut command = Command::new("mount");
    command
        .args(["-i", "-t", fs_type, "-o", options, fs_type])
        .arg(mount_point)
        .stderr(Stdio::null());
    if let Some(device) = device {
        command.stdin(device.try_clone().expect("a file can be cloned"));
    }
    command.status().expect("mount is installed").success()
}

/// The minor device number of a mount, which names its FUSE connection. It comes from `mountinfo`,
/// because `stat` on the file system would hang.
fn minor_device_number(mount_point: &Path) -> String {
    const DEVICE_FIELD: usize = 2;
    const MOUNT_POINT_FIELD: usize = 4;
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mounts can be read");
    let mut rows = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    let fields = rows.find(|fields| Path::new(fields[MOUNT_POINT_FIELD]) == mount_point);
    let fields = fields.expect("the file system is mounted");
    let (_major, minor) = fields[DEVICE_FIELD].split_once(':').expect("a device has two numbers");
    minor.to_string()
}

impl HungFilesystem {
    /// Mounts the file system in a new temporary directory. Needs root.
    pub fn mount() -> HungFilesystem {
        super::require_root();
        let device = File::options().read(true).write(true).open("/dev/fuse");
        let device = device.expect("this test needs FUSE: modprobe fuse");
        let directory = tempfile::Builder::new().prefix("yard-hung-fs-").tempdir();
        let directory = directory.expect("a directory can be created");
        let guard = CleanupGuard::for_mounts(directory.path().as_os_str());
        let mount_point = directory.path().join(HUNG_MOUNT_NAME);
        let fusectl_dir = directory.path().join(FUSECTL_MOUNT_NAME);
        [&mount_point, &fusectl_dir].into_iter().for_each(|path| create_private_dir(path));
        let options = "fd=0,rootmode=40000,user_id=0,group_id=0";
        assert!(
            run_mount("fuse", options, &mount_point, Some(&device)),
            "this test needs to mount FUSE"
        );
        let abort_file = fusectl_dir.join(minor_device_number(&mount_point)).join("abort");
        let has_pending_request = Arc::new(AtomicBool::new(false));
        let server = {
            let has_pending_request = Arc::clone(&has_pending_request);
            std::thread::spawn(move || serve_only_init(device, &has_pending_request))
        };
        let filesystem = HungFilesystem {
            directory,
            abort_file,
            has_pending_request,
            server: Some(server),
            _guard: guard,
        };
        let is_fusectl_mounted = run_mount("fusectl", "rw", &fusectl_dir, None);
        assert!(
            is_fusectl_mounted && filesystem.abort_file.exists(),
            "fusectl must provide the abort file"
        );
        filesystem
    }

    /// The path of a file on this file system. Opening it blocks.
    pub fn file(&self) -> PathBuf {
        self.directory.path().join(HUNG_MOUNT_NAME).join("file")
    }

    /// Whether the server has read a request that it will not answer. Only from then on is the
    /// waiting process unkillable.
    pub fn has_pending_request(&self) -> bool {
        self.has_pending_request.load(Ordering::Relaxed)
    }

    /// Aborts the FUSE connection, so that all waiting requests fail.
    pub fn abort(&mut self) {
        let Some(server) = self.server.take() else { return };
        // Abort before joining: the server thread exits only when the connection is aborted.
        fs::write(&self.abort_file, "1").expect("the file system can be aborted");
        let _ = server.join();
    }
}

impl Drop for HungFilesystem {
    fn drop(&mut self) {
        if self.abort_file.exists() {
            self.abort();
        }
        for mount_name in [FUSECTL_MOUNT_NAME, HUNG_MOUNT_NAME] {
            let _ = Command::new("umount")
                .arg("-l")
                .arg(self.directory.path().join(mount_name))
                .status();
        }
    }
}

/// Reads requests until the connection is aborted, and answers only `FUSE_INIT`.
fn serve_only_init(mut device: File, has_pending_request: &AtomicBool) {
    const FUSE_INIT: u32 = 26;
    const INIT_REPLY_BYTES: u32 = 80;
    // The request header starts with its length, opcode and id.
    const OPCODE_RANGE: std::ops::Range<usize> = 4..8;
    const REQUEST_ID_RANGE: std::ops::Range<usize> = 8..16;
    let mut request = vec![0; 256 * 1024];
    while let Ok(len) = device.read(&mut request) {
        if len < REQUEST_ID_RANGE.end || request[OPCODE_RANGE] != FUSE_INIT.to_ne_bytes() {
            has_pending_request.store(true, Ordering::Relaxed);
            continue;
        }
        // `fuse_out_header`: the length, no error, and the request's id.
        let mut reply = Vec::new();
        reply.extend(INIT_REPLY_BYTES.to_ne_bytes());
        reply.extend(0u32.to_ne_bytes());
        reply.extend(&request[REQUEST_ID_RANGE]);
        // `fuse_init_out`: version 7.31, 64 KiB of readahead, no flags, 12 background requests with
        // congestion at 9, writes of 64 KiB, a time granularity of 1 ns, and 1 page per request.
        for field in [7u32, 31, 65_536, 0, 12 | 9 << 16, 65_536, 1, 1] {
            reply.extend(field.to_ne_bytes());
        }
        reply.resize(INIT_REPLY_BYTES as usize, 0);
        device.write_all(&reply).expect("the kernel accepts the reply to FUSE_INIT");
    }
}
