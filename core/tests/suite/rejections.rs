//! Every kind of rejection, each with a command that causes it and the message that users see.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ErrorCode;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::limits;

/// One rejection of each kind, with its expected message.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn refusals() -> Vec<(Rejection, &'static str)> {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let node = cluster.join("a", 1, &[]);
    let job = cluster.submit(single());
    let queue = cluster.queue;
    let reject_config =
        |cluster: &mut Lab, command| cluster.refused(admin, Command::Holder(command));
    let reject_job = |cluster: &mut Lab, command| cluster.refused(admin, Command::Job(command));
    let mut cases = Vec::new();

    let remove_unknown_queue = Holder::RemoveQueue(QueueId(404));
    cases.push((reject_config(&mut cluster, remove_unknown_queue), "queue 404 does not exist"));
    let add_duplicate = Holder::AddWorkspace("default".into());
    cases.push((reject_config(&mut cluster, add_duplicate), "workspace 0 already exists"));
    let not_allowed = cluster.refused(Actor::Node(node), Command::Plan(Plan::default()));
    cases.push((not_allowed, "permission denied: this operation requires the leading coordinator"));
    cases.push((
        reject_job(&mut cluster, JobCommand::Release(job)),
        "job 0 is not held, so there is nothing to release",
    ));
    let remove_default = Holder::RemoveQueue(queue);
    let text = "queue 0 is in use: the cluster always keeps the workspace, pool and queue named \
                'default'";
    cases.push((reject_config(&mut cluster, remove_default), text));
    let invalid_name = Holder::SetSetting("A".into(), None);
    let text = "name: not a valid name; use 1 to 63 lowercase letters, digits, '-' and single \
                '_', starting with a letter or digit";
    cases.push((reject_config(&mut cluster, invalid_name), text));

    let replacement = Box::new(cluster.submission(single()));
    let replace = JobCommand::Replace { job, revision: 9, new: replacement };
    cases.push((
        reject_job(&mut cluster, replace),
        "job 0 was modified by another request; read it again and retry",
    ));
    let with_unknown_lease = NodeCommand::Returned { node, lease: LeaseId(404) };
    let stale = cluster.refused(Actor::Leader, Command::Node(with_unknown_lease));
    cases.push((
        stale,
        "the request is based on an outdated state of node 0; retry with the current state",
    ));
    let assignment = ShareChoice { node, group: 0, gpus: GpuGrant::NONE };
    let two_cpu_job = cluster.submit(gang(1, 2));
    let placement =
        Placement { job: two_cpu_job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] };
    let unfit = cluster.try_place(placement).expect_err("one CPU is too few");
    cases.push((unfit, "cannot place the job: node a has too few free CPUs"));
    let redeem_login = Access::RedeemLogin { token: TokenId::from_u128(1), secret_sha256: [0; 32] };
    let bad_token = cluster.refused(Actor::Bearer, Command::Access(redeem_login));
    let text = "the token is not valid: it is unknown, expired, already used, or for another \
                purpose; ask for a new one";
    cases.push((bad_token, text));
    let raise = Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(20)));
    let level_too_low = cluster.refused(Actor::Leader, raise);
    let text = "this operation needs feature level 19, but the cluster is at level 18; upgrade \
                all coordinators, then run `yard cluster raise-level`";
    cases.push((level_too_low, text));

    let one_job = HolderLimit { jobs: Some(1), ..HolderLimit::default() };
    let set_quota = Holder::SetLimit(LimitScope::Queue(queue), Some(one_job));
    cluster.ok(admin, Command::Holder(set_quota));
    let quota_text = "limit of 1 reached: queue default has the maximum number of unfinished jobs; \
                wait until some finish, or ask an operator to raise the quota: yard queue set \
                default --jobs-max";
    cases.push((submit(&mut cluster), quota_text));
    let closed_config = QueueChange { accepts: false, ..QueueChange::default() };
    cluster.ok(admin, Command::Holder(Holder::SetQueue(queue, closed_config)));
    cases.push((
        submit(&mut cluster),
        "queue 0 is closed to new jobs; use another queue, or ask an operator to open it",
    ));
    let bob_actor = cluster.add_user("bob", Vec::new());
    let Actor::User(bob) = bob_actor else { panic!("bob is a user") };
    let disable = Access::DisableUser { user: bob, disabled: true };
    cluster.ok(admin, Command::Access(disable));
    let revoked = cluster.refused(bob_actor, Command::Plan(Plan::default()));
    cases.push((revoked, "user 1 is disabled or revoked; contact an admin"));
    cluster.leader = LeaderId { term: 0, member: MemberId(9) };
    let stale_leader = cluster.refused(Actor::Leader, Command::Cluster(Cluster::Tick));
    cases.push((stale_leader, "the leading coordinator changed; retry the request"));
    cases
}

/// Submits a job that must be refused.
fn submit(cluster: &mut Lab) -> Rejection {
    let request_id = cluster.request();
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(single()))));
    cluster
        .apply(cluster.user(), Some(request_id), submit)
        .reply
        .expect_err("the queue is full or closed")
}

#[test]
fn each_rejection_has_the_expected_message() {
    for (rejection, text) in refusals() {
        assert_eq!(rejection.to_string(), text);
    }
}

#[test]
fn messages_show_names_instead_of_ids() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let queue = cluster.queue;
    let node = cluster.join("a", 1, &[]);
    let cases = [
        (Command::Node(NodeCommand::Undrain(node)), "node a is neither drained nor cordoned"),
        (
            Command::Holder(Holder::RemoveQueue(queue)),
            "queue default is in use: the cluster always keeps the workspace, pool and queue \
             named 'default'",
        ),
        (
            Command::Holder(Holder::AddWorkspace("default".into())),
            "workspace default already exists",
        ),
        (Command::Holder(Holder::RemoveQueue(QueueId(404))), "queue 404 does not exist"),
    ];
    for (command, text) in cases {
        assert_eq!(cluster.refused(admin, command).describe(&cluster.state), text);
    }
}

#[test]
fn each_error_code_of_the_state_has_a_test_case() {
    let tested_codes: BTreeSet<ErrorCode> =
        refusals().iter().map(|(rejection, _)| rejection.code()).collect();
    let state_codes = ErrorCode::ALL.iter().filter(|code| (2000..3000).contains(&code.number()));
    // This error is about uploaded code bundles, which are stored outside the state.
    let state_codes = state_codes.filter(|code| **code != ErrorCode::CodeMissing);
    let untested_codes: Vec<_> = state_codes.filter(|code| !tested_codes.contains(code)).collect();
    assert!(untested_codes.is_empty(), "{untested_codes:?}");
}

#[test]
fn the_workspace_limit_is_exact() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    cluster.audit = false;
    let remaining_count = limits::HOLDERS_MAX - cluster.state.workspaces.len();
    for number in 0..remaining_count {
        cluster.ok(admin, Command::Holder(Holder::AddWorkspace(format!("w{number}"))));
    }
    let rejection =
        cluster.refused(admin, Command::Holder(Holder::AddWorkspace("one-more".into())));
    let limit = limits::HOLDERS_MAX as u64;
    assert_eq!(rejection, Rejection::LimitReached { what: Detail::from_key("workspaces"), limit });
}

#[test]
fn a_request_id_is_deduplicated_and_bound_to_one_command() {
    let mut cluster = Lab::new();
    let admin = cluster.user();
    let request_id = Some(RequestId::from_u128(4_711));
    let add_workspace = |name: &str| Command::Holder(Holder::AddWorkspace(name.into()));
    let first_reply = cluster.apply(admin, request_id, add_workspace("vision")).reply;
    assert!(first_reply.is_ok());
    assert_eq!(
        cluster.apply(admin, request_id, add_workspace("vision")).reply,
        first_reply,
        "a retry gets the same reply"
    );
    let other_command_reply = cluster.apply(admin, request_id, add_workspace("speech")).reply;
    assert_eq!(other_command_reply, Err(Rejection::AlreadyExists(Object::Definition)));
    let bob = cluster.add_user("bob", vec![Grant { workspace: None, role: Role::Admin }]);
    assert!(
        cluster.apply(bob, request_id, add_workspace("speech")).reply.is_ok(),
        "request ids are per actor"
    );
    cluster.wait(limits::DEDUP_LIFE_MS + 1);
    let late_reply = cluster.apply(admin, request_id, add_workspace("vision")).reply;
    assert_eq!(
        late_reply.unwrap_err().code(),
        ErrorCode::AlreadyExists,
        "the request id has expired"
    );
}

#[test]
fn deduplicated_replies_expire_with_their_job() {
    let mut cluster = Lab::new();
    let job = cluster.submit(single());
    let request_id = cluster.request();
    let replacement = Box::new(cluster.submission(gang(2, 1)));
    let replace = Command::Job(JobCommand::Replace { job, revision: 0, new: replacement });
    let first_reply = cluster.apply(cluster.user(), Some(request_id), replace.clone()).reply;
    assert_eq!(first_reply, Ok(Reply::Job(job)));
    assert_eq!(cluster.apply(cluster.user(), Some(request_id), replace).reply, first_reply);
    cluster.cancel(job, None);
    cluster.wait(limits::ENDED_LIFE_MS + 1);
    cluster.wait(1);
    assert!(cluster.state.jobs.is_empty());
    assert!(cluster.state.dedup.is_empty(), "no reply refers to a removed job");
}

#[test]
fn an_array_keeps_its_indices_while_another_array_depends_on_them() {
    let mut cluster = Lab::new();
    let dependency = cluster.submit(array(3));
    let dependencies =
        yard_core::job::Dependencies { each: vec![dependency], ..Default::default() };
    let dependent = cluster.submit(yard_core::job::JobPlan { after: dependencies, ..array(3) });
    let mut replace = |revision, compiled| {
        let replacement = Box::new(cluster.submission(compiled));
        let command =
            Command::Job(JobCommand::Replace { job: dependency, revision, new: replacement });
        cluster.apply(cluster.user(), None, command).reply
    };
    let detail_key = format!("job {dependent} waits for it index by index; keep its indices");
    let reason = Detail::from_key(&detail_key);
    assert_eq!(replace(0, single()), Err(Rejection::InUse(Object::Job(dependency), reason)));
    assert_eq!(replace(0, array(3)), Ok(Reply::Job(dependency)));
}
