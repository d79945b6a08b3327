//! Describes hung attempts, and their culprit: the rank that the others wait for, with its node and
//! its location in the code.

use super::report::Block;
use crate::text;
use yard_proto::v1;

/// Such as "rank 17 on n5 in `load_batch` at data.py:88". Unknown parts are omitted.
pub fn describe_culprit(culprit: &v1::Culprit) -> String {
    let location = describe_location(&culprit.function, &culprit.file, culprit.line);
    format!("rank {} on {}{location}", culprit.rank, single_line(&culprit.node))
}

/// The `REASON/CAUSE` cell of a job with `hung_count` hung attempts, of which `hang` is the oldest.
pub(super) fn reason_cell(hang: &v1::Hang, hung_count: u32, now: Option<&v1::Stamp>) -> String {
    let mut cell = if hung_count > 1 { format!("{hung_count} hung") } else { "hung".into() };
    if let Some(now) = now {
        cell +=
            &format!(" {}", text::duration(now.cluster_ms.saturating_sub(hang.since_cluster_ms)));
    }
    if let Some(culprit) = &hang.culprit {
        cell += &format!(": {}", describe_culprit(culprit));
    }
    cell
}

/// The blocks of an explanation that describe a hang or stalled ranks. `task_label` names the task
/// in the suggested `yard` command.
pub(super) fn blocks(status: &v1::ProgressReport, now: v1::Stamp, task_label: &str) -> Vec<Block> {
    let command = format!("yard stacks {}", text::shell_quote(task_label));
    let stacks_hint = Block::Detail(format!("see what every rank is doing: {command}"));
    let Some(hang) = &status.hang else {
        let ranks_differ_in_activity = status.contrast.is_some();
        let are_some_nodes_stalled = !status.silent_nodes.is_empty();
        if ranks_differ_in_activity || are_some_nodes_stalled {
            let caveat = "a stalled rank may only be waiting for another rank";
            return vec![Block::Detail(caveat.into()), stacks_hint];
        }
        // `silent_ms` is set if all ranks are stalled.
        return status.silent_ms.map(|_| stacks_hint).into_iter().collect();
    };
    let duration_ms = now.cluster_ms.saturating_sub(hang.since_cluster_ms);
    let step = hang.step.map_or(String::new(), |step| format!(" after step {step}"));
    let mut blocks = vec![Block::Statement(format!(
        "the attempt hangs: no progress{step} for {}, since {}",
        text::duration(duration_ms),
        text::timestamp(now.wall_ms.saturating_sub(duration_ms))
    ))];
    let ranges = hang.groups.iter().flat_map(|group| &group.ranks);
    let is_single_rank = ranges.map(|range| u64::from(range.len)).sum::<u64>() == 1;
    match (&hang.culprit, is_single_rank) {
        (Some(culprit), _) => {
            let label = if is_single_rank { "stuck:" } else { "the odd rank is" };
            blocks.push(Block::Detail(format!("{label} {}", describe_culprit(culprit))));
        }
        (None, false) => blocks.push(Block::Detail("no rank stands out".into())),
        (None, true) => {}
    }
    let other_ranks = super::stacks::describe_other_ranks(&hang.groups, hang.culprit.as_ref());
    if !other_ranks.is_empty() {
        let label = if hang.culprit.is_some() { "the others: " } else { "" };
        blocks.push(Block::Detail(format!("{label}{}", other_ranks.join("; "))));
    }
    if status.stop_cause.is_none() {
        blocks.push(Block::Detail(describe_restart(hang, now)));
    }
    blocks.push(stacks_hint);
    blocks
}

fn describe_restart(hang: &v1::Hang, now: v1::Stamp) -> String {
    match hang.restart_cluster_ms.map(|at_ms| at_ms.saturating_sub(now.cluster_ms)) {
        Some(0..1_000) => "auto_resume is about to restart it".into(),
        Some(remaining_ms) => {
            format!(
                "auto_resume restarts it in {}, unless it recovers",
                text::duration(remaining_ms)
            )
        }
        // The coordinator gives the reason in a remark.
        None if hang.auto_resume => "auto_resume has scheduled no restart".into(),
        None => "with `auto_resume: true` in the job file, a hung attempt is restarted".into(),
    }
}

/// Such as " in `load_batch` at data.py:88", with a leading space; empty if nothing is known.
pub(super) fn describe_location(function: &str, file: &str, line: u32) -> String {
    let mut description = String::new();
    if !function.is_empty() {
        description += &format!(" in {}", single_line(function));
    }
    if !file.is_empty() {
        description += &format!(" at {}", file_and_line(file, line));
    }
    description
}

/// Such as "data.py:88", or only the file if the line is 0.
pub(super) fn file_and_line(file: &str, line: u32) -> String {
    match line {
        0 => single_line(file),
        _ => format!("{}:{line}", single_line(file)),
    }
}

/// Makes a name that a job controls safe to print within a line.
pub(super) fn single_line(name: &str) -> String {
    text::sanitize(name).replace('\n', " ")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::view::job::tests::{sample_job, sample_now};
    use crate::view::{job, report};

    pub(in crate::view) fn sample_culprit() -> v1::Culprit {
        v1::Culprit {
            rank: 17,
            node: "n5".into(),
            function: "load_batch".into(),
            file: "data.py".into(),
            line: 88,
        }
    }

    fn sample_hang() -> v1::Hang {
        v1::Hang {
            since_cluster_ms: sample_now().cluster_ms - 90_000,
            step: Some(400),
            culprit: Some(sample_culprit()),
            ..Default::default()
        }
    }

    fn explain(hang: v1::Hang) -> String {
        let status = v1::ProgressReport { hang: Some(hang), ..Default::default() };
        report::render(&blocks(&status, sample_now(), "8[3]"))
    }

    #[test]
    fn explanation_names_the_step_the_rank_and_the_restart() {
        let since = text::timestamp(sample_now().wall_ms - 90_000);
        let expected = format!(
            "the attempt hangs: no progress after step 400 for 1m30s, since {since}
  the odd rank is rank 17 on n5 in load_batch at data.py:88
  with `auto_resume: true` in the job file, a hung attempt is restarted
  see what every rank is doing: yard stacks '8[3]'
"
        );
        assert_eq!(explain(sample_hang()), expected);
        let restart_cluster_ms = Some(sample_now().cluster_ms + 120_000);
        let rendered = explain(v1::Hang { restart_cluster_ms, auto_resume: true, ..sample_hang() });
        assert!(rendered.contains("auto_resume restarts it in 2m, unless"), "{rendered}");
    }

    #[test]
    fn the_only_rank_of_an_attempt_is_called_stuck_rather_than_odd() {
        let ranks = vec![v1::RankRange { first: 17, len: 1 }];
        let groups = vec![v1::StackGroup { ranks, ..Default::default() }];
        let rendered = explain(v1::Hang { groups, auto_resume: true, ..sample_hang() });
        assert!(rendered.contains("\n  stuck: rank 17 on n5 in load_batch"), "{rendered}");
        assert!(rendered.contains("auto_resume has scheduled no restart"), "{rendered}");
    }

    #[test]
    fn listing_shows_a_hang_instead_of_inactivity() {
        let hang = Some(sample_hang());
        let hung_job = v1::Job { hang, hung_attempts: 1, silent_attempts: 1, ..sample_job() };
        assert_eq!(
            job::reason_cell(&hung_job, Some(&sample_now())),
            "hung 1m30s: rank 17 on n5 in load_batch at data.py:88"
        );
    }

    #[test]
    fn unknown_parts_of_a_culprit_are_omitted() {
        let culprit = v1::Culprit { function: String::new(), line: 0, ..sample_culprit() };
        assert_eq!(describe_culprit(&culprit), "rank 17 on n5 at data.py");
    }
}
