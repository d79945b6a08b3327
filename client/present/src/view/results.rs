//! The results of a job's tasks: a row for each task, with its parameters.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column, user_column};
use crate::text::{self, NONE};
use std::collections::BTreeMap;
use yard_common::spec::JobSpec;
use yard_common::spec::parameter::ParamValue;
use yard_proto::v1;

/// How long an attempt took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AttemptDuration {
    duration_ms: u64,
    /// Whether `duration_ms` covers several tasks of a chain, and so is only an upper bound for
    /// each of them.
    is_upper_bound: bool,
}

/// A row for each task. All tasks of one range in `task_ranges` are in the same state. The
/// durations come from `attempts`; a task whose last attempt is not among them has none.
pub fn listing(
    job_id: u64,
    task_ranges: &[v1::TaskRun],
    attempts: &[v1::Attempt],
    spec: Option<&JobSpec>,
    format: Format,
) -> Listing {
    // People paste the `yard logs` command from a table into a shell, where unquoted brackets are a
    // glob pattern. Programs split the command at spaces, so the other formats have no quotes.
    let task_reference = |task: u32| match format {
        Format::Table | Format::Wide => text::shell_quote(&format!("{job_id}[{task}]")),
        _ => format!("{job_id}[{task}]"),
    };
    let duration_by_attempt = durations_by_task_and_attempt(attempts);
    let tasks = || {
        task_ranges.iter().flat_map(|task_range| {
            let range = task_range.tasks.unwrap_or_default();
            (range.first..range.first.saturating_add(range.len)).map(move |task| (task, task_range))
        })
    };
    let parameters_of =
        |task: u32| spec.map(|spec| spec.typed_parameters(task)).unwrap_or_default();
    // All tasks of a job have the same parameter names, so the columns are taken from the first
    // task.
    let first_parameters = tasks().next().map(|(task, _)| parameters_of(task)).unwrap_or_default();
    let parameter_names: Vec<&str> =
        first_parameters.iter().map(|(name, _)| name.as_str()).collect();
    let mut columns = vec![column("TASK").right()];
    columns.extend(parameter_names.iter().map(|name| user_column(*name)));
    columns.extend([
        column("STATE"),
        column("EXIT").with_exit_causes(),
        column("TRY").right(),
        column("DURATION").right(),
        column("OUTPUT"),
    ]);
    let rows = tasks().map(|(task, task_range)| {
        let duration = duration_by_attempt.get(&(task, task_range.attempt)).copied();
        row(
            &task_reference(task),
            task,
            task_range,
            &parameters_of(task),
            duration,
            &parameter_names,
        )
    });
    let rows = rows.collect();
    Listing { kind: "Result", columns, rows }
}

/// The parameters of a task, which are in the job's spec or were sampled by its search.
pub fn parameters(
    details: &v1::GetJobResponse,
    spec: Option<&JobSpec>,
    task: u32,
) -> BTreeMap<String, String> {
    let sampled_parameters = details.search.as_ref().and_then(|search| {
        let trial = search.trials.iter().find(|trial| trial.task == task)?;
        Some(super::search::parameters(search, trial))
    });
    let parameters =
        sampled_parameters.or(spec.map(|spec| spec.parameters(task))).unwrap_or_default();
    parameters.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

/// The durations of finished attempts, by task index and attempt number.
fn durations_by_task_and_attempt(
    attempts: &[v1::Attempt],
) -> BTreeMap<(u32, u32), AttemptDuration> {
    let mut durations = BTreeMap::new();
    for attempt in attempts {
        let (Some(started), Some(ended)) = (&attempt.started, &attempt.ended) else { continue };
        let range = attempt.tasks.unwrap_or_default();
        let duration_ms = ended.cluster_ms.saturating_sub(started.cluster_ms);
        let duration = AttemptDuration { duration_ms, is_upper_bound: range.len > 1 };
        for task in range.first..range.first.saturating_add(range.len) {
            durations.insert((task, attempt.attempt), duration);
        }
    }
    durations
}

/// The row of one task. It has a cell for each of `parameter_names`, in that order.
fn row(
    task_reference: &str,
    task: u32,
    task_range: &v1::TaskRun,
    parameters: &[(String, ParamValue)],
    duration: Option<AttemptDuration>,
    parameter_names: &[&str],
) -> Row {
    let value_of = |name: &str| {
        let parameter = parameters.iter().find(|(parameter_name, _)| *parameter_name == name);
        parameter.map_or(String::new(), |(_, value)| value.to_text())
    };
    let state = text::task_state(task_range.state);
    let duration_cell = duration.map_or(NONE.into(), |duration| {
        let less_than = if duration.is_upper_bound { "<" } else { "" };
        format!("{less_than}{}", text::precise_duration(duration.duration_ms))
    });
    // The `OUTPUT` column shows the command that prints the task's logs.
    let logs_command = match task_range.attempt {
        0 => NONE.to_string(),
        _ => format!("yard logs {task_reference}"),
    };
    let mut cells = vec![task.to_string()];
    cells.extend(parameter_names.iter().copied().map(value_of));
    cells.extend([
        state.clone(),
        task_range.cause.as_ref().map_or(NONE.into(), text::cause_code),
        task_range.attempt.to_string(),
        duration_cell,
        logs_command,
    ]);
    Row {
        cells,
        value: to_value(json::TaskResult {
            task,
            state,
            cause: task_range.cause.as_ref().map(json::Cause::from),
            attempt: task_range.attempt,
            duration_ms: duration.map(|duration| duration.duration_ms),
            duration_is_bound: duration.is_some_and(|duration| duration.is_upper_bound),
            parameters: parameters
                .iter()
                .map(|(name, value)| (name.clone(), value.to_text()))
                .collect(),
            typed_parameters: parameters
                .iter()
                .map(|(name, value)| (name.clone(), json::parameters::parameter_value(value)))
                .collect(),
        }),
        name: task.to_string(),
        tones: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task_range(first: u32, len: u32, state: v1::TaskState) -> v1::TaskRun {
        let tasks = Some(v1::TaskRange { first, len });
        v1::TaskRun { tasks, state: state.into(), attempt: 1, ..v1::TaskRun::default() }
    }

    fn attempt(first: u32, len: u32, number: u32, duration_ms: u64) -> v1::Attempt {
        let stamp = |cluster_ms| Some(v1::Stamp { cluster_ms, wall_ms: cluster_ms });
        v1::Attempt {
            tasks: Some(v1::TaskRange { first, len }),
            attempt: number,
            started: stamp(100),
            ended: stamp(100 + duration_ms),
            ..v1::Attempt::default()
        }
    }

    #[test]
    fn each_task_has_a_row_with_parameters_and_duration() {
        let task_ranges =
            [task_range(0, 3, v1::TaskState::Succeeded), task_range(3, 1, v1::TaskState::Failed)];
        let attempts = [attempt(0, 2, 1, 40), attempt(2, 1, 2, 70_000), attempt(3, 1, 1, 70_000)];
        let spec = JobSpec::from_yaml("command: x\nsweep: { lr: [1, 2], Seed: 0..1 }\n").unwrap();
        let text =
            listing(7, &task_ranges, &attempts, Some(&spec), Format::Csv).render(Format::Csv);
        let expected = "\
task,lr,Seed,state,exit,try,duration,output
0,1,0,Succeeded,-,1,<0.04s,yard logs 7[0]
1,1,1,Succeeded,-,1,<0.04s,yard logs 7[1]
2,2,0,Succeeded,-,1,-,yard logs 7[2]
3,2,1,Failed,-,1,1m10s,yard logs 7[3]
";
        assert_eq!(text, expected);
        let table =
            listing(7, &task_ranges, &attempts, Some(&spec), Format::Table).render(Format::Table);
        assert!(table.contains("  yard logs '7[0]'\n"), "{table}");
    }

    #[test]
    fn array_each_parameters_become_columns() {
        let yaml = "command: x\narray: { each: [{a: 1, b: x}, {b: z, a: 2}] }\n";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let results =
            listing(7, &[task_range(0, 2, v1::TaskState::Queued)], &[], Some(&spec), Format::Csv);
        let text = results.render(Format::Csv);
        assert!(text.contains("\n1,2,z,Queued,-,1,-,"), "{text}");
        let json = results.render(Format::Jsonl);
        assert!(json.contains(r#""parameters":{"a":"2","b":"z"}"#), "{json}");
        let without_spec =
            listing(7, &[task_range(0, 1, v1::TaskState::Queued)], &[], None, Format::Csv);
        assert!(without_spec.render(Format::Csv).starts_with("task,state,exit,"));
    }
}
