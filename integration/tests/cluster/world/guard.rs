//! Cleans up after a test that is killed, for example by the test runner's timeout.
//!
//! A shell reads from a pipe whose write end only the test has. A test that finishes normally
//! writes a line, and the shell exits. If the pipe is closed without a line, the shell runs its
//! cleanup script. It has its own process group, because test runners kill the test's group.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Kills all processes whose command line contains `$FOLDER`, and removes that directory. It also
/// runs `yard dev reset`, because the command lines of ranks do not contain that path.
const HOME: &str = r#"
end_all() {
    for file in $(printf '%s\n' "$FOLDER" | grep -lsaF -f - /proc/[0-9]*/cmdline); do
        pid="${file#/proc/}"
        kill -9 "${pid%/cmdline}" 2>/dev/null
    done
}
end_all
"$PROGRAM" dev reset --yes
end_all
rm -rf -- "$FOLDER"
"#;

/// Removes the network namespaces `$NAMES`.
const NETWORK: &str = r#"for name in $NAMES; do ip netns del "$name"; done"#;

/// Unmounts everything in `$FOLDER`, and removes that directory. The processes that were blocked on
/// those mounts were killed with the test.
const MOUNTS: &str = r#"
for part in "$FOLDER"/*; do umount -l "$part"; done
rm -rf --one-file-system -- "$FOLDER"
"#;

/// A shell that runs a cleanup script if the test dies before it drops this value.
#[derive(Debug)]
pub(crate) struct Guard(Child);

impl Guard {
    /// Guards a test's home directory. `program` is the `yard` that the test runs, and `vars` is
    /// its environment.
    pub(crate) fn of_home(directory: &OsStr, program: &OsStr, vars: &[(&str, &OsStr)]) -> Guard {
        let all_vars = [&[("FOLDER", directory), ("PROGRAM", program)], vars].concat();
        Guard::start(HOME, &all_vars)
    }

    /// Guards network namespaces. `names` is separated by spaces.
    pub(crate) fn of_network(names: &str) -> Guard {
        Guard::start(NETWORK, &[("NAMES", OsStr::new(names))])
    }

    /// Guards a directory in which file systems are mounted.
    pub(crate) fn of_mounts(directory: &OsStr) -> Guard {
        Guard::start(MOUNTS, &[("FOLDER", directory)])
    }

    fn start(cleanup_script: &str, vars: &[(&str, &OsStr)]) -> Guard {
        let script = format!("read -r told && exit 0\n{cleanup_script}");
        let mut shell = Command::new("sh");
        // Paths are passed in the environment, and the shell runs in `/`. So it neither matches a
        // search for the test's processes nor keeps the test's directories busy.
        shell.args(["-c", &script]).envs(vars.iter().copied()).current_dir("/").process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Guard(shell.spawn().expect("a shell can be started"))
    }

    /// Closes the pipe as the death of the test would, and waits until the cleanup has finished.
    fn abandon(mut self) {
        drop(self.0.stdin.take());
        self.0.wait().expect("a child can be waited for");
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(mut pipe) = self.0.stdin.take() {
            // The write only fails if the shell has already exited.
            let _ = pipe.write_all(b"over\n");
        }
        let _ = self.0.wait();
    }
}

mod tests {
    use super::*;
    use crate::world::process::Process;
    use crate::world::{Home, await_true, need_root, private_folder};

    #[test]
    fn what_a_killed_test_leaves_goes() {
        // A subdirectory plays the home of the killed test.
        let home = Home::new();
        let directory = home.path("killed");
        private_folder(&directory);
        let file = directory.join("log");
        std::fs::write(&file, "").expect("a file can be written");
        let mut leftover_child =
            Command::new("tail").arg("-f").arg(&file).spawn().expect("tail is installed");
        let process = Process::find(leftover_child.id() as i32).expect("tail runs");
        let path_in_home = |name: &str| home.path(name).into_os_string();
        let config = path_in_home("config");
        let data = path_in_home("data");
        let vars: [(&str, &OsStr); 2] = [("XDG_CONFIG_HOME", &config), ("XDG_DATA_HOME", &data)];
        let guard = Guard::of_home(directory.as_os_str(), OsStr::new("true"), &vars);
        drop(guard);
        assert!(process.lives() && directory.exists(), "a dropped guard must not clean up");
        Guard::of_home(directory.as_os_str(), OsStr::new("true"), &vars).abandon();
        let _ = leftover_child.wait();
        await_true("the process is gone", || !process.lives());
        assert!(!directory.exists());
    }

    #[test]
    fn the_network_of_a_killed_test_goes_as_root() {
        need_root();
        let name = format!("yard-guard-{}", std::process::id());
        let namespace_exists = || std::path::Path::new("/run/netns").join(&name).exists();
        let status = Command::new("ip").args(["netns", "add", &name]).status();
        assert!(status.expect("ip is installed").success() && namespace_exists());
        Guard::of_network(&format!("{name} yard-that-never-was")).abandon();
        assert!(!namespace_exists());
    }
}
