//! Records when running processes flush to disk (`fsync`, `fdatasync`), so that benchmarks can
//! count the flushes. It uses ftrace, which, unlike `strace`, does not slow the processes down.

use crate::latency::wall_time;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TRACEFS_DIR: &str = "/sys/kernel/tracing";

/// Records the flushes of some processes, and of their current and future descendants.
pub(crate) struct FlushTracer {
    /// A private ftrace instance, because other programs may be tracing too.
    instance_dir: PathBuf,
}

impl FlushTracer {
    /// Starts tracing.
    ///
    /// # Errors
    /// If the kernel does not support tracing, or this process may not use it.
    pub(crate) fn start(pids: &[u32]) -> io::Result<FlushTracer> {
        let tracefs = Path::new(TRACEFS_DIR);
        if !tracefs.join("instances").exists() {
            let mount_status =
                Command::new("mount").args(["-t", "tracefs", "none", TRACEFS_DIR]).status()?;
            if !mount_status.success() {
                return Err(io::Error::other("tracefs cannot be mounted"));
            }
        }
        let instance_dir = tracefs.join(format!("instances/yard-{}", std::process::id()));
        fs::create_dir(&instance_dir)?;
        let tracer = FlushTracer { instance_dir };
        tracer.write_control_file("trace_clock", "mono")?;
        tracer.write_control_file("options/event-fork", "1")?;
        let traced_ids: Vec<String> = pids.iter().flat_map(|pid| thread_ids(*pid)).collect();
        tracer.write_control_file("set_event_pid", &traced_ids.join(" "))?;
        tracer.write_control_file("events/syscalls/sys_enter_fsync/enable", "1")?;
        tracer.write_control_file("events/syscalls/sys_enter_fdatasync/enable", "1")?;
        Ok(tracer)
    }

    fn write_control_file(&self, file: &str, value: &str) -> io::Result<()> {
        fs::write(self.instance_dir.join(file), value)
    }

    /// Stops tracing, and returns the start time of each flush, since the Unix epoch.
    pub(crate) fn into_flush_times(self) -> io::Result<Vec<Duration>> {
        // A marker written at a known wall time relates the trace clock to the wall clock.
        let marker_wall_time = wall_time();
        self.write_control_file("trace_marker", "now")?;
        let trace = fs::read_to_string(self.instance_dir.join("trace"))?;
        let marker_line = trace.lines().rev().find(|line| line.contains("tracing_mark_write"));
        let marker_trace_time = marker_line
            .and_then(parse_timestamp)
            .ok_or_else(|| io::Error::other("the trace lacks the marker"))?;
        // `sys_f` matches both `sys_fsync` and `sys_fdatasync`.
        let trace_times =
            trace.lines().filter(|line| line.contains("sys_f")).filter_map(parse_timestamp);
        let to_wall_time =
            |trace_time: Duration| (marker_wall_time + trace_time).checked_sub(marker_trace_time);
        Ok(trace_times.filter_map(to_wall_time).collect())
    }
}

impl Drop for FlushTracer {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.instance_dir);
    }
}

/// The thread ids of a process and of all its descendants.
fn thread_ids(pid: u32) -> Vec<String> {
    let mut ids = Vec::new();
    for thread_dir in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        ids.push(thread_dir.file_name().to_string_lossy().into_owned());
        let children = fs::read_to_string(thread_dir.path().join("children")).unwrap_or_default();
        let children = children.split_whitespace().filter_map(|child| child.parse().ok());
        ids.extend(children.flat_map(thread_ids));
    }
    ids
}

/// Parses the timestamp of a trace line, which has this form:
/// `NAME-PID [CPU] FLAGS SECONDS.MICROSECONDS: sys_fdatasync(fd: 9)`.
fn parse_timestamp(line: &str) -> Option<Duration> {
    let (header, _) = line.split_once(": ")?;
    let (seconds, micros) = header.split_whitespace().last()?.split_once('.')?;
    Some(Duration::from_secs(seconds.parse().ok()?) + Duration::from_micros(micros.parse().ok()?))
}
