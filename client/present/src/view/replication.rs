//! The replication of the data that coordinators store outside the Raft log.

use super::doctor::{Finding, finding};
use crate::text::{self, count, sanitize};
use yard_proto::v1;

/// Lists the secrets and jobs that the affected items belong to, such as `secret a/b; jobs 4, 7`.
pub fn describe_affected_secrets_and_jobs(affected: &v1::AffectedData) -> String {
    let job_ids: Vec<String> = affected.job_ids.iter().map(u64::to_string).collect();
    let secret_count = affected.secrets;
    let job_count = affected.jobs;
    let lists = [
        sample_list("secret", secret_count, &affected.secret_names),
        sample_list("job", job_count, &job_ids),
    ];
    lists.into_iter().flatten().collect::<Vec<String>>().join("; ")
}

/// Lists `sampled_names`, which are a sample of `total` objects, and counts the rest. `None` if
/// `total` is 0.
fn sample_list(noun: &str, total: u64, sampled_names: &[String]) -> Option<String> {
    let list = sampled_names.join(", ");
    match (total, total.saturating_sub(sampled_names.len() as u64)) {
        (0, _) => None,
        _ if sampled_names.is_empty() => Some(count(total, noun)),
        (1, _) => Some(format!("{noun} {list}")),
        (_, 0) => Some(format!("{noun}s {list}")),
        (_, omitted_count) => Some(format!("{noun}s {list} and {omitted_count} more")),
    }
}

/// The progress of `yard cluster remove`.
pub fn removal_progress(member_id: u64, removal: &v1::DecommissionMemberResponse) -> String {
    match removal.copies_left {
        0 => format!("verifying the other copies of the data of coordinator {member_id}"),
        items => format!(
            "moving the data of coordinator {member_id}: {} left ({})",
            count(items, "item"),
            text::bytes(removal.bytes_left)
        ),
    }
}

/// The findings of `yard doctor`: data that cannot be read, problems with a history database or
/// the bucket, and coordinators that cannot store their copies. Under-replication is not reported,
/// since it is briefly normal for new data.
pub fn findings(status: &v1::ReplicationStatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    for kind in &status.kinds {
        let lost_fix = match kind.name.as_str() {
            "keys" => {
                "copy the key file into a coordinator's `keys` directory, with mode 0600 and the \
                 coordinator's account as its owner; or set the secrets again: yard secret set"
            }
            "code" => "submit the same files again, or cancel the jobs",
            _ => "download the readable files with `yard files get`, then `yard rm` the jobs",
        };
        let unavailable_fix =
            "start the coordinators that `yard cluster status` shows as unreachable";
        for (state, affected, fix) in
            [("lost", &kind.lost, lost_fix), ("unavailable", &kind.unavailable, unavailable_fix)]
        {
            if let Some(affected) = affected.as_ref().filter(|affected| affected.items > 0) {
                let items = count(affected.items, &kind.noun);
                let secrets_and_jobs = describe_affected_secrets_and_jobs(affected);
                findings.push(finding(
                    sanitize(&format!("{state}: {items} ({secrets_and_jobs})")),
                    fix,
                ));
            }
        }
    }
    for storage in &status.members {
        let id = storage.member_id;
        findings.extend(storage.history_problems.iter().map(|problem| {
            let fix = "see \"The history database\" in docs/operating/usage.md";
            finding(sanitize(&format!("coordinator {id}: {problem}")), fix)
        }));
        if !storage.bucket_problem.is_empty() {
            let problem = format!("coordinator {id}: {}", storage.bucket_problem);
            let fix = "see \"Troubleshooting\" in docs/operating/bucket.md";
            findings.push(finding(sanitize(&problem), fix));
        }
        findings.extend(replication_problems(storage).map(|problem| {
            let problem = format!("coordinator {id} cannot replicate data: {problem}");
            finding(sanitize(&problem), "check its disk and its log; it retries automatically")
        }));
    }
    findings
}

/// A sentence that names the jobs whose outputs or logs would be lost with a node; `None` if there
/// are no such jobs.
pub fn sole_copy_warning(node: &str, status: &v1::ReplicationStatusResponse) -> Option<String> {
    let kinds = [("outputs", &status.uncopied), ("logs", &status.uncopied_logs)];
    let descriptions = kinds.into_iter().filter_map(|(kind, affected)| {
        let affected = affected.as_ref().filter(|affected| affected.jobs > 0)?;
        Some(format!("{kind} of {}", describe_affected_secrets_and_jobs(affected)))
    });
    let files = descriptions.collect::<Vec<String>>().join(" and ");
    (!files.is_empty()).then(|| {
        if status.is_confirmed_by_node {
            format!("{node} has the only copy of {files}")
        } else {
            format!("{node} cannot be queried, and may have the only copy of {files}")
        }
    })
}

/// The warning for a node that has the only copy of files of a managed checkpoint.
pub fn sole_checkpoint_copy_warning(
    node: &str,
    status: &v1::ReplicationStatusResponse,
) -> Option<String> {
    let affected = status.uncopied_checkpoints.as_ref().filter(|affected| affected.jobs > 0)?;
    Some(format!(
        "{node} has the only copy of a checkpoint of {}, which is lost if the node is removed. \
         Keep the node running until `yard show JOB` lists another copy",
        describe_affected_secrets_and_jobs(affected)
    ))
}

/// The lines of `yard cluster status` about stored data, about learners that have yet to fetch the
/// keys and code that jobs need, and about each coordinator's storage problems.
pub(super) fn status_lines(
    status: &v1::ReplicationStatusResponse,
    members: &[v1::Member],
) -> String {
    let mut lines = Vec::new();
    for kind in &status.kinds {
        for (state, affected) in affected_data_by_state(kind) {
            if let Some(affected) = affected.filter(|affected| affected.items > 0) {
                let items = count(affected.items, &kind.noun);
                let secrets_and_jobs = describe_affected_secrets_and_jobs(affected);
                lines.push(format!("{}: {items} ({secrets_and_jobs})", state.replace('_', "-")));
            }
        }
    }
    let total: u64 = status.kinds.iter().map(|kind| kind.items).sum();
    if lines.is_empty() && total > 0 {
        lines.push(format!("stored data: {}, fully replicated", count(total, "item")));
    }
    if let Some(uncopied_outputs) = status.uncopied.as_ref().filter(|affected| affected.jobs > 0) {
        lines.push(format!(
            "note: no coordinator has a copy of some outputs of {}: they are empty, lost, or \
             not copied yet. See `yard show JOB`",
            describe_affected_secrets_and_jobs(uncopied_outputs)
        ));
    }
    for storage in &status.members {
        let id = storage.member_id;
        let member = members.iter().find(|member| member.id == id);
        if let Some(missing_data) = member.and_then(|member| data_blocking_vote(member, storage)) {
            lines.push(format!(
                "note: coordinator {id} cannot vote until it has fetched the keys and code of: {}",
                describe_affected_secrets_and_jobs(missing_data)
            ));
        }
        for problem in &storage.history_problems {
            lines.push(format!("warning: coordinator {id}: {problem}"));
        }
        if !storage.bucket_problem.is_empty() {
            lines.push(format!("warning: coordinator {id}: {}", storage.bucket_problem));
        }
        for problem in replication_problems(storage) {
            lines.push(format!("warning: coordinator {id} cannot replicate data: {problem}"));
        }
        lines.extend(storage.unused_checkpoints.iter().map(|note| format!("note: {note}")));
        // The `unreachable` fields hold a reason, or are empty. Omit the note if the table of
        // coordinators already marks this one as unreachable.
        let is_marked_unreachable = member.is_some_and(|member| !member.unreachable.is_empty());
        if !storage.unreachable.is_empty() && !is_marked_unreachable {
            let reason = &storage.unreachable;
            lines.push(format!("note: the copies of coordinator {id} are not counted: {reason}"));
        }
    }
    lines.iter().map(|line| sanitize(line).replace('\n', " ") + "\n").collect()
}

/// A coordinator's problems, except those of its history database, which are reported separately.
fn replication_problems(storage: &v1::MemberStorage) -> impl Iterator<Item = &String> {
    storage.problems.iter().filter(|problem| !storage.history_problems.contains(problem))
}

/// The items of one kind that are not fully replicated, by the JSON name of their state.
pub(crate) fn affected_data_by_state(
    kind: &v1::StoredKind,
) -> [(&'static str, Option<&v1::AffectedData>); 3] {
    [
        ("lost", kind.lost.as_ref()),
        ("unavailable", kind.unavailable.as_ref()),
        ("under_replicated", kind.under_replicated.as_ref()),
    ]
}

/// The data that a learner must still fetch before it can vote; `None` if nothing is missing, or if
/// `member` is not a learner or is being removed.
pub(crate) fn data_blocking_vote<'a>(
    member: &v1::Member,
    storage: &'a v1::MemberStorage,
) -> Option<&'a v1::AffectedData> {
    let is_future_voter = member.role() == v1::MemberRole::Learner && !member.leaves;
    storage.lacks_required.as_ref().filter(|missing_data| is_future_voter && missing_data.items > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn affected_jobs(total: u64, job_ids: &[u64]) -> v1::AffectedData {
        v1::AffectedData { items: 2, jobs: total, job_ids: job_ids.into(), ..Default::default() }
    }

    #[test]
    fn jobs_are_named_or_counted() {
        assert_eq!(describe_affected_secrets_and_jobs(&affected_jobs(1, &[4])), "job 4");
        assert_eq!(describe_affected_secrets_and_jobs(&affected_jobs(2, &[4, 7])), "jobs 4, 7");
        assert_eq!(
            describe_affected_secrets_and_jobs(&affected_jobs(11, &[4, 7])),
            "jobs 4, 7 and 9 more"
        );
        assert_eq!(describe_affected_secrets_and_jobs(&affected_jobs(11, &[])), "11 jobs");
    }

    #[test]
    fn uncopied_files_are_reported_as_certain_only_if_the_node_confirms_them() {
        let mut status = v1::ReplicationStatusResponse::default();
        assert_eq!(sole_copy_warning("n1", &status), None);
        status.uncopied = Some(affected_jobs(1, &[4]));
        assert!(status_lines(&status, &[]).contains("a copy of some outputs of job 4"));
        let unconfirmed_warning =
            "n1 cannot be queried, and may have the only copy of outputs of job 4";
        assert_eq!(sole_copy_warning("n1", &status).unwrap(), unconfirmed_warning);
        status.uncopied_logs = Some(affected_jobs(2, &[4, 7]));
        status.is_confirmed_by_node = true;
        let confirmed_warning = "n1 has the only copy of outputs of job 4 and logs of jobs 4, 7";
        assert_eq!(sole_copy_warning("n1", &status).unwrap(), confirmed_warning);
    }

    #[test]
    fn status_reports_missing_data_and_why_a_learner_cannot_vote() {
        let kind = |name: &str, noun: &str| v1::StoredKind {
            name: name.into(),
            noun: noun.into(),
            items: 3,
            ..Default::default()
        };
        let mut status = v1::ReplicationStatusResponse {
            kinds: vec![kind("code", "code bundle")],
            ..Default::default()
        };
        assert_eq!(status_lines(&status, &[]), "stored data: 3 items, fully replicated\n");
        assert!(crate::json::Replication::new(&status, &[]).healthy);
        assert_eq!(findings(&status), []);

        status.kinds[0].lost = Some(affected_jobs(1, &[4]));
        let secret_names = vec!["default/hub".to_string()];
        let affected_key =
            v1::AffectedData { items: 1, secrets: 1, secret_names, ..Default::default() };
        let under_replicated = Some(affected_key.clone());
        status.kinds.push(v1::StoredKind { under_replicated, ..kind("keys", "encryption key") });
        status.members.push(v1::MemberStorage {
            member_id: 2,
            lacks_required: Some(affected_key),
            problems: vec!["the disk is full".into()],
            ..Default::default()
        });
        let role = v1::MemberRole::Learner.into();
        let members = [v1::Member { id: 2, role, ..Default::default() }];
        assert_eq!(
            status_lines(&status, &members),
            "lost: 2 code bundles (job 4)\n\
             under-replicated: 1 encryption key (secret default/hub)\n\
             note: coordinator 2 cannot vote until it has fetched the keys and code of: \
             secret default/hub\n\
             warning: coordinator 2 cannot replicate data: the disk is full\n"
        );
        let problems: Vec<String> =
            findings(&status).into_iter().map(|finding| finding.problem).collect();
        let disk_full = "coordinator 2 cannot replicate data: the disk is full";
        assert_eq!(problems, ["lost: 2 code bundles (job 4)", disk_full]);
        let value = crate::json::to_value(crate::json::Replication::new(&status, &members));
        assert_eq!(value["healthy"], false);
        assert_eq!(value["kinds"]["code"]["lost"]["job_ids"], json!([4]));
        assert_eq!(value["members"][0]["vote_blocked"], true);
    }
}
