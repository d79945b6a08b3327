//! The settings that a retry or a clone inherits from its original, and the memory of a retry with
//! roles or alternatives.

use crate::cluster::Cluster;
use crate::error::Error;
use crate::key_order;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_common::amount::Bytes;
use yard_common::format_duration;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// The label of a retry or a clone. Its value is the id of the original job.
pub const COPY_LABEL: &str = "yard-copy-of";

/// Reads a job. The stored spec is the submitted one, so the changes of `yard set` are added to it.
pub(super) async fn load_original(
    cluster: &Cluster,
    job_id: u64,
) -> Result<v1::GetJobResponse, Error> {
    let mut original = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    if let Some(job) = original.job.as_ref().filter(|job| job.revision > 0) {
        // The queue may have been removed, and the new job may get another one.
        let response = cluster.client.queue(v1::GetQueueRequest { queue: job.queue.clone() }).await;
        let queue = response.ok().and_then(|response| response.queue?.settings);
        let warn = |setting: &str| {
            cluster.emit_warning(format!("the new job cannot keep job {job_id}'s {setting}"));
        };
        original.spec = with_current_settings(&original.spec, job, queue.as_ref(), warn);
    }
    Ok(original)
}

/// Calls `warn` for each setting that a submission cannot have, and that keeps its submitted value.
fn with_current_settings(
    json: &str,
    job: &v1::Job,
    queue: Option<&v1::QueueSettings>,
    mut warn: impl FnMut(&str),
) -> String {
    let Ok(spec) = JobSpec::from_json(json) else { return json.into() };
    let mut fields: Value = serde_json::from_str(json).unwrap_or_default();
    if queue.is_some_and(|queue| job.priority > queue.job_priority_max) {
        warn("priority, which exceeds the queue's maximum");
    } else {
        fields["priority"] = job.priority.into();
    }
    let time_limit_max_ms = queue.and_then(|queue| queue.time_limit_max_ms);
    if time_limit_max_ms.is_some_and(|max_ms| job.time_limit_ms.is_none_or(|ms| ms > max_ms)) {
        warn("time limit, which exceeds the queue's maximum");
    } else {
        fields["time_limit"] = job.time_limit_ms.map(format_duration).into();
    }
    if spec.array.is_some() {
        fields["array"]["max_running"] = job.running_max.into();
    } else if spec.search.as_ref().and_then(|search| search.running_max()) != job.running_max {
        match fields.get_mut("search") {
            Some(search) => {
                let running_max = job.running_max.unwrap_or(u32::MAX).min(job.task_count);
                search["max_running"] = running_max.into();
            }
            None => warn("limit on running tasks; set it again once the job is submitted"),
        }
    }
    let changed_spec = JobSpec::from_json(&key_order::restore(fields.to_string(), json));
    changed_spec.map_or(json.into(), |spec| spec.to_json())
}

/// Adds [`COPY_LABEL`] to a spec, unless the spec has too many labels for it.
pub(super) fn with_copy_label(json: String, original_id: u64) -> String {
    let mut fields: Value = serde_json::from_str(&json).unwrap_or_default();
    fields["labels"][COPY_LABEL] = original_id.to_string().into();
    let labeled = key_order::restore(fields.to_string(), &json);
    if JobSpec::from_json(&labeled).is_ok() { labeled } else { json }
}

/// The memory that each role had in the job's last attempt, which is the value of its `auto`.
pub(super) async fn granted_memory(cluster: &Cluster, job: &v1::Job) -> BTreeMap<String, u64> {
    if job.groups.len() < 2 {
        return BTreeMap::new();
    }
    let page = Some(v1::Page { size: 1, ..Default::default() });
    let request = v1::AttemptsRequest { job_id: job.id, tasks: None, page };
    let attempts = cluster.client.attempts(request).await.unwrap_or_default().attempts;
    let assignments = attempts.into_iter().flat_map(|attempt| attempt.shares);
    assignments.filter_map(|share| Some((share.group, share.amounts?.memory_bytes))).collect()
}

/// Gives `memory` to each role or alternative that has no more than that, so that raising one never
/// lowers another. If all have more, lowers all. `None` for a job without roles or alternatives.
pub(super) fn with_memory_of_groups(
    json: &str,
    memory: &str,
    granted_bytes: &BTreeMap<String, u64>,
) -> Option<String> {
    let mut fields: Value = serde_json::from_str(json).ok()?;
    let key = ["roles", "any_of"].into_iter().find(|key| fields[key].is_array())?;
    let indices = 0..fields[key].as_array()?.len();
    let mut pointers: Vec<String> = indices.map(|index| format!("/{key}/{index}")).collect();
    // The first choice is at the top level.
    pointers.extend((key == "any_of").then(String::new));
    let parse_bytes = |text: &str| Some(text.parse::<Bytes>().ok()?.0);
    let has_more = |pointer: &String| {
        let current_bytes = fields.pointer(pointer).and_then(|group| {
            let requested_bytes = group["resources"]["memory"].as_str().and_then(parse_bytes);
            requested_bytes.or_else(|| granted_bytes.get(group["name"].as_str()?).copied())
        });
        current_bytes.zip(parse_bytes(memory)).is_some_and(|(current, new)| current > new)
    };
    if !pointers.iter().all(has_more) {
        pointers.retain(|pointer| !has_more(pointer));
    }
    for pointer in pointers {
        fields.pointer_mut(&pointer)?["resources"]["memory"] = memory.into();
    }
    Some(key_order::restore(fields.to_string(), json))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(yaml: &str) -> String {
        JobSpec::from_yaml(yaml).unwrap().to_json()
    }

    #[test]
    fn a_changed_setting_is_inherited_unless_a_submission_cannot_have_it() {
        let time_limit_ms = Some(60_000);
        let job =
            v1::Job { priority: 50, time_limit_ms, running_max: Some(3), ..Default::default() };
        let job = v1::Job { task_count: 10, ..job };
        let strict = v1::QueueSettings { time_limit_max_ms: Some(5_000), ..Default::default() };
        let sweep = "sweep: {z: [1, 2.50], a: ['1e3']}";
        let search = "search: {x: 0..9, metric: m, goal: min, max_running";
        let raised = "time_limit: 1m, priority: 50";
        for (submitted, queue, expected, expected_warning_count) in [
            ("array: 0-9".into(), None, format!("array: 0-9%3, {raised}"), 0),
            (format!("{search}: 1}}"), None, format!("{search}: 3}}, {raised}"), 0),
            (sweep.into(), None, format!("{sweep}, {raised}"), 1),
            ("array: 0-9".into(), Some(&strict), "array: 0-9%3, time_limit: 4s".into(), 2),
        ] {
            let json = canonical(&format!("{{command: x, time_limit: 4s, {submitted}}}"));
            let mut warning_count = 0;
            let json = with_current_settings(&json, &job, queue, |_| warning_count += 1);
            assert_eq!(json, canonical(&format!("{{command: x, {expected}}}")));
            assert_eq!(warning_count, expected_warning_count, "{submitted}");
        }
    }

    #[test]
    fn a_removed_limit_is_not_inherited() {
        let json = canonical("{command: x, time_limit: 4s, array: 0-9%2}");
        let json = with_current_settings(&json, &v1::Job::default(), None, |it| panic!("{it}"));
        assert_eq!(json, canonical("{command: x, array: 0-9}"));
    }

    #[test]
    fn more_memory_for_one_role_does_not_lower_that_of_another() {
        let roles = |[a, b, c]: [&str; 3]| {
            let role =
                |name, size| format!("{{name: {name}, command: x, resources: {{memory: {size}}}}}");
            canonical(&format!("roles: [{}, {}, {}]", role("a", a), role("b", b), role("c", c)))
        };
        let original = roles(["1GiB", "8GiB", "auto"]);
        let granted_bytes = BTreeMap::from([("c".to_string(), 4 << 30)]);
        for (memory, expected) in [
            ("2GiB", ["2GiB", "8GiB", "auto"]),
            ("6GiB", ["6GiB", "8GiB", "6GiB"]),
            ("64MiB", ["64MiB"; 3]),
        ] {
            let json = with_memory_of_groups(&original, memory, &granted_bytes).unwrap();
            assert_eq!(JobSpec::from_json(&json).unwrap().to_json(), roles(expected));
        }
        assert_eq!(with_memory_of_groups(&canonical("command: x"), "1GiB", &granted_bytes), None);
    }
}
