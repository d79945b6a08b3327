//! Cleans up after a test that is killed, for example by the test runner's timeout.
//!
//! A shell reads from a pipe whose write end only the test has. A test that finishes normally
//! writes a line, and the shell exits. If the pipe is closed without a line, the shell runs its
//! cleanup script. The shell has its own process group, because test runners kill the test's group.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Kills all processes whose command line contains `$GUARDED_DIR`, and removes that directory. It
/// also runs `yard dev reset`, because the command lines of ranks do not contain that path.
const HOME_CLEANUP: &str = r#"
kill_all() {
    for file in $(printf '%s\n' "$GUARDED_DIR" | grep -lsaF -f - /proc/[0-9]*/cmdline); do
        pid="${file#/proc/}"
        kill -9 "${pid%/cmdline}" 2>/dev/null
    done
}
kill_all
"$PROGRAM" dev reset --yes
kill_all
for image in "$GUARDED_DIR"/*.ext4; do umount -l "${image%.ext4}"; done
rm -rf -- "$GUARDED_DIR"
"#;

/// Removes the network namespaces `$NAMES`.
const NETWORK_CLEANUP: &str = r#"for name in $NAMES; do ip netns del "$name"; done"#;

/// Unmounts everything in `$GUARDED_DIR`, and removes that directory. The processes that were
/// blocked on those mounts were killed with the test.
const MOUNTS_CLEANUP: &str = r#"
for mount_point in "$GUARDED_DIR"/*; do umount -l "$mount_point"; done
rm -rf --one-file-system -- "$GUARDED_DIR"
"#;

/// A shell that runs a cleanup script if the test dies before it drops this value.
#[derive(Debug)]
pub struct CleanupGuard(Child);

impl CleanupGuard {
    /// Guards a test's home directory. `program` is the `yard` that the test runs, and `vars` is
    /// its environment.
    pub fn for_home(directory: &OsStr, program: &OsStr, vars: &[(&str, &OsStr)]) -> CleanupGuard {
        let all_vars = [&[("GUARDED_DIR", directory), ("PROGRAM", program)], vars].concat();
        CleanupGuard::start(HOME_CLEANUP, &all_vars)
    }

    /// Guards network namespaces. `names` lists them, separated by spaces.
    pub fn for_network(names: &str) -> CleanupGuard {
        CleanupGuard::start(NETWORK_CLEANUP, &[("NAMES", OsStr::new(names))])
    }

    /// Guards a directory in which file systems are mounted.
    pub fn for_mounts(directory: &OsStr) -> CleanupGuard {
        CleanupGuard::start(MOUNTS_CLEANUP, &[("GUARDED_DIR", directory)])
    }

    fn start(cleanup_script: &str, vars: &[(&str, &OsStr)]) -> CleanupGuard {
        let script = format!("read -r line && exit 0\n{cleanup_script}");
        let mut shell = Command::new("sh");
        // Paths are passed in the environment, and the shell runs in `/`. So it neither matches a
        // search for the test's processes nor keeps the test's directories busy.
        shell.args(["-c", &script]).envs(vars.iter().copied()).current_dir("/").process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        CleanupGuard(shell.spawn().expect("a shell can be started"))
    }

    /// Closes the pipe as the death of the test would, and waits until the cleanup has finished.
    #[cfg(test)]
    fn simulate_killed_test(mut self) {
        drop(self.0.stdin.take());
        self.0.wait().expect("a child can be waited for");
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        if let Some(mut pipe) = self.0.stdin.take() {
            // The write only fails if the shell has already exited.
            let _ = pipe.write_all(b"finished\n");
        }
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::process::Process;
    use crate::world::{await_true, create_private_dir, require_root};

    #[test]
    fn processes_and_files_of_a_killed_test_are_removed() {
        // A subdirectory serves as the home of the killed test.
        let home = tempfile::tempdir().expect("a directory can be created");
        let directory = home.path().join("killed");
        create_private_dir(&directory);
        let file = directory.join("log");
        std::fs::write(&file, "").expect("a file can be written");
        let mut leftover_child =
            Command::new("tail").arg("-f").arg(&file).spawn().expect("tail is installed");
        let process = Process::find(leftover_child.id() as i32).expect("tail runs");
        let path_in_home = |name: &str| home.path().join(name).into_os_string();
        let config = path_in_home("config");
        let data = path_in_home("data");
        let vars: [(&str, &OsStr); 2] = [("XDG_CONFIG_HOME", &config), ("XDG_DATA_HOME", &data)];
        let fake_yard = OsStr::new("true");
        let guard = CleanupGuard::for_home(directory.as_os_str(), fake_yard, &vars);
        drop(guard);
        assert!(process.is_alive() && directory.exists(), "a dropped guard must not clean up");
        CleanupGuard::for_home(directory.as_os_str(), fake_yard, &vars).simulate_killed_test();
        let _ = leftover_child.wait();
        await_true("the process is gone", || !process.is_alive());
        assert!(!directory.exists());
    }

    #[yard_test::needs("root")]
    #[test]
    fn network_of_a_killed_test_is_removed_as_root() {
        require_root();
        let name = format!("yard-guard-{}", std::process::id());
        let namespace_exists = || std::path::Path::new("/run/netns").join(&name).exists();
        let status = Command::new("ip").args(["netns", "add", &name]).status();
        assert!(status.expect("ip is installed").success() && namespace_exists());
        CleanupGuard::for_network(&format!("{name} yard-that-never-was")).simulate_killed_test();
        assert!(!namespace_exists());
    }
}
