//! Recognizes event files that other jobs write to a shared TensorBoard directory.
//!
//! Writers name their files `events.out.tfevents.TIME.HOST`, and most append `.PID.COUNTER`.

use std::{env, fs};

const ASSIGNMENT_VARIABLE: &str = "YARD_ASSIGNMENT";

#[derive(Debug, PartialEq, Eq)]
enum Writer {
    Unknown,
    OtherHost,
    Process(u32),
}

/// Describes the foreign writer of this file; `None` if the writer may be this job.
pub(super) fn other_writer(path: &str) -> Option<&'static str> {
    match parse(path, nix::unistd::gethostname().ok()?.to_str()?) {
        Writer::Unknown => None,
        Writer::OtherHost => Some("another host"),
        Writer::Process(pid) => {
            let variables = fs::read(format!("/proc/{pid}/environ")).ok()?;
            let assignment = variables.split(|byte| *byte == 0).find_map(|variable| {
                variable.strip_prefix(ASSIGNMENT_VARIABLE.as_bytes())?.strip_prefix(b"=")
            })?;
            (assignment != env::var(ASSIGNMENT_VARIABLE).ok()?.as_bytes()).then_some("another job")
        }
    }
}

fn parse(path: &str, own_host: &str) -> Writer {
    let name =
        path.rsplit_once("/events.out.tfevents.").and_then(|(_, suffix)| suffix.split_once('.'));
    let Some((_, writer)) = name else { return Writer::Unknown };
    let rest =
        writer.strip_prefix(own_host).filter(|rest| !rest.starts_with(char::is_alphanumeric));
    let Some(rest) = rest else { return Writer::OtherHost };
    rest.split('.').nth(1).and_then(|pid| pid.parse().ok()).map_or(Writer::Unknown, Writer::Process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_name_identifies_its_writer() {
        let writer = |end| parse(&format!("/runs/events.out.tfevents.1798{end}"), "gpu.n1");
        assert_eq!(writer(".gpu.n1.77.0.v2"), Writer::Process(77));
        assert_eq!(writer(".gpu.n12.77.0"), Writer::OtherHost);
        assert_eq!([writer(".gpu.n1"), writer("")], [Writer::Unknown, Writer::Unknown]);
    }
}
