//! Distinguishes the processes of this agent's jobs from all others, which are called *foreign*.

use std::path::{Path, PathBuf};
use yard_agent_base::process::command_line_start;

/// The limit on the ancestors that are examined, since the process tree may be deep and may change
/// during the walk.
const ANCESTORS_MAX: usize = 64;

/// Recognizes the processes of jobs by their cgroup or their shim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobProcessMatcher {
    /// The name of the cgroup that contains all jobs of this agent; `None` if cgroups are disabled.
    cgroup_name: Option<String>,
    /// The `yard` executable. A shim's command line begins with `yard shim`.
    yard_executable: PathBuf,
    proc_dir: PathBuf,
    /// The setting `health.desktop_programs`.
    pub(super) desktop_programs: Vec<String>,
}

impl JobProcessMatcher {
    pub(crate) fn new(cgroup_name: Option<String>, yard_executable: PathBuf) -> JobProcessMatcher {
        JobProcessMatcher {
            cgroup_name,
            yard_executable,
            proc_dir: PathBuf::from("/proc"),
            desktop_programs: Vec::new(),
        }
    }

    /// Whether a process runs a program of a desktop that uses CUDA, such as a remote desktop.
    pub(super) fn is_desktop_program(&self, pid: u32) -> bool {
        // The kernel truncates the name of a process to this length.
        const NAME_BYTES_MAX: usize = 15;
        let name = std::fs::read_to_string(self.proc_dir.join(pid.to_string()).join("comm"));
        let name = name.as_deref().unwrap_or_default().trim_end();
        let is_match =
            |program: &String| program[..program.floor_char_boundary(NAME_BYTES_MAX)] == *name;
        self.desktop_programs.iter().any(is_match)
    }

    /// Whether a process is running and belongs to no job. A process that has exited or cannot be
    /// inspected is not foreign.
    pub(crate) fn is_foreign(&self, pid: u32) -> bool {
        let process_dir = self.proc_dir.join(pid.to_string());
        if let (Some(cgroup_name), Ok(cgroups)) =
            (&self.cgroup_name, std::fs::read_to_string(process_dir.join("cgroup")))
            && cgroups.lines().any(|line| line.split('/').any(|component| component == cgroup_name))
        {
            return false;
        }
        process_dir.exists() && !self.may_descend_from_shim(pid)
    }

    /// Whether the process is a shim or descends from one. Orphaned descendants of ranks count too,
    /// since the shim is their subreaper. Also true if an ancestor exits during the walk.
    fn may_descend_from_shim(&self, pid: u32) -> bool {
        let mut pid = pid;
        for _ in 0..ANCESTORS_MAX {
            if self.is_shim(pid) {
                return true;
            }
            match self.parent_pid(pid) {
                // The process has exited, so its ancestors are unknown.
                None => return true,
                // The walk has reached the kernel or `init`.
                Some(0 | 1) => return false,
                Some(parent) => pid = parent,
            }
        }
        false
    }

    fn is_shim(&self, pid: u32) -> bool {
        let cmdline = command_line_start(&self.proc_dir.join(pid.to_string()).join("cmdline"));
        let mut argv = cmdline.split(|byte| *byte == 0);
        let program = argv.next().map(|arg| Path::new(std::str::from_utf8(arg).unwrap_or("")));
        let is_yard =
            program.is_some_and(|program| program.file_name() == self.yard_executable.file_name());
        is_yard && argv.next() == Some(b"shim")
    }

    /// The parent's pid, or `None` if the process has exited.
    fn parent_pid(&self, pid: u32) -> Option<u32> {
        let stat =
            std::fs::read_to_string(self.proc_dir.join(pid.to_string()).join("stat")).ok()?;
        // The format is `PID (NAME) STATE PPID ...`, and the name may contain spaces and
        // parentheses.
        let (_, after_name) = stat.rsplit_once(')')?;
        after_name.split_whitespace().nth(1)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a fake `/proc` from (pid, parent pid, command line, cgroups).
    fn fake_proc(processes: &[(u32, u32, &str, &str)]) -> (tempfile::TempDir, JobProcessMatcher) {
        let temp_dir = tempfile::tempdir().unwrap();
        for (pid, parent_pid, argv, cgroups) in processes {
            let process_dir = temp_dir.path().join(pid.to_string());
            std::fs::create_dir(&process_dir).unwrap();
            std::fs::write(process_dir.join("cmdline"), argv.replace(' ', "\0")).unwrap();
            std::fs::write(process_dir.join("stat"), format!("{pid} (a) b) S {parent_pid} 1 1"))
                .unwrap();
            std::fs::write(process_dir.join("cgroup"), cgroups).unwrap();
        }
        let proc_dir = temp_dir.path().to_path_buf();
        let matcher = JobProcessMatcher {
            cgroup_name: Some("yard-n1".into()),
            yard_executable: "/usr/bin/yard".into(),
            proc_dir,
            desktop_programs: Vec::new(),
        };
        (temp_dir, matcher)
    }

    #[test]
    fn ranks_are_recognized_by_their_cgroup_or_shim() {
        let (_temp_dir, matcher) = fake_proc(&[
            (10, 1, "/usr/bin/yard shim /sys/a", "0::/system.slice"),
            (11, 10, "python train.py", "0::/user.slice"),
            (12, 1, "python train.py", "4:memory:/yard-n1/a57\n0::/x"),
            (13, 1, "python train.py", "4:memory:/yard-n10/a57\n0::/x"),
            (14, 1, "/usr/bin/yard agent run", "0::/x"),
            (15, 14, "python shim", "0::/x"),
        ]);
        let foreign_pids: Vec<u32> = (11..=16).filter(|pid| matcher.is_foreign(*pid)).collect();
        assert_eq!(foreign_pids, [13, 14, 15], "16 has exited");
    }
}
