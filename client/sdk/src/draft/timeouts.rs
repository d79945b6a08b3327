//! Writes the timeouts that a job sets into the submitted JSON, even if they equal their defaults.
//!
//! When a queue shortens a timeout, the coordinator warns only if the job sets that timeout. The
//! canonical form omits default values, so the coordinator could not otherwise detect such a job.

use crate::key_order;
use serde_json::Value;
use yard_common::spec::time::DurationMs;
use yard_common::spec::{Draft, JobSpec};

/// Adds the timeouts that `draft` sets to `canonical_json`, which is the canonical form of `spec`.
pub(super) fn with_explicit_timeouts(
    canonical_json: String,
    spec: &JobSpec,
    draft: &Draft,
) -> String {
    let timeouts = explicit_timeouts(spec, draft);
    if timeouts.is_empty() {
        return canonical_json;
    }
    let Ok(mut fields) = serde_json::from_str::<Value>(&canonical_json) else {
        return canonical_json;
    };
    for (path, timeout) in timeouts {
        let field = path.split('.').fold(&mut fields, |record, key| &mut record[key]);
        *field = timeout.to_string().into();
    }
    key_order::restore(fields.to_string(), &canonical_json)
}

/// The timeouts that a queue can shorten and that `draft` sets, each with the path of its field.
fn explicit_timeouts(spec: &JobSpec, draft: &Draft) -> Vec<(&'static str, DurationMs)> {
    let mut timeouts =
        vec![("prepare_timeout", spec.prepare_timeout), ("stop.grace", spec.stop.grace)];
    if let Some(checkpoint) = &spec.checkpoint {
        timeouts.push(("checkpoint.notice", checkpoint.notice));
        timeouts.push(("checkpoint.max_grace", checkpoint.max_grace));
    }
    // `stop: 30s` is short for `stop: {grace: 30s}`.
    timeouts.retain(|(path, _)| {
        draft.text(path).is_some() || *path == "stop.grace" && draft.text("stop").is_some()
    });
    timeouts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_timeout_is_sent_only_if_the_job_sets_it() {
        for (fields, expected_paths) in [
            ("nodes: 2", &[][..]),
            ("stop: 30s, sweep: {z: [1, 2.50], a: [x, '1e3']}", &["stop.grace"]),
            ("stop: {signal: INT, grace: 30s}, array: {each: [{z: 1, a: 2}]}", &["stop.grace"]),
            ("prepare_timeout: 15m, checkpoint: /c", &["prepare_timeout"]),
            ("checkpoint: {dir: /c, notice: 2m}", &["checkpoint.notice"]),
            ("checkpoint: {dir: /c, max_grace: 10m}", &["checkpoint.max_grace"]),
        ] {
            let yaml = format!("{{command: x, {fields}}}");
            let spec = JobSpec::from_yaml(&yaml).unwrap();
            let draft = Draft::read(yaml.as_bytes(), None);
            let sent_json = with_explicit_timeouts(spec.to_json(), &spec, &draft);
            assert_eq!(JobSpec::from_json(&sent_json).unwrap().to_json(), spec.to_json());
            let received = Draft::read_canonical(sent_json.as_bytes(), None);
            let timeouts = explicit_timeouts(&spec, &received);
            let paths: Vec<&str> = timeouts.into_iter().map(|(path, _)| path).collect();
            assert_eq!(paths, expected_paths, "{sent_json}");
        }
    }
}
