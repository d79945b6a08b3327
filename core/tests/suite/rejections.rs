//! The kinds of rejection, each with a command that causes it and the message that users see.
//! `rollback.rs` tests the remaining kind, `BreaksInvariant`.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ErrorCode;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::limits;

/// One rejection of each kind except `BreaksInvariant`, with its expected message.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn rejection_cases() -> Vec<(Rejection, &'static str)> {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let node_cpu_count = 1;
    let node = cluster.join_node("a", node_cpu_count, NO_GPUS);
    let job = cluster.submit(single_task_job());
    let queue = cluster.queue;
    let reject_config =
        |cluster: &mut TestCluster, command| cluster.apply_refused(admin, Command::Config(command));
    let reject_job =
        |cluster: &mut TestCluster, command| cluster.apply_refused(admin, Command::Job(command));
    let mut cases = Vec::new();

    let remove_unknown_queue = ConfigCommand::RemoveQueue(QueueId(404));
    cases.push((reject_config(&mut cluster, remove_unknown_queue), "queue 404 does not exist"));
    let add_duplicate = ConfigCommand::AddWorkspace("default".into());
    cases.push((reject_config(&mut cluster, add_duplicate), "workspace 0 already exists"));
    let not_allowed_rejection =
        cluster.apply_refused(Actor::Node(node), Command::Plan(Plan::default()));
    cases.push((
        not_allowed_rejection,
        "permission denied: this operation requires the leading coordinator",
    ));
    cases.push((
        reject_job(&mut cluster, JobCommand::Release(job)),
        "job 0 is not held, so there is nothing to release",
    ));
    let remove_default = ConfigCommand::RemoveQueue(queue);
    let message = "queue 0 is in use: the cluster always keeps the workspace, pool and queue named \
                'default'";
    cases.push((reject_config(&mut cluster, remove_default), message));
    let set_invalid_name = ConfigCommand::SetClusterSetting("A".into(), None);
    let message = "name: not a valid name; use 1 to 63 lowercase letters, digits, '-' and single \
                '_', starting with a letter or digit";
    cases.push((reject_config(&mut cluster, set_invalid_name), message));

    let replacement = Box::new(cluster.submission(single_task_job()));
    let replace = JobCommand::Replace { job, revision: 9, replacement };
    cases.push((
        reject_job(&mut cluster, replace),
        "job 0 was modified by another request; read it again and retry",
    ));
    let stale_command = NodeCommand::MarkReachable { node, lease: LeaseId(404) };
    let stale_rejection = cluster.apply_refused(Actor::Leader, Command::Node(stale_command));
    cases.push((
        stale_rejection,
        "the request is based on an outdated state of node 0; retry with the current state",
    ));
    let assignment = AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE };
    let two_cpu_job = cluster.submit(gang_of(1, node_cpu_count + 1));
    let placement = Placement {
        job: two_cpu_job,
        tasks: vec![TaskRange::one(0)],
        assignments: vec![assignment],
    };
    let unfit_rejection = cluster.try_place(placement).expect_err("one CPU is too few");
    cases.push((unfit_rejection, "cannot place the job: node a has too few free CPUs"));
    let redeem_login =
        AccessCommand::RedeemLogin { token: TokenId::from_u128(1), secret_sha256: [0; 32] };
    let bad_token_rejection =
        cluster.apply_refused(Actor::TokenBearer, Command::Access(redeem_login));
    let message = "the token is not valid: it is unknown, expired, already used, or for another \
                purpose; ask for a new one";
    cases.push((bad_token_rejection, message));
    // The cluster is at level 32, and a raise to level 34 would skip level 33.
    let raise = Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(34)));
    let skipped_level_rejection = cluster.apply_refused(Actor::Leader, raise);
    let message = "this operation needs feature level 33, but the cluster is at level 32; upgrade \
                all coordinators, then run `yard cluster raise-level`";
    cases.push((skipped_level_rejection, message));

    let one_job_quota = QuotaLimits { jobs: Some(1), ..QuotaLimits::default() };
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Queue(queue), Some(one_job_quota));
    cluster.apply_ok(admin, Command::Config(set_quota));
    let message = "limit of 1 reached: queue default has the maximum number of unfinished jobs; \
                wait until some finish, or ask an operator to raise the quota: yard queue set \
                default --jobs-max";
    cases.push((submit_expecting_rejection(&mut cluster), message));
    let closed_config = QueueConfig { accepts_jobs: false, ..QueueConfig::default() };
    cluster.apply_ok(admin, Command::Config(ConfigCommand::SetQueue(queue, closed_config)));
    cases.push((
        submit_expecting_rejection(&mut cluster),
        "queue 0 is closed to new jobs; use another queue, or ask an operator to open it",
    ));
    let bob_actor = cluster.add_user("bob", Vec::new());
    let Actor::User(bob) = bob_actor else { panic!("bob is a user") };
    let disable = AccessCommand::DisableUser { user: bob, is_disabled: true };
    cluster.apply_ok(admin, Command::Access(disable));
    let revoked_rejection = cluster.apply_refused(bob_actor, Command::Plan(Plan::default()));
    cases.push((revoked_rejection, "user 1 is disabled or revoked; contact an admin"));
    // Send the next command as a leader other than the one that the state knows.
    cluster.leader = LeaderId { term: 0, member: MemberId(9) };
    let stale_leader = cluster.apply_refused(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
    cases.push((stale_leader, "the leading coordinator changed; retry the request"));
    cases
}

/// Submits a job that must be refused.
fn submit_expecting_rejection(cluster: &mut TestCluster) -> Rejection {
    let request_id = cluster.next_request_id();
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(single_task_job()))));
    cluster
        .apply(cluster.admin_actor(), Some(request_id), submit)
        .reply
        .expect_err("the queue is full or closed")
}

#[test]
fn each_rejection_has_the_expected_message() {
    for (rejection, expected_message) in rejection_cases() {
        assert_eq!(rejection.to_string(), expected_message);
    }
}

#[test]
fn messages_show_names_instead_of_ids() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let queue = cluster.queue;
    let node = cluster.join_node("a", 1, NO_GPUS);
    let cases = [
        (Command::Node(NodeCommand::Undrain(node)), "node a is neither drained nor cordoned"),
        (
            Command::Config(ConfigCommand::RemoveQueue(queue)),
            "queue default is in use: the cluster always keeps the workspace, pool and queue \
             named 'default'",
        ),
        (
            Command::Config(ConfigCommand::AddWorkspace("default".into())),
            "workspace default already exists",
        ),
        (Command::Config(ConfigCommand::RemoveQueue(QueueId(404))), "queue 404 does not exist"),
    ];
    for (command, expected_message) in cases {
        assert_eq!(
            cluster.apply_refused(admin, command).describe(&cluster.state),
            expected_message
        );
    }
}

#[test]
fn each_error_code_of_the_state_machine_has_a_test_case() {
    let tested_codes: BTreeSet<ErrorCode> =
        rejection_cases().iter().map(|(rejection, _)| rejection.code()).collect();
    // Codes 2000 to 2999 are the errors of the state machine.
    let state_machine_codes =
        ErrorCode::ALL.iter().filter(|code| (2000..3000).contains(&code.number()));
    // `CodeMissing` is about uploaded code bundles, which are stored outside the state.
    let state_machine_codes = state_machine_codes.filter(|code| **code != ErrorCode::CodeMissing);
    let untested_codes: Vec<_> =
        state_machine_codes.filter(|code| !tested_codes.contains(code)).collect();
    assert!(untested_codes.is_empty(), "{untested_codes:?}");
}

#[test]
fn the_workspace_limit_is_exact() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    cluster.should_check_invariants = false;
    let remaining_count = limits::POOLS_QUEUES_WORKSPACES_MAX - cluster.state.workspaces.len();
    for number in 0..remaining_count {
        cluster.apply_ok(admin, Command::Config(ConfigCommand::AddWorkspace(format!("w{number}"))));
    }
    let rejection = cluster
        .apply_refused(admin, Command::Config(ConfigCommand::AddWorkspace("one-more".into())));
    let limit = limits::POOLS_QUEUES_WORKSPACES_MAX as u64;
    assert_eq!(
        rejection,
        Rejection::LimitReached { detail: Detail::from_key("workspaces"), limit }
    );
}

#[test]
fn a_request_id_is_deduplicated_and_bound_to_one_command() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let request_id = Some(RequestId::from_u128(4_711));
    let add_workspace = |name: &str| Command::Config(ConfigCommand::AddWorkspace(name.into()));
    let first_reply = cluster.apply(admin, request_id, add_workspace("vision")).reply;
    assert!(first_reply.is_ok());
    assert_eq!(
        cluster.apply(admin, request_id, add_workspace("vision")).reply,
        first_reply,
        "a retry gets the same reply"
    );
    let other_command_reply = cluster.apply(admin, request_id, add_workspace("speech")).reply;
    // Reusing a request id for another command is rejected. Requests have no `Object` variant, so
    // the rejection names `ConfigEntry` as a placeholder.
    assert_eq!(other_command_reply, Err(Rejection::AlreadyExists(Object::ConfigEntry)));
    let bob = cluster.add_user("bob", vec![RoleGrant { workspace: None, role: Role::Admin }]);
    assert!(
        cluster.apply(bob, request_id, add_workspace("speech")).reply.is_ok(),
        "request ids are per actor"
    );
    cluster.advance_time(limits::DEDUP_RETENTION_MS + 1);
    let reply_after_expiry = cluster.apply(admin, request_id, add_workspace("vision")).reply;
    assert_eq!(
        reply_after_expiry.unwrap_err().code(),
        ErrorCode::AlreadyExists,
        "the request id has expired"
    );
}

#[test]
fn replies_stored_for_deduplication_are_removed_with_their_job() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(single_task_job());
    let request_id = cluster.next_request_id();
    let replacement = Box::new(cluster.submission(gang_of(2, 1)));
    let replace = Command::Job(JobCommand::Replace { job, revision: 0, replacement });
    let first_reply = cluster.apply(cluster.admin_actor(), Some(request_id), replace.clone()).reply;
    assert_eq!(first_reply, Ok(Reply::Job(job)));
    assert_eq!(cluster.apply(cluster.admin_actor(), Some(request_id), replace).reply, first_reply);
    cluster.cancel(job, None);
    cluster.advance_time(limits::FINISHED_JOB_RETENTION_MS + 1);
    // Each command removes only a few records, so apply one more tick.
    cluster.advance_time(1);
    assert!(cluster.state.jobs.is_empty());
    assert!(cluster.state.dedup.is_empty(), "no reply refers to a removed job");
}

#[test]
fn an_arrays_indices_cannot_change_while_another_array_depends_on_them() {
    let mut cluster = TestCluster::new();
    let dependency = cluster.submit(array_of(3));
    let dependencies =
        yard_core::job::Dependencies { per_index: vec![dependency], ..Default::default() };
    let dependent = cluster.submit(yard_core::job::CompiledJob { dependencies, ..array_of(3) });
    let mut replace_dependency = |revision, compiled| {
        let replacement = Box::new(cluster.submission(compiled));
        let command = Command::Job(JobCommand::Replace { job: dependency, revision, replacement });
        cluster.apply(cluster.admin_actor(), None, command).reply
    };
    // A detail's key is a sentence too. Unlike its message, it never changes between versions.
    let detail_key = format!("job {dependent} waits for it index by index; keep its indices");
    let reason = Detail::from_key(&detail_key);
    let revision = 0;
    assert_eq!(
        replace_dependency(revision, single_task_job()),
        Err(Rejection::InUse(Object::Job(dependency), reason))
    );
    assert_eq!(replace_dependency(revision, array_of(3)), Ok(Reply::Job(dependency)));
}
