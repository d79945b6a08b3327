//! Controls systemd through `systemctl`.

use std::path::Path;
use std::process::{Command, Stdio};
use yard_cli::failure::{Failure, exit};

/// This directory exists only if the machine was booted with systemd.
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// Fails unless systemd is running on this machine.
pub(super) fn check_running() -> Result<(), Failure> {
    if Path::new(SYSTEMD_RUNTIME_DIR).is_dir() {
        Ok(())
    } else {
        let hint = "start `yard coordinator run` or `yard agent run` with this machine's \
                 service manager; --root DIR installs into an image";
        Err(Failure::new(exit::FAILED, "systemd is not running on this machine", hint))
    }
}

/// Whether a unit is running, starting or reloading.
pub(super) fn is_active(unit: &str) -> bool {
    let result = Command::new("systemctl").args(["is-active", unit]).stdin(Stdio::null()).output();
    result.is_ok_and(|output| {
        let state = String::from_utf8_lossy(&output.stdout).trim().to_string();
        matches!(state.as_str(), "active" | "activating" | "reloading")
    })
}

/// Runs `systemctl` with these arguments. Returns an error if it cannot start or exits with a
/// failure.
pub(super) fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let command_line = format!("systemctl {}", arguments.join(" "));
    let result = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output();
    let output = result.map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot run systemctl: {error}"), /* fix */ "")
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_string();
    let hint = match arguments.last() {
        Some(unit) if matches!(arguments.first(), Some(&"start" | &"restart")) => {
            format!("check the service's log: journalctl -u {unit} -n 20")
        }
        _ => String::new(),
    };
    Err(Failure::new(exit::FAILED, format!("{command_line}: {stderr}"), hint))
}
