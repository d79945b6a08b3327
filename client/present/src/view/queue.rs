//! The whole policy of a queue, for `yard queue show`, and the warnings of `yard queue set`.

use super::quota::Quotas;
use super::{admin, scheduling};
use crate::text;
use yard_common::format_duration;
use yard_proto::v1;

/// The lines below a queue's row: its quotas, limits, scheduling settings and rules.
pub fn detail_lines(queue: &v1::Queue) -> String {
    let settings = queue.settings.clone().unwrap_or_default();
    let time_limit = |limit_ms: Option<u64>| limit_ms.map_or("none".into(), format_duration);
    let pool_preference_line = match admin::capacity_order_line(queue) {
        "" => "prefers dedicated and reserved pools, then spot\n",
        line => line,
    };
    let rules = queue.rules.as_ref();
    [
        Quotas::of_queue(queue).lines_with_usage(),
        Quotas::of_each_user(queue).line("per-user quota"),
        format!("maximum job priority: {}\n", settings.job_priority_max),
        format!("default time limit: {}\n", time_limit(settings.time_limit_default_ms)),
        format!("maximum time limit: {}\n", time_limit(settings.time_limit_max_ms)),
        pool_preference_line.into(),
        scheduling::policy_lines(queue),
        rules.map(|rules| rule_lines(rules, settings.time_limit_max_ms)).unwrap_or_default(),
    ]
    .concat()
}

/// A note if `new_limit` lowers the maximum preparation time of `old_queue`.
pub fn prepare_limit_note(old_queue: &v1::Queue, new_limit: v1::DurationLimit) -> Option<String> {
    let old_limit_ms = old_queue.rules.as_ref().and_then(|rules| rules.prepare_max?.limit_ms);
    (new_limit.limit_ms? < old_limit_ms.unwrap_or(u64::MAX)).then(|| {
        "attempts that are already preparing keep their deadline; to restart one with the lower \
         limit: yard requeue JOB"
            .into()
    })
}

/// A warning if unfinished jobs have a higher priority than the queue now allows.
pub fn priority_warning(response: &v1::GetQueueResponse) -> Option<String> {
    jobs_above_maximum_warning(response.jobs_above_priority_max, "priority", "--priority")
}

/// A warning if unfinished jobs have a longer time limit than the queue now allows.
pub fn time_limit_warning(response: &v1::GetQueueResponse) -> Option<String> {
    jobs_above_maximum_warning(response.jobs_above_time_limit_max, "time limit", "--time-limit")
}

/// The value of `--force-preemptible`.
pub fn forced_preemption_name(rules: &v1::QueueRules) -> &'static str {
    match rules.force_preemptible() {
        v1::ForcedPreemption::Never | v1::ForcedPreemption::Unspecified => "never",
        v1::ForcedPreemption::BeyondGuarantee => "beyond-guarantee",
        v1::ForcedPreemption::Always => "always",
    }
}

fn jobs_above_maximum_warning(job_count: u64, setting: &str, flag: &str) -> Option<String> {
    (job_count > 0).then(|| {
        format!(
            "the maximum {setting} does not apply to {} above it; to change a job: yard set JOB \
             {flag} VALUE",
            text::count(job_count, "unfinished job")
        )
    })
}

fn rule_lines(rules: &v1::QueueRules, time_limit_max_ms: Option<u64>) -> String {
    let on_off = |is_on| if is_on { "on" } else { "off" };
    [
        format!("force preemptible: {}\n", forced_preemption_name(rules)),
        format!("maximum stop time: {}\n", describe_limit(rules.stop_max, time_limit_max_ms)),
        format!(
            "maximum preparation time: {}\n",
            describe_limit(rules.prepare_max, time_limit_max_ms)
        ),
        format!("default output retention: {}\n", describe_limit(rules.keep_default, None)),
        format!("restrict owners: {}\n", on_off(rules.restrict_owners())),
        format!("charge largest share: {}\n", on_off(rules.charge_largest_share())),
        format!("fractional GPUs: {}\n", on_off(rules.fractional_gpus())),
        format!("access: {}\n", describe_access(rules)),
    ]
    .concat()
}

/// Describes a queue's maximum stop time or preparation time. If the queue's maximum time limit is
/// shorter, the text says that it caps `limit`.
pub fn describe_limit(limit: Option<v1::DurationLimit>, time_limit_max_ms: Option<u64>) -> String {
    let Some(limit_ms) = limit.and_then(|limit| limit.limit_ms) else { return "unlimited".into() };
    let configured = format_duration(limit_ms);
    match time_limit_max_ms.filter(|cap_ms| *cap_ms < limit_ms) {
        Some(cap_ms) => {
            format!("{configured}, capped at {} by the maximum time limit", format_duration(cap_ms))
        }
        None => configured,
    }
}

/// The workspaces and users whose jobs a queue accepts.
pub fn describe_access(rules: &v1::QueueRules) -> String {
    let describe_list = |label: &str, list: Option<&v1::AccessList>| {
        let list = list?;
        let hidden = (list.hidden > 0).then(|| format!("{} not visible to you", list.hidden));
        let entries: Vec<String> = list.names.iter().cloned().chain(hidden).collect();
        (!entries.is_empty()).then(|| format!("{label}: {}", entries.join(", ")))
    };
    let workspaces = describe_list("workspaces", rules.allowed_workspaces.as_ref());
    let users = describe_list("users", rules.allowed_users.as_ref());
    let lists: Vec<String> = workspaces.into_iter().chain(users).collect();
    if lists.is_empty() { "all users".into() } else { format!("only {}", lists.join("; ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_prepare_limit_gets_a_note() {
        let has_note = |old_limit_ms, limit_ms| {
            let prepare_max = Some(v1::DurationLimit { limit_ms: old_limit_ms });
            let rules = Some(v1::QueueRules { prepare_max, ..Default::default() });
            let queue = v1::Queue { rules, ..Default::default() };
            prepare_limit_note(&queue, v1::DurationLimit { limit_ms }).is_some()
        };
        assert!(has_note(Some(2_000), Some(1_000)) && has_note(None, Some(1_000)));
        assert!(!has_note(Some(1_000), Some(1_000)) && !has_note(Some(1_000), None));
    }

    #[test]
    fn rules_show_effective_limits_and_hidden_entries() {
        let rules = v1::QueueRules {
            stop_max: Some(v1::DurationLimit { limit_ms: Some(900_000) }),
            allowed_workspaces: Some(v1::AccessList { names: vec!["vision".into()], hidden: 0 }),
            allowed_users: Some(v1::AccessList { names: Vec::new(), hidden: 2 }),
            ..Default::default()
        };
        let lines = rule_lines(&rules, Some(60_000));
        for line in [
            "maximum stop time: 15m, capped at 1m by the maximum time limit\n",
            "maximum preparation time: unlimited\n",
            "access: only workspaces: vision; users: 2 not visible to you\n",
        ] {
            assert!(lines.contains(line), "{lines}");
        }
        assert_eq!(describe_access(&v1::QueueRules::default()), "all users");
    }
}
