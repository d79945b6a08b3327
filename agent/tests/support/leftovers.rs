//! Cleans up the processes that a failed test leaves behind.

use std::path::Path;

/// Kills every process whose working directory is below `directory`. This finds shims even without
/// cgroups, and their ranks die with them.
pub(crate) fn kill_processes_working_in(directory: &Path) {
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse().ok());
        let cwd = std::fs::read_link(entry.path().join("cwd")).unwrap_or_default();
        if let Some(pid) = pid.filter(|_| cwd.starts_with(directory)) {
            let pid = nix::unistd::Pid::from_raw(pid);
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}
