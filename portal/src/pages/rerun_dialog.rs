//! The dialog that submits a finished job again, optionally with more memory or more time.

use super::job_frame::JobFrame;
use crate::html::{self, action_button};
use crate::outcomes;
use maud::{Markup, html};
use yard_present::text;

pub(super) fn render(frame: &JobFrame, viewer_name: &str) -> Markup {
    let JobFrame { job, details, .. } = frame;
    let mut effect =
        format!("Submits a new job with the same code. The new job belongs to you, {viewer_name}");
    if job.owner != viewer_name {
        effect += &format!(", not to {}, and runs with your account and quota", job.owner);
    }
    effect.push('.');
    let time_limit = job.time_limit_ms.map_or("none".into(), text::duration);
    let fields = html! {
        // A job with several roles has an amount for each, which the editor can change.
        @if let [group] = &job.groups[..] {
            @let memory = group.memory_bytes.map_or("auto".into(), text::bytes);
            @let label = format!("Memory per node (now {memory})");
            (html::input(&label, "memory", "", "Unchanged; for example 8GiB"))
        }
        @let label = format!("Time limit per attempt (now {time_limit})");
        (html::input(&label, "time_limit", "", "Unchanged; for example 12h"))
        @if let Some(unfinished) = outcomes::describe_unfinished(details) {
            @let only_unfinished = format!("Only {unfinished}");
            @let options = [("true", &*only_unfinished), ("", "Everything")];
            (html::select("Run", "failed", "true", &options))
        }
        @if frame.function().is_some() {
            p.muted {
                "To correct the function, call " code { "yard.job(" (job.id) ").retry(function)" }
                " in Python."
            }
        }
    };
    let url = format!("jobs/{}", job.id);
    action_button(&url, &format!("job {}", job.id), "Rerun", &effect, fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1;

    #[test]
    fn the_dialog_names_the_owner_of_the_new_job() {
        let job = v1::Job { owner: "ann".into(), ..Default::default() };
        let frame = JobFrame { job, ..Default::default() };
        assert!(render(&frame, "ann").0.contains("belongs to you, ann."));
        assert!(render(&frame, "root").0.contains("belongs to you, root, not to ann,"));
    }
}
