//! Background processes that a task leaves behind when its main processes have ended.
//!
//! Most of it ends by itself in a moment, and has to: `exec > >(tee run.log)` of a script leaves a
//! `tee` that still holds the last lines, the error itself among them. What goes on is asked to
//! end, then killed, and that is said: whoever wrote `nohup train.py &` last takes it for running.

use nix::libc;
use yard_agent_base::process;

/// How long it has to end by itself, in milliseconds.
const ALONE_MS: u64 = 1_000;
/// How long it has once it was asked to.
const ASKED_MS: u64 = 2_000;
/// Programs that are named.
const NAMED_MAX: usize = 4;

/// The processes that outlive their task.
#[derive(Debug)]
pub(super) struct BackgroundProcesses {
    /// When the last main process had ended.
    since_ms: u64,
    /// What was asked to end, by name; none: nothing yet.
    asked: Option<Vec<String>>,
}

impl BackgroundProcesses {
    pub(super) fn new(since_ms: u64) -> BackgroundProcesses {
        BackgroundProcesses { since_ms, asked: None }
    }

    /// Does what is due with those that are left. Returns whether it is time to kill them.
    pub(super) fn go_on(&mut self, left: &[i32], now_ms: u64) -> bool {
        if now_ms < self.since_ms + ALONE_MS {
            return false;
        }
        if self.asked.is_none() {
            self.asked = Some(left.iter().filter_map(|pid| process::name(*pid)).collect());
            for pid in left {
                process::send(*pid, libc::SIGTERM);
            }
        }
        now_ms >= self.since_ms + ALONE_MS + ASKED_MS
    }

    /// When something is due next.
    pub(super) fn due_ms(&self) -> u64 {
        let asked_ms = if self.asked.is_some() { ASKED_MS } else { 0 };
        self.since_ms + ALONE_MS + asked_ms
    }

    /// What to tell the job's user of those that did not end by themselves.
    pub(super) fn remark(&self) -> Option<String> {
        let mut names = self.asked.clone().filter(|names| !names.is_empty())?;
        names.sort_unstable();
        names.dedup();
        let more = if names.len() > NAMED_MAX { " and others" } else { "" };
        names.truncate(NAMED_MAX);
        Some(format!(
            "yard: background processes were terminated when the command exited: {}{more}. A \
             job lasts only as long as its command: run the main program without `&`, or end \
             the script with `wait`\n",
            names.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_has_a_moment_is_asked_and_then_killed() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let left = [child.id() as i32];
        // Its parent may go on before the kernel has given it its name.
        let name = format!("/proc/{}/comm", child.id());
        while std::fs::read_to_string(&name).unwrap() != "sleep\n" {}
        let mut background = BackgroundProcesses::new(7);
        assert!(!background.go_on(&left, 7) && background.remark().is_none());
        assert_eq!(background.due_ms(), 7 + ALONE_MS);
        assert!(!background.go_on(&left, 7 + ALONE_MS));
        assert_eq!(child.wait().unwrap().code(), None, "it was asked to end");
        assert_eq!(background.due_ms(), 7 + ALONE_MS + ASKED_MS);
        assert!(background.go_on(&left, 7 + ALONE_MS + ASKED_MS));
        let remark = background.remark().unwrap();
        assert!(remark.contains("the command exited: sleep. A job"), "{remark}");
    }
}
