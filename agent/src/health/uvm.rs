//! The device file `/dev/nvidia-uvm` (unified virtual memory), without which CUDA fails with
//! "unknown error".
//!
//! NVML does not need the device, so the file may still be missing when the first job starts. CUDA
//! would create the file with the setuid program `nvidia-modprobe`, but ranks run with Linux's
//! `no_new_privs` flag, which disables setuid. So the agent runs that program.

use super::Options;
use std::fs::File;
use std::io;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long one periodic check of the node's GPUs waits for `nvidia-modprobe`. If the program takes
/// longer, a later check finds the device.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the exit of `nvidia-modprobe` is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates the device whenever it is missing.
#[derive(Debug, Default)]
pub(super) struct UvmDevice {
    /// The `nvidia-modprobe` process, until it is reaped.
    modprobe: Option<Child>,
}

impl UvmDevice {
    /// Creates the device if it is missing. Returns `None` if it is usable or not needed, and
    /// otherwise the reason why CUDA cannot work. Blocks.
    pub(super) fn create_and_diagnose(&mut self, options: &Options) -> Option<String> {
        self.try_reap_modprobe();
        // Without `nvidiactl`, the node does not use the native Linux driver, and does not need the
        // device. That is the case on WSL.
        if !options.dev_dir.join("nvidiactl").exists() {
            return None;
        }
        // Open the device rather than test for its existence: an unloaded module may have left a
        // device file behind.
        let device = options.dev_dir.join("nvidia-uvm");
        let try_open = || File::options().read(true).write(true).open(&device);
        if try_open().is_ok() {
            return None;
        }
        let spawn_result = self.run_modprobe(options);
        let Err(error) = try_open() else { return None };
        let program = options.nvidia_modprobe.display();
        let fix = match spawn_result {
            Ok(()) => format!("run `{program} -u -c 0` as root, and check `dmesg`"),
            Err(error) => format!("install {program}, which creates it ({})", error.kind()),
        };
        Some(format!("CUDA needs {}, which cannot be opened: {error}; {fix}", device.display()))
    }

    /// Starts `nvidia-modprobe`, which loads the kernel module and creates the device, and waits
    /// briefly for its exit. Does nothing if an earlier run has not exited.
    fn run_modprobe(&mut self, options: &Options) -> io::Result<()> {
        if self.modprobe.is_some() {
            return Ok(());
        }
        let mut command = Command::new(&options.nvidia_modprobe);
        command.args(["-u", "-c", "0"]).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.modprobe = Some(command.spawn()?);
        // A longer wait would be reported as a hung GPU driver.
        let deadline = Instant::now() + MODPROBE_TIMEOUT.min(options.hang_timeout / 2);
        while !self.try_reap_modprobe() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Reaps `nvidia-modprobe` if it has exited. Returns false if it is still running.
    fn try_reap_modprobe(&mut self) -> bool {
        self.modprobe.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        self.modprobe.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Regular files stand for the device files.
    #[test]
    fn only_a_node_with_the_linux_driver_needs_the_device() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dev_dir = temp_dir.path().into();
        let nvidia_modprobe = temp_dir.path().join("absent");
        let options = Options { dev_dir, nvidia_modprobe, ..Options::default() };
        let mut uvm = UvmDevice::default();
        assert_eq!(uvm.create_and_diagnose(&options), None);
        fs::write(temp_dir.path().join("nvidiactl"), "").unwrap();
        let reason = uvm.create_and_diagnose(&options).unwrap();
        assert!(reason.contains("nvidia-uvm") && reason.contains("install "), "{reason}");
        fs::write(temp_dir.path().join("nvidia-uvm"), "").unwrap();
        assert_eq!(uvm.create_and_diagnose(&options), None);
    }
}
