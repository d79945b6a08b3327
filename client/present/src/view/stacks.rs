//! The output of `yard stacks`: a summary of where the ranks are, and each group's stack.
//!
//! A *group* is a set of ranks with the same stack. The *culprit* is the rank that stands out from
//! the others; the printed text calls it the odd rank.

use super::hang::{describe_culprit, describe_location, file_and_line, single_line};
use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use yard_proto::v1;

/// The most groups that a summary names, in addition to that of the culprit.
const SUMMARY_GROUPS_MAX: usize = 3;
/// The most groups whose stacks the compact form shows.
const COMPACT_GROUPS_MAX: usize = 8;
/// The most lines per stack in the compact form.
const COMPACT_STACK_LINES_MAX: usize = 24;
/// The most ranges of ranks per heading in the compact form.
const COMPACT_RANGES_MAX: usize = 8;

/// How much of the stacks is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Only the main thread of each group, unless the group has the culprit or is the only one.
    /// Sequences of library frames are abbreviated.
    Compact,
    /// All threads and frames, with full paths.
    Full,
}

/// A group of ranks with the same stack, for a web page that shows it as a collapsible section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoldedGroup {
    /// The ranks, and their location in the code.
    pub heading: String,
    /// Whether the culprit is among the ranks.
    pub has_odd_rank: bool,
    /// The compact stacks of all threads of the group's first rank.
    pub lines: Vec<String>,
}

/// Up to `groups_max` groups of ranks, starting with that of the culprit.
pub fn folded_groups(response: &v1::GetStacksResponse, groups_max: usize) -> Vec<FoldedGroup> {
    let culprit = response.culprit.as_ref();
    let to_section = |group: &v1::StackGroup| {
        let culprit_in_group = culprit.filter(|_| has_culprit(group, culprit));
        FoldedGroup {
            heading: heading(group, culprit_in_group, Detail::Compact),
            has_odd_rank: culprit_in_group.is_some(),
            lines: thread_lines(&group.threads, /* shows_all_threads */ true, Detail::Compact),
        }
    };
    groups_with_culprit_first(response).into_iter().take(groups_max).map(to_section).collect()
}

/// The stacks as text and as JSON. The JSON is always complete.
pub fn item(response: &v1::GetStacksResponse, detail: Detail) -> Item {
    let value = to_value(json::Stacks::from(response));
    Item::new("Stacks", selector(response), value, render(response, detail))
}

/// The stacks as text.
pub fn render(response: &v1::GetStacksResponse, detail: Detail) -> String {
    let culprit = response.culprit.as_ref();
    let mut lines = vec![summary(&response.groups, culprit)];
    if response.is_kept {
        let kept_at = text::timestamp(response.at_wall_ms);
        lines.push(format!("kept from attempt {} at {kept_at}", response.attempt));
    }
    if let Some(task) = response.task {
        lines.push(format!("task {}[{task}]", response.job_id));
    }
    lines.extend(response.problems.iter().map(|text| format!("warning: {}", single_line(text))));
    let groups = groups_with_culprit_first(response);
    let shown_count = match detail {
        Detail::Compact => groups.len().min(COMPACT_GROUPS_MAX),
        Detail::Full => groups.len(),
    };
    for group in &groups[..shown_count] {
        let culprit_in_group = culprit.filter(|_| has_culprit(group, culprit));
        let shows_all_threads =
            detail == Detail::Full || culprit_in_group.is_some() || groups.len() == 1;
        lines.extend([String::new(), heading(group, culprit_in_group, detail)]);
        lines.extend(thread_lines(&group.threads, shows_all_threads, detail));
    }
    if shown_count < groups.len() {
        let omitted = text::count((groups.len() - shown_count) as u64, "more group");
        lines.extend([String::new(), format!("{omitted}; show all with --full")]);
    }
    if !response.kept_files.is_empty() {
        lines.extend([String::new(), "download the files that were kept:".into()]);
    }
    for file in &response.kept_files {
        let location = text::shell_quote(&format!("{}:{}", selector(response), single_line(file)));
        lines.push(format!("  yard files get {location} --attempt {}", response.attempt));
    }
    lines.join("\n") + "\n"
}

/// One line that says where the ranks are, such as "31 ranks in `all_reduce` at train.py:212; rank
/// 17 on n5 in `load_batch` at data.py:88". The largest group must come first in `groups`.
pub fn summary(groups: &[v1::StackGroup], culprit: Option<&v1::Culprit>) -> String {
    if groups.is_empty() {
        return "no rank's stack is available".into();
    }
    let mut parts = describe_other_ranks(groups, culprit);
    parts.extend(culprit.map(describe_culprit));
    parts.join("; ")
}

/// The parts of the summary that say where all ranks except `culprit` are.
pub(super) fn describe_other_ranks(
    groups: &[v1::StackGroup],
    culprit: Option<&v1::Culprit>,
) -> Vec<String> {
    let mut parts = Vec::new();
    let mut omitted_rank_count = 0;
    for group in groups {
        let count = rank_count(group) - u64::from(has_culprit(group, culprit));
        let location = describe_location(&group.function, &group.file, group.line);
        match (count, group.ranks.first()) {
            (0, _) => {}
            _ if parts.len() >= SUMMARY_GROUPS_MAX => omitted_rank_count += count,
            (1, Some(range)) if rank_count(group) == 1 => parts.push(format!(
                "rank {} on {}{location}",
                range.first,
                single_line(&group.node)
            )),
            _ if location.is_empty() => {
                parts.push(format!("{} at an unknown place", text::count(count, "rank")))
            }
            _ => parts.push(format!("{}{location}", text::count(count, "rank"))),
        }
    }
    if omitted_rank_count > 0 {
        parts.push(format!("{} elsewhere", text::count(omitted_rank_count, "rank")));
    }
    parts
}

fn groups_with_culprit_first(response: &v1::GetStacksResponse) -> Vec<&v1::StackGroup> {
    let mut groups: Vec<&v1::StackGroup> = response.groups.iter().collect();
    groups.sort_by_key(|group| !has_culprit(group, response.culprit.as_ref()));
    groups
}

/// The job or task as commands name it: `8`, or `8[6]` in an array.
fn selector(response: &v1::GetStacksResponse) -> String {
    text::job_selector(response.job_id, response.task)
}

fn rank_count(group: &v1::StackGroup) -> u64 {
    group.ranks.iter().map(|range| u64::from(range.len)).sum()
}

fn has_culprit(group: &v1::StackGroup, culprit: Option<&v1::Culprit>) -> bool {
    let Some(culprit) = culprit else { return false };
    let contains_culprit = |range: &v1::RankRange| {
        culprit.rank.checked_sub(range.first).is_some_and(|offset| offset < range.len)
    };
    // Each job step numbers its own ranks, so the number alone does not identify one. A culprit
    // does not name its step, so the functions are compared instead.
    let is_same_step = group.step.is_empty() || group.function == culprit.function;
    group.ranks.iter().any(contains_culprit) && is_same_step
}

fn heading(
    group: &v1::StackGroup,
    culprit_in_group: Option<&v1::Culprit>,
    detail: Detail,
) -> String {
    let step = match group.step.as_str() {
        "" => String::new(),
        step => format!("step {}: ", single_line(step)),
    };
    let first_rank = group.ranks.first().map_or(0, |range| range.first);
    let example = format!("rank {first_rank} on {}", single_line(&group.node));
    let location = describe_location(&group.function, &group.file, group.line);
    if rank_count(group) == 1 {
        let mark = if culprit_in_group.is_some() { " (the odd rank)" } else { "" };
        return format!("{step}{example}{location}{mark}");
    }
    let format_range = |range: &v1::RankRange| match range.len {
        0 | 1 => range.first.to_string(),
        len => format!("{}-{}", range.first, range.first.saturating_add(len - 1)),
    };
    let mut ranges: Vec<String> = group.ranks.iter().map(format_range).collect();
    if detail == Detail::Compact && ranges.len() > COMPACT_RANGES_MAX {
        ranges.truncate(COMPACT_RANGES_MAX);
        ranges.push("...".into());
    }
    let mark = culprit_in_group
        .map_or(String::new(), |culprit| format!("; the odd rank is {}", culprit.rank));
    format!("{step}ranks {}{location} (showing {example}{mark})", ranges.join(","))
}

fn thread_lines(
    threads: &[v1::ThreadStack],
    shows_all_threads: bool,
    detail: Detail,
) -> Vec<String> {
    let Some(main_thread) = threads.first() else { return vec!["  no stack".into()] };
    let shown_threads = if shows_all_threads { threads } else { &threads[..1] };
    let mut lines = Vec::new();
    let mut previous: Option<&v1::ThreadStack> = None;
    for thread in shown_threads {
        let process = format!("process {} ({})", thread.pid, single_line(&thread.process_name));
        let thread_label = if previous.is_some_and(|previous| previous.pid == thread.pid) {
            format!("thread {} of process {}", single_line(&thread.thread_name), thread.pid)
        } else if thread.pid == main_thread.pid {
            process
        } else {
            format!("child {process}")
        };
        lines.push(format!("  {thread_label}: {}", describe_state(thread)));
        let is_repeated = previous.is_some_and(|previous| previous.frames == thread.frames);
        let stack = match detail {
            Detail::Full => thread.frames.iter().map(|frame| frame_line(frame, detail)).collect(),
            Detail::Compact if is_repeated && !thread.frames.is_empty() => {
                vec!["(the same stack)".into()]
            }
            Detail::Compact => compact_stack(&thread.frames),
        };
        lines.extend(stack.iter().map(|line| format!("    {line}")));
        previous = Some(thread);
    }
    if shown_threads.len() < threads.len() {
        let omitted = text::count((threads.len() - shown_threads.len()) as u64, "more thread");
        lines.push(format!("  {omitted}; show all with --full"));
    }
    lines
}

fn describe_state(thread: &v1::ThreadStack) -> String {
    let description = match thread.state() {
        v1::ThreadState::Unspecified => "in an unknown state",
        v1::ThreadState::Running => "running",
        v1::ThreadState::Sleeping => "sleeping",
        v1::ThreadState::Lock => "waiting for a lock or a condition",
        v1::ThreadState::Pipe => "waiting for a pipe or a terminal",
        v1::ThreadState::Socket => "waiting for a socket",
        v1::ThreadState::Poll => "waiting for input or output",
        v1::ThreadState::Child => "waiting for a child process",
        v1::ThreadState::Storage => "waiting for a file system or a device",
        v1::ThreadState::Stopped => "stopped by a signal",
        v1::ThreadState::Debugged => "stopped by a debugger",
        v1::ThreadState::Signal => "waiting for a signal",
    };
    match thread.sleep_remaining_ms {
        Some(remaining_ms @ 1_000..) => {
            format!("{description} for at most {} more", text::duration(remaining_ms))
        }
        Some(_) | None => description.into(),
    }
}

/// The lines of a stack, with only the first and the last of consecutive library frames.
fn compact_stack(frames: &[v1::StackFrame]) -> Vec<String> {
    let to_line = |frame| frame_line(frame, Detail::Compact);
    let mut lines = Vec::new();
    for run in frames.chunk_by(|frame, next| frame.is_library == next.is_library) {
        match run {
            [innermost, folded @ .., outermost] if innermost.is_library && folded.len() > 1 => {
                let note = format!("... {} library frames", folded.len());
                lines.extend([to_line(innermost), note, to_line(outermost)]);
            }
            _ => lines.extend(run.iter().map(to_line)),
        }
    }
    if lines.len() > COMPACT_STACK_LINES_MAX {
        lines.truncate(COMPACT_STACK_LINES_MAX);
        lines.push("... more frames; show all with --full".into());
    }
    lines
}

fn frame_line(frame: &v1::StackFrame, detail: Detail) -> String {
    let function = if frame.function.is_empty() { "?" } else { &frame.function };
    let (path, line) =
        if frame.file.is_empty() { (&frame.object, 0) } else { (&frame.file, frame.line) };
    let path = match detail {
        Detail::Compact => short_path(path),
        Detail::Full => path,
    };
    match path {
        "" => single_line(function),
        _ => format!("{} ({})", single_line(function), file_and_line(path, line)),
    }
}

/// The path within an installed package, or else the file's name.
fn short_path(path: &str) -> &str {
    let split_path = path.rsplit_once("-packages/").or_else(|| path.rsplit_once('/'));
    split_path.map_or(path, |(_, rest)| rest)
}

#[cfg(test)]
mod tests;
