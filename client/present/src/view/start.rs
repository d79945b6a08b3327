//! Where and when a job is expected to start: `yard why` and `yard plan`.

use crate::output::Item;
use crate::text;
use serde_json::{Value, json};
use yard_proto::v1::{self, StartBasis};

/// Nodes or victims that are named; the JSON has all.
const NAMED_MAX: usize = 8;

/// The change that lets a job be backfilled.
#[must_use]
pub fn shorter_limit(limit_ms: u64) -> String {
    format!("set a time limit of {} or less, so that it is backfilled", text::span(limit_ms))
}

/// The first few items, and how many more there are.
pub(super) fn some_of(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter().map(|item| item.to_string());
    let named = items.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// An estimate for people.
pub(super) fn lines(start: &v1::StartEstimate) -> String {
    let time = start.in_ms.map(text::duration);
    let when = match (start.basis(), time) {
        (StartBasis::Free, _) => "now".into(),
        (StartBasis::TimeLimits, Some(time)) => {
            format!("within {time}, by the time limits of the jobs ahead")
        }
        (StartBasis::Preemption, _) if start.victims.is_empty() && start.hidden_victims == 0 => {
            "once the jobs that are stopping have exited".into()
        }
        (StartBasis::Preemption, Some(time)) => {
            format!("within {time}, by preemption, including minimum run time and grace period")
        }
        (StartBasis::Behind, Some(time)) => {
            format!("in {time} or later, by time limits and reservations")
        }
        (StartBasis::NoTimeLimit, _) if !start.unlimited_job_ids.is_empty() => {
            let jobs = some_of(start.unlimited_job_ids.iter().map(|id| format!("job {id}")));
            format!("unknown; it waits for jobs without a time limit: {jobs}")
        }
        (StartBasis::NoTimeLimit, _) => {
            "unknown; it waits for nodes or for jobs without a time limit".into()
        }
        _ => "unknown; it depends on jobs that have no time limit or have not started".into(),
    };
    let mut out = format!("estimated start: {when}\n");
    if !start.nodes.is_empty() {
        out += &format!("  nodes: {}\n", some_of(&start.nodes));
    }
    if start.alternative > 0 {
        out += &format!("  with entry {} of any_of\n", start.alternative);
    }
    let victims = start.victims.iter().map(|victim| {
        let task = victim.task_index.map(|index| format!("[{index}]")).unwrap_or_default();
        format!("job {}{task} ({} unsaved)", victim.job_id, text::duration(victim.unsaved_ms))
    });
    let hidden =
        format!("{} of other workspaces", text::count(start.hidden_victims.into(), "task"));
    let victims = some_of(victims.chain((start.hidden_victims > 0).then_some(hidden)));
    if victims.is_empty() { out } else { format!("{out}  preempts: {victims}\n") }
}

/// An estimate for programs.
pub(super) fn value(start: &v1::StartEstimate) -> Value {
    let victim = |it: &v1::Victim| {
        let v1::Victim { job_id, task_index, unsaved_ms } = it;
        json!({ "job_id": job_id, "task_index": task_index, "unsaved_ms": unsaved_ms })
    };
    json!({
        "in_ms": start.in_ms,
        "basis": text::start_basis(start.basis),
        "nodes": start.nodes,
        "alternative": start.alternative,
        "victims": start.victims.iter().map(victim).collect::<Vec<_>>(),
        "hidden_victims": start.hidden_victims,
        "unlimited_job_ids": start.unlimited_job_ids,
    })
}

/// What would happen to the first task of a job that is submitted now.
#[must_use]
pub fn plan(name: &str, explanation: v1::Explanation) -> Item {
    let starts = explanation.start.as_ref().filter(|it| it.basis() == StartBasis::Free).map(lines);
    let answer = v1::ExplainResponse { explanation: Some(explanation), ..Default::default() };
    let all = super::explain::value(&answer);
    let keys = ["reason", "constraints", "changes", "start"];
    let value = keys.iter().map(|key| ((*key).to_string(), all[key].clone())).collect();
    Item::new(
        "Plan",
        name.into(),
        Value::Object(value),
        starts.unwrap_or_else(|| super::explain::details(&answer)),
    )
}
