//! Where and when a job is expected to start: `yard why` and `yard plan`.

use super::report::{self, Block};
use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use yard_proto::v1::{self, StartBasis, StartCommitment};

/// The maximum number of items, such as nodes or preempted jobs, that a text lists. The JSON has
/// all of them.
const LISTED_ITEMS_MAX: usize = 8;

/// The advice to lower a job's time limit to `limit_ms`, so that the job can be backfilled.
#[must_use]
pub fn shorter_time_limit_advice(limit_ms: u64) -> String {
    format!(
        "set a time limit of {} or less, so that it is backfilled",
        text::precise_duration(limit_ms)
    )
}

/// The first few items, and how many more there are.
pub(super) fn abbreviated_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter().map(|item| item.to_string());
    let listed_items = items.by_ref().take(LISTED_ITEMS_MAX).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => listed_items,
        omitted_count => format!("{listed_items} and {omitted_count} more"),
    }
}

/// Describes a start estimate: its time, its nodes, and the jobs that it would preempt.
pub(super) fn estimate_blocks(start: &v1::StartEstimate) -> Vec<Block> {
    let wait = start.in_ms.map(text::duration);
    // A wait of under a second means that the jobs ahead have reached their deadlines, but have not
    // released their resources yet.
    let is_due = start.in_ms.is_some_and(|in_ms| in_ms < 1_000);
    let start_time = match (start.basis(), wait) {
        (StartBasis::Free, _) => "now".into(),
        (StartBasis::TimeLimits | StartBasis::Preemption, _) if is_due => {
            "once the jobs that are stopping have exited".into()
        }
        (StartBasis::Reservation, Some(wait)) => {
            format!("in {wait}, when reservation {} begins", text::sanitize(&start.reservation))
        }
        (StartBasis::TimeLimits, Some(wait)) => {
            format!("within {wait}, by the time limits of the jobs ahead")
        }
        (StartBasis::Preemption, _) if start.victims.is_empty() && start.hidden_victims == 0 => {
            "once the jobs that are stopping have exited".into()
        }
        (StartBasis::Preemption, Some(wait)) => {
            format!("within {wait}, by preemption, including minimum run time and grace period")
        }
        // The task is queued behind others, and has no hold yet. The estimate ignores some of those
        // tasks, so it is only the earliest possible start.
        (StartBasis::Behind, Some(wait)) => {
            format!("in {wait} or later, by time limits and reservations")
        }
        (StartBasis::NoTimeLimit, _) if !start.unlimited_job_ids.is_empty() => {
            let jobs =
                abbreviated_list(start.unlimited_job_ids.iter().map(|id| format!("job {id}")));
            format!("unknown; it waits for jobs without a time limit: {jobs}")
        }
        (StartBasis::NoTimeLimit, _) => {
            "unknown; it waits for nodes or for jobs without a time limit".into()
        }
        _ => "unknown; it depends on jobs that have no time limit or have not started".into(),
    };
    let mut blocks = vec![Block::Statement(format!("estimated start: {start_time}"))];
    blocks.extend(describe_commitment(start.commitment()).map(|text| Block::Detail(text.into())));
    if !start.nodes.is_empty() {
        blocks.push(Block::Detail(format!("nodes: {}", abbreviated_list(&start.nodes))));
    }
    // Entries of `any_of` count from 1; 0 is the job's first choice.
    let any_of_entry = start.alternative;
    if any_of_entry > 0 {
        blocks.push(Block::Detail(format!("with entry {any_of_entry} of any_of")));
    }
    let victims = start.victims.iter().map(|victim| {
        let task = victim.task_index.map(|index| format!("[{index}]")).unwrap_or_default();
        format!("job {}{task} ({} unsaved)", victim.job_id, text::duration(victim.unsaved_ms))
    });
    let hidden_victims_text =
        format!("{} of other workspaces", text::count(start.hidden_victims.into(), "task"));
    let victims =
        abbreviated_list(victims.chain((start.hidden_victims > 0).then_some(hidden_victims_text)));
    if !victims.is_empty() {
        blocks.push(Block::Detail(format!("preempts: {victims}")));
    }
    blocks
}

fn describe_commitment(commitment: StartCommitment) -> Option<&'static str> {
    match commitment {
        StartCommitment::Firm => Some("firm: only an operator or a failure can delay the job"),
        StartCommitment::Promised => {
            Some("promised: the job keeps its place, except to a higher priority or a guarantee")
        }
        StartCommitment::None | StartCommitment::Unspecified => None,
    }
}

/// The result of `yard plan`: what would happen to the first task of a job that is submitted now.
#[must_use]
pub fn plan_command_item(job_name: &str, explanation: v1::Explanation) -> Item {
    let immediate_start =
        explanation.start.as_ref().filter(|start| start.basis() == StartBasis::Free);
    let immediate_start_text = immediate_start.map(|start| report::render(&estimate_blocks(start)));
    let response = v1::ExplainResponse { explanation: Some(explanation), ..Default::default() };
    let value = to_value(json::Plan::from(json::Explanation::from(&response)));
    Item::new(
        "Plan",
        job_name.into(),
        value,
        immediate_start_text.unwrap_or_else(|| super::explain::render_without_headline(&response)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(basis: StartBasis, commitment: StartCommitment, in_ms: u64) -> String {
        report::render(&estimate_blocks(&v1::StartEstimate {
            in_ms: Some(in_ms),
            basis: basis.into(),
            commitment: commitment.into(),
            reservation: "lab".into(),
            ..v1::StartEstimate::default()
        }))
    }

    #[test]
    fn an_estimate_names_its_reservation_and_commitment_and_is_never_within_0s() {
        assert_eq!(
            render(StartBasis::Reservation, StartCommitment::None, 60_000),
            "estimated start: in 1m, when reservation lab begins\n"
        );
        assert_eq!(
            render(StartBasis::TimeLimits, StartCommitment::Firm, 0),
            "estimated start: once the jobs that are stopping have exited\n  firm: only an \
             operator or a failure can delay the job\n"
        );
    }
}
