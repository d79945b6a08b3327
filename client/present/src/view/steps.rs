//! Describes the steps of an attempt, for `yard why`.

use crate::text::{self, single_line};
use yard_proto::v1;

/// The most steps that are described, for each state.
const STEPS_PER_STATE_MAX: usize = 4;
/// If a step has more nodes than this, their count is shown instead of their names.
const NAMED_NODES_MAX: usize = 3;

/// One line for each of the last few failed, running and waiting steps. If that omits any step, a
/// final line counts all steps by state.
#[must_use]
pub fn describe_notable(steps: &[v1::Step]) -> Vec<String> {
    let mut lines = Vec::new();
    for state in [v1::StepState::Failed, v1::StepState::Running, v1::StepState::Waiting] {
        let in_state: Vec<&v1::Step> = steps.iter().filter(|step| step.state() == state).collect();
        let last_steps = &in_state[in_state.len().saturating_sub(STEPS_PER_STATE_MAX)..];
        lines.extend(last_steps.iter().map(|step| describe(step)));
    }
    if lines.len() < steps.len() {
        let count_in = |state| steps.iter().filter(|step| step.state() == state).count();
        let counts = [
            (v1::StepState::Succeeded, "succeeded"),
            (v1::StepState::Failed, "failed"),
            (v1::StepState::Cancelled, "canceled"),
            (v1::StepState::Running, "running"),
            (v1::StepState::Waiting, "waiting"),
        ];
        let counts = counts.into_iter().filter(|(state, _)| count_in(*state) > 0);
        let counts: Vec<String> =
            counts.map(|(state, word)| format!("{} {word}", count_in(state))).collect();
        lines.push(format!("{}: {}", text::count(steps.len() as u64, "step"), counts.join(", ")));
    }
    lines
}

/// The warning for a job that has succeeded although its last step failed.
#[doc(hidden)]
#[must_use]
pub fn describe_hidden_failure(steps: &[v1::Step]) -> Option<String> {
    let mut completed = steps.iter().filter(|step| step.state() != v1::StepState::Cancelled);
    let number =
        completed.next_back().filter(|step| step.state() == v1::StepState::Failed)?.number?;
    Some(format!(
        "step {number} failed, but the script exited with 0, so the job has succeeded and is not \
         restarted. If a pipe or a later command hides the exit code, add `set -eo pipefail`"
    ))
}

fn describe(step: &v1::Step) -> String {
    let name = single_line(&step.name);
    // A step has no number until it starts.
    let Some(number) = step.number else {
        let amounts = [(step.cpus, "CPU"), (step.gpus, "GPU")].into_iter();
        let amounts = amounts.filter(|(count, _)| *count > 0);
        let amounts = amounts.map(|(count, unit)| text::count(count.into(), unit));
        let amounts = amounts.reduce(|cpus, gpus| format!("{cpus} and {gpus}"));
        let amounts = amounts.unwrap_or_else(|| "memory".into());
        return format!("step {name} waits for {amounts}, which other steps of the job hold");
    };
    let nodes = match step.nodes.len() {
        ..=NAMED_NODES_MAX => step.nodes.join(", "),
        node_count => format!("{node_count} nodes"),
    };
    let activity = match (step.state(), &step.cause) {
        (v1::StepState::Running, _) => format!("runs {}", text::count(step.ranks.into(), "rank")),
        (_, Some(cause)) => format!("failed with {}", text::cause(cause)),
        (_, None) => "could not start".into(),
    };
    format!("step {number} ({name}) {activity} on {nodes}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_steps_are_described_and_all_steps_are_counted() {
        let step = |number, name: &str, state: v1::StepState| v1::Step {
            number,
            name: name.into(),
            state: state.into(),
            nodes: vec!["n1".into()],
            ranks: 2,
            gpus: 4,
            ..v1::Step::default()
        };
        let steps = [
            step(Some(0), "setup", v1::StepState::Succeeded),
            step(Some(1), "server", v1::StepState::Running),
            step(None, "train", v1::StepState::Waiting),
        ];
        assert_eq!(
            describe_notable(&steps),
            [
                "step 1 (server) runs 2 ranks on n1",
                "step train waits for 4 GPUs, which other steps of the job hold",
                "3 steps: 1 succeeded, 1 running, 1 waiting",
            ]
        );
        assert_eq!(describe_notable(&[]), Vec::<String>::new());
    }
}
