//! Runs first-boot data with a temporary directory as the root, and a fake `systemctl`.

use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A fake program that appends its name, arguments and stdin to the file `$CALLS`.
pub(super) const RECORDING_PROGRAM: &str = "#!/bin/sh\necho \"${0##*/} $* <$(cat)\" >>\"$CALLS\"\n";
/// The address at which the VM reaches servers on the host's loopback.
pub(crate) const HYPERVISOR_ADDRESS: &str = "127.0.0.2";

/// A temporary directory that serves as the root file system of a VM.
pub(crate) struct FakeVm(TempDir);

impl FakeVm {
    /// A VM on which cloud-init has run the `bootcmd` of `user_data`. The file `bootcmd-calls`
    /// records how those commands called `systemctl`.
    pub(crate) fn from_user_data(user_data: &str) -> FakeVm {
        let vm = FakeVm(tempfile::tempdir().unwrap());
        let meta_data =
            json!({"yard_address": "198.18.0.9", "yard_hypervisor": HYPERVISOR_ADDRESS});
        let instance_data = json!({"ds": {"meta_data": meta_data}}).to_string();
        vm.write("run/cloud-init/instance-data.json", &instance_data);
        vm.write("etc/hosts", "127.0.0.1 localhost\n127.0.1.1 gpu-a\n");
        vm.write("etc/apt/apt.conf.d/20auto-upgrades", "APT::Periodic::Unattended-Upgrade \"1\";");
        vm.link("etc/systemd/system/timers.target.wants/dnf-automatic.timer", "absent");
        vm.write("run/systemd/system/other.service", "");
        vm.write("bin/systemctl", RECORDING_PROGRAM);
        vm.write("bin/sync", "#!/bin/sh\n");
        vm.write("bin/journalctl", "#!/bin/sh\necho '1 INFO a: noise'; echo '2 WARN a: odd'\n");
        let (_, block) = user_data.split_once("bootcmd:\n- |\n ").unwrap();
        let mut commands = block.replace("\n ", "\n");
        // Move the absolute paths in the commands into the VM's root directory.
        for preceding_char in [' ', '>', '"'] {
            for directory in ["run/", "etc/"] {
                let path_in_vm = format!("{preceding_char}{}", vm.path(directory).display());
                commands = commands.replace(&format!("{preceding_char}/{directory}"), &path_in_vm);
            }
        }
        let mut shell = vm.command("sh");
        shell.args(["-ec", &commands]).env("CALLS", vm.path("bootcmd-calls"));
        assert!(shell.output().unwrap().status.success());
        vm
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    /// Writes an executable file.
    pub(crate) fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Creates a symlink at `path` that points to `target`.
    pub(super) fn link(&self, path: &str, target: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(target, path).unwrap();
    }

    pub(super) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    pub(super) fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.path(path)).unwrap().permissions().mode() & 0o777
    }

    /// Runs the first-boot service, and returns its exit code and console output.
    pub(crate) fn boot(&self) -> (Option<i32>, String) {
        let output = self.command("sh").args(["-c", &self.service_command()]).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    }

    /// The shell command of the first-boot service, with a time limit and without pauses.
    pub(super) fn service_command(&self) -> String {
        let unit = self.read("run/systemd/system/yard-first-boot.service");
        let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
        // Replace the script's two arguments: the root directory, and the pause in seconds.
        let script_command = line.strip_suffix(" / 10").unwrap();
        format!("timeout 30 {script_command} {} 0", self.0.path().display())
    }

    /// A command whose working directory is the VM's root, and whose `PATH` begins with the VM's
    /// fake programs.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("CALLS", self.path("calls")).stderr(Stdio::inherit());
        command
            .env("PATH", format!("{}:/usr/bin:/bin:/usr/sbin:/sbin", self.path("bin").display()));
        command.current_dir(self.0.path());
        command
    }
}
