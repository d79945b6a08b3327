//! Every kind of rejection, each with a command that causes it and the message that users see.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ErrorCode;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::limits;

/// One refusal of each kind, with its text.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn refusals() -> Vec<(Rejection, &'static str)> {
    let mut lab = Lab::new();
    let user = lab.user();
    let node = lab.join("a", 1, &[]);
    let job = lab.submit(single());
    let queue = lab.queue;
    let reject_holder = |lab: &mut Lab, command| lab.refused(user, Command::Holder(command));
    let reject_job = |lab: &mut Lab, command| lab.refused(user, Command::Job(command));
    let mut cases = Vec::new();

    let absent = Holder::RemoveQueue(QueueId(404));
    cases.push((reject_holder(&mut lab, absent), "queue 404 does not exist"));
    let taken = Holder::AddWorkspace("default".into());
    cases.push((reject_holder(&mut lab, taken), "workspace 0 already exists"));
    let by_agent = lab.refused(Actor::Node(node), Command::Plan(Plan::default()));
    cases.push((by_agent, "permission denied: this operation requires the leading coordinator"));
    cases.push((
        reject_job(&mut lab, JobCommand::Release(job)),
        "job 0 is not held, so there is nothing to release",
    ));
    let remove_default = Holder::RemoveQueue(queue);
    let text = "queue 0 is in use: the cluster always keeps the workspace, pool and queue named \
                'default'";
    cases.push((reject_holder(&mut lab, remove_default), text));
    let name = Holder::SetSetting("A".into(), None);
    let text = "name: not a valid name; use 1 to 63 lowercase letters, digits, '-' and single \
                '_', starting with a letter or digit";
    cases.push((reject_holder(&mut lab, name), text));

    let new = || Box::new(Submit { ..lab.submission(single()) });
    let replace = JobCommand::Replace { job, revision: 9, new: new() };
    cases.push((
        reject_job(&mut lab, replace),
        "job 0 was modified by another request; read it again and retry",
    ));
    let stale = NodeCommand::Returned { node, lease: LeaseId(404) };
    let stale = lab.refused(Actor::Leader, Command::Node(stale));
    cases.push((
        stale,
        "the request is based on an outdated state of node 0; retry with the current state",
    ));
    let share = ShareChoice { node, group: 0, gpus: GpuGrant::NONE };
    let big = lab.submit(gang(1, 2));
    let placement = Placement { job: big, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    let unfit = lab.try_place(placement).expect_err("one CPU is too few");
    cases.push((unfit, "cannot place the job: node a has too few free CPUs"));
    let login = Access::RedeemLogin { token: TokenId::from_u128(1), secret_sha256: [0; 32] };
    let bad = lab.refused(Actor::Bearer, Command::Access(login));
    let text = "the token is not valid: it is unknown, expired, already used, or for another \
                purpose; ask for a new one";
    cases.push((bad, text));
    let level = Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(20)));
    let level = lab.refused(Actor::Leader, level);
    let text = "this operation needs feature level 19, but the cluster is at level 18; upgrade \
                all coordinators, then run `yard cluster raise-level`";
    cases.push((level, text));

    let one_job = HolderLimit { jobs: Some(1), ..HolderLimit::default() };
    let set = Holder::SetLimit(LimitScope::Queue(queue), Some(one_job));
    lab.ok(user, Command::Holder(set));
    let full = "limit of 1 reached: queue default has the maximum number of unfinished jobs; \
                wait until some finish, or ask an operator to raise the quota: yard queue set \
                default --jobs-max";
    cases.push((submit(&mut lab), full));
    let closed = QueueChange { accepts: false, ..QueueChange::default() };
    lab.ok(user, Command::Holder(Holder::SetQueue(queue, closed)));
    cases.push((
        submit(&mut lab),
        "queue 0 is closed to new jobs; use another queue, or ask an operator to open it",
    ));
    let other = lab.add_user("bob", Vec::new());
    let Actor::User(bob) = other else { panic!("bob is a user") };
    let disable = Access::DisableUser { user: bob, disabled: true };
    lab.ok(user, Command::Access(disable));
    let revoked = lab.refused(other, Command::Plan(Plan::default()));
    cases.push((revoked, "user 1 is disabled or revoked; contact an admin"));
    lab.leader = LeaderId { term: 0, member: MemberId(9) };
    let fenced = lab.refused(Actor::Leader, Command::Cluster(Cluster::Tick));
    cases.push((fenced, "the leading coordinator changed; retry the request"));
    cases
}

fn submit(lab: &mut Lab) -> Rejection {
    let request = lab.request();
    let submit = Command::Job(JobCommand::Submit(Box::new(lab.submission(single()))));
    lab.apply(lab.user(), Some(request), submit).reply.expect_err("no room, or closed")
}

#[test]
fn each_rejection_has_the_expected_message() {
    for (rejection, text) in refusals() {
        assert_eq!(rejection.to_string(), text);
    }
}

#[test]
fn messages_show_names_instead_of_ids() {
    let mut lab = Lab::new();
    let user = lab.user();
    let queue = lab.queue;
    let node = lab.join("a", 1, &[]);
    let refusals = [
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
    for (command, text) in refusals {
        assert_eq!(lab.refused(user, command).describe(&lab.state), text);
    }
}

#[test]
fn each_error_code_of_the_state_has_a_test_case() {
    let seen: BTreeSet<ErrorCode> = refusals().iter().map(|(reason, _)| reason.code()).collect();
    let state_codes = ErrorCode::ALL.iter().filter(|code| (2000..3000).contains(&code.number()));
    // Job code is stored outside the state.
    let state_codes = state_codes.filter(|code| **code != ErrorCode::CodeMissing);
    let unseen: Vec<_> = state_codes.filter(|code| !seen.contains(code)).collect();
    assert!(unseen.is_empty(), "{unseen:?}");
}

#[test]
fn the_workspace_limit_is_exact() {
    let mut lab = Lab::new();
    let user = lab.user();
    lab.audit = false;
    let fill = limits::HOLDERS_MAX - lab.state.workspaces.len();
    for number in 0..fill {
        lab.ok(user, Command::Holder(Holder::AddWorkspace(format!("w{number}"))));
    }
    let full = lab.refused(user, Command::Holder(Holder::AddWorkspace("one-more".into())));
    let limit = limits::HOLDERS_MAX as u64;
    assert_eq!(full, Rejection::LimitReached { what: Detail::from_key("workspaces"), limit });
}

#[test]
fn a_request_id_is_deduplicated_and_bound_to_one_command() {
    let mut lab = Lab::new();
    let user = lab.user();
    let request = Some(RequestId::from_u128(4_711));
    let add = |name: &str| Command::Holder(Holder::AddWorkspace(name.into()));
    let first = lab.apply(user, request, add("vision")).reply;
    assert!(first.is_ok());
    assert_eq!(lab.apply(user, request, add("vision")).reply, first, "the same answer");
    let other = lab.apply(user, request, add("speech")).reply;
    assert_eq!(other, Err(Rejection::AlreadyExists(Object::Definition)));
    let bob = lab.add_user("bob", vec![Grant { workspace: None, role: Role::Admin }]);
    assert!(lab.apply(bob, request, add("speech")).reply.is_ok(), "request ids are per actor");
    lab.wait(limits::DEDUP_LIFE_MS + 1);
    let late = lab.apply(user, request, add("vision")).reply;
    assert_eq!(late.unwrap_err().code(), ErrorCode::AlreadyExists, "the request id has expired");
}

#[test]
fn deduplicated_replies_expire_with_their_job() {
    let mut lab = Lab::new();
    let job = lab.submit(single());
    let request = lab.request();
    let new = Box::new(lab.submission(gang(2, 1)));
    let replace = Command::Job(JobCommand::Replace { job, revision: 0, new });
    let answer = lab.apply(lab.user(), Some(request), replace.clone()).reply;
    assert_eq!(answer, Ok(Reply::Job(job)));
    assert_eq!(lab.apply(lab.user(), Some(request), replace).reply, answer);
    lab.cancel(job, None);
    lab.wait(limits::ENDED_LIFE_MS + 1);
    lab.wait(1);
    assert!(lab.state.jobs.is_empty());
    assert!(lab.state.dedup.is_empty(), "no reply refers to a removed job");
}

#[test]
fn an_array_keeps_its_indices_while_another_array_depends_on_them() {
    let mut lab = Lab::new();
    let first = lab.submit(array(3));
    let after = yard_core::job::Dependencies { each: vec![first], ..Default::default() };
    let waiter = lab.submit(yard_core::job::JobPlan { after, ..array(3) });
    let mut replace = |revision, plan| {
        let new = Box::new(lab.submission(plan));
        let command = Command::Job(JobCommand::Replace { job: first, revision, new });
        lab.apply(lab.user(), None, command).reply
    };
    let key = format!("job {waiter} waits for it index by index; keep its indices");
    let reason = Detail::from_key(&key);
    assert_eq!(replace(0, single()), Err(Rejection::InUse(Object::Job(first), reason)));
    assert_eq!(replace(0, array(3)), Ok(Reply::Job(first)));
}
