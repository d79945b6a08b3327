//! Warnings that a removed secret or volume is still used by volumes or jobs.

use super::access::abbreviated_list;
use yard_proto::v1;

/// One warning for each kind of dependent: volumes, waiting jobs and running jobs. `removed_object`
/// is the object's kind and name, such as `secret api-key`, and `restore_command` creates the
/// object again.
pub fn warnings(
    removed_object: &str,
    restore_command: &str,
    references: &v1::GetReferencesResponse,
) -> Vec<String> {
    let volumes = (!references.volumes.is_empty()).then(|| {
        let noun = if references.volumes.len() == 1 { "volume" } else { "volumes" };
        format!("{noun} {}", abbreviated_list(references.volumes.iter()))
    });
    let dependents_with_effects = [
        (volumes, "new mounts will fail"),
        (job_list("waiting", references.waiting.as_ref()), "tasks that start will fail"),
        (
            job_list("running", references.running.as_ref()),
            "running attempts continue, but retries will fail",
        ),
    ];
    let to_warning = |(dependents, effect): (Option<String>, &str)| {
        Some(format!(
            "{removed_object} is used by {}: {effect} until you run `{restore_command}`",
            dependents?
        ))
    };
    dependents_with_effects.into_iter().filter_map(to_warning).collect()
}

/// Lists the jobs whose ids are in `sample`, and counts the others: `waiting jobs 3, 4 and 3 more`.
/// `None` if there are no jobs.
fn job_list(state: &str, sample: Option<&v1::JobSample>) -> Option<String> {
    let sample = sample.filter(|sample| sample.count > 0)?;
    let ids: Vec<String> = sample.job_ids.iter().map(u64::to_string).collect();
    let noun = if sample.count == 1 { "job" } else { "jobs" };
    Some(match sample.count.saturating_sub(ids.len() as u64) {
        0 => format!("{state} {noun} {}", ids.join(", ")),
        omitted_count => format!("{state} {noun} {} and {omitted_count} more", ids.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_dependent_gets_a_warning() {
        let references = v1::GetReferencesResponse {
            volumes: vec!["sets".into()],
            waiting: Some(v1::JobSample { count: 5, job_ids: vec![3, 4] }),
            running: Some(v1::JobSample::default()),
        };
        let lines = warnings("secret hub", "yard secret set hub", &references);
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].starts_with("secret hub is used by volume sets: "), "{lines:?}");
        assert!(lines[1].contains("waiting jobs 3, 4 and 3 more: "), "{lines:?}");
    }
}
