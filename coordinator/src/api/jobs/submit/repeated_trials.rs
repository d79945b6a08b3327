//! Warns about a search that has more trials than its space has unused points. A *point* is one
//! combination of parameter values.

use crate::leader::search::finite_space;
use std::collections::BTreeSet;
use yard_common::spec::JobSpec;
use yard_core::command::JobSubmission;
use yard_core::state::State;
use yard_present::text;
use yard_proto::v1::Warning;

/// A warning if some trials will repeat others. It covers only the cases in which the validation of
/// the job file cannot count the points: a search that extends another, and a space that is finite
/// but not a grid.
pub(super) fn warning(
    state: &State,
    submission: &JobSubmission,
    spec: &JobSpec,
) -> Option<Warning> {
    let search = spec.search.as_ref().filter(|search| {
        search.retry_trials.is_none()
            && (search.extends.is_some() || search.params.grid_size().is_none())
    })?;
    let point_count = finite_space::point_count(&search.params)?;
    let base_job = search.extends.and_then(|id| state.jobs.get(id));
    let base_job = base_job.filter(|job| job.workspace == submission.workspace);
    let earlier_trials = base_job.and_then(|job| job.search.as_ref()).map(|base| &base.trials);
    let used_points: BTreeSet<_> = earlier_trials
        .into_iter()
        .flat_map(|trials| trials.iter().map(|(_, trial)| trial.parameter_values.clone()))
        .collect();
    let trial_count = search.trial_count() as usize;
    let unused_points =
        finite_space::unused_points(&search.params, &used_points, /* start */ 0);
    let unused_count = unused_points.take(trial_count).count();
    let repeat_count = Some(trial_count - unused_count).filter(|count| *count > 0)?;
    let message = format!(
        "{} will repeat others: {unused_count} of the {point_count} combinations are untried",
        text::count(repeat_count as u64, "trial")
    );
    let fix = match unused_count {
        0 => "add values to the parameters".into(),
        _ => format!("ask for at most {}", text::count(unused_count as u64, "trial")),
    };
    Some(Warning { field: "search.samples".into(), message, fix })
}
