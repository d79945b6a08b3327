//! The parameters of a job that continues a trial of a search. Without them, the script would go on
//! training the trial's weights with its default learning rate.

use crate::api::jobs::checkpoint_advice::command_text;
use yard_common::spec::JobSpec;
use yard_common::spec::producer::Producer;
use yard_common::spec::search::Pass;
use yard_common::spec::text::Text;
use yard_core::state::Job;

/// The arguments that the search `job` has passed to the trial `source`, except those that `spec`
/// sets itself. Empty unless `spec` runs the search's command, possibly with further arguments.
pub(super) fn missing_arguments(
    spec: &JobSpec,
    source: &Producer,
    job: &Job,
) -> Result<Vec<Text>, String> {
    let Ok(search_spec) = JobSpec::from_json(&job.spec) else { return Ok(Vec::new()) };
    let command = command_text(spec);
    let continues = spec.search.is_none()
        && !spec.has_parameters()
        && command.starts_with(command_text(&search_spec).trim_end());
    let Some(search) = search_spec.search.as_ref().filter(|_| continues) else {
        return Ok(Vec::new());
    };
    let is_set = |name: &str| {
        let mut words =
            command.split(|character: char| character.is_whitespace() || character == '=');
        words.any(|word| word.trim_start_matches(['-', '+']) == name)
    };
    let missing: Vec<_> =
        search.params.iter().enumerate().filter(|(_, it)| !is_set(&it.name)).collect();
    let Some((_, first)) = missing.first() else { return Ok(Vec::new()) };
    if search.pass == Pass::Env {
        return Err(format!(
            "the script reads the trial's {} from the environment, which only a search sets; to \
             continue with it, run: yard retry '{source}' --set 'checkpoint.from={source}'",
            first.name
        ));
    }
    let best = job.best_trial().filter(|_| job.state.is_terminal()).map(|(_, trial)| trial);
    let trial = source.task.map_or(best, |task| job.trial(task)).ok_or_else(|| {
        format!(
            "the trial's {} is not known yet; submit this job when the search has finished",
            first.name
        )
    })?;
    let words = missing.into_iter().flat_map(|(index, param)| {
        let value = trial.parameter_values.get(index).map(|text| param.typed_value(text));
        value.into_iter().flat_map(|value| value.to_arguments(&param.name, search.pass))
    });
    words
        .map(|word| word.parse().map_err(|_| format!("cannot pass {word} to the command")))
        .collect()
}
