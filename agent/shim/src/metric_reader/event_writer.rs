//! Recognizes event files that other jobs write to a shared TensorBoard directory.
//!
//! An event file is named `events.out.tfevents.TIME.HOST`, and most libraries append
//! `.PID.COUNTER`.

use std::{env, fs};

/// The environment variable that identifies the assignment to which a process belongs.
const ASSIGNMENT_VARIABLE: &str = "YARD_ASSIGNMENT";

/// The writer of an event file, according to the file's name.
#[derive(Debug, PartialEq, Eq)]
enum EventFileWriter {
    /// The name has no host, or has this host but no process id.
    Unknown,
    OtherHost,
    /// The process with this id on this host.
    LocalProcess(u32),
}

/// Describes the writer of an event file as "another host" or "another job". Returns `None` if this
/// job may have written the file.
pub(super) fn describe_other_writer(path: &str) -> Option<&'static str> {
    match writer_from_path(path, nix::unistd::gethostname().ok()?.to_str()?) {
        EventFileWriter::Unknown => None,
        EventFileWriter::OtherHost => Some("another host"),
        EventFileWriter::LocalProcess(pid) => {
            let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
            let writer_assignment = environment.split(|byte| *byte == 0).find_map(|variable| {
                variable.strip_prefix(ASSIGNMENT_VARIABLE.as_bytes())?.strip_prefix(b"=")
            })?;
            let own_assignment = env::var(ASSIGNMENT_VARIABLE).ok()?;
            (writer_assignment != own_assignment.as_bytes()).then_some("another job")
        }
    }
}

fn writer_from_path(path: &str, own_host: &str) -> EventFileWriter {
    let Some((_, suffix)) = path.rsplit_once("/events.out.tfevents.") else {
        return EventFileWriter::Unknown;
    };
    let Some((_time, host_and_pid)) = suffix.split_once('.') else {
        return EventFileWriter::Unknown;
    };
    let after_host =
        host_and_pid.strip_prefix(own_host).filter(|rest| !rest.starts_with(char::is_alphanumeric));
    let Some(after_host) = after_host else { return EventFileWriter::OtherHost };
    // Any text after the host has the form `.PID.COUNTER`.
    let pid = after_host.split('.').nth(1).and_then(|pid| pid.parse().ok());
    pid.map_or(EventFileWriter::Unknown, EventFileWriter::LocalProcess)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_name_identifies_its_writer() {
        let writer_of =
            |suffix| writer_from_path(&format!("/runs/events.out.tfevents.1798{suffix}"), "gpu.n1");
        assert_eq!(writer_of(".gpu.n1.77.0.v2"), EventFileWriter::LocalProcess(77));
        assert_eq!(writer_of(".gpu.n12.77.0"), EventFileWriter::OtherHost);
        assert_eq!(
            [writer_of(".gpu.n1"), writer_of("")],
            [EventFileWriter::Unknown, EventFileWriter::Unknown]
        );
    }
}
