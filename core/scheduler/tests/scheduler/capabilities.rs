//! Jobs that require a capability run only on nodes whose agents report it.

use crate::support::*;
use yard_common::PendingReason;
use yard_common::id::*;
use yard_core::command::capability::SECRETS;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_scheduler::{
    Cache, Constraint, IncapableNodes, SchedulerInputs, WorkBudget, explain, lint, plan,
};

const FIRST_TASK_INDEX: TaskIndex = 0;

/// A job that requires the `SECRETS` capability.
fn job_needing_secrets() -> CompiledJob {
    let mut compiled = single_task_job();
    compiled.shape.selector.required_capabilities = Some(vec![SECRETS.into()]);
    compiled
}

/// Reports the capability for secrets for a node: as available, or with a reason why it is not.
fn report_secrets_capability(
    cluster: &mut TestCluster,
    node: NodeId,
    unavailable_reason: Option<&str>,
) {
    let reported = Capability {
        name: SECRETS.into(),
        details: "".into(),
        unavailable_reason: unavailable_reason.map(Into::into),
    };
    let capabilities = Some([reported].into());
    let inventory = Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
}

/// The nodes that a job's explanation lists as lacking a capability, grouped by reason. The `bool`
/// is whether the group has all nodes of the cluster.
fn incapable_nodes(
    cluster: &TestCluster,
    job: JobId,
) -> Vec<(MissingCapabilityReason, Vec<NodeId>, bool)> {
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    let entry_lists =
        explanation.constraints.into_iter().filter_map(|constraint| match constraint {
            Constraint::MissingCapabilities(entries) => Some(entries),
            _ => None,
        });
    entry_lists
        .flatten()
        .map(|entry: IncapableNodes| (entry.reason, entry.nodes, entry.affects_all_nodes))
        .collect()
}

/// Commits the next plan, and returns each job that starts, with its first node.
fn schedule(cluster: &mut TestCluster) -> Vec<(JobId, NodeId)> {
    let mut cache = Cache::default();
    let inputs = SchedulerInputs::default();
    let result = plan(&mut cache, &cluster.state, cluster.now_ms, &inputs, WorkBudget::UNLIMITED);
    assert_eq!(lint(&cluster.state, cluster.now_ms, &inputs, &result), []);
    let first_new_id = cluster.state.allocations.next_id();
    cluster.apply_ok(Actor::Leader, Command::Plan(result.plan));
    let new_allocations = cluster.state.allocations.iter().filter(|(id, _)| *id >= first_new_id);
    new_allocations
        .map(|(_, allocation)| (allocation.job, allocation.assignments[0].node))
        .collect()
}

#[test]
fn job_runs_on_a_capable_node_and_incapable_nodes_are_explained() {
    let mut cluster = TestCluster::new();
    let [old_agent_node, node_without_prerequisite, node_to_upgrade] =
        ["old", "no-driver", "to-upgrade"].map(|name| cluster.join_node(name, 1, &[]));
    report_secrets_capability(&mut cluster, node_without_prerequisite, Some("install a driver"));
    let job = cluster.submit(job_needing_secrets());
    assert_eq!(schedule(&mut cluster), []);
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    assert_eq!(explanation.reason(), Some(PendingReason::Unsatisfiable));
    let unknown_to_agent = (
        MissingCapabilityReason::UnknownToAgent("0.1.0".into()),
        vec![old_agent_node, node_to_upgrade],
        false,
    );
    let missing_prerequisite = (
        MissingCapabilityReason::MissingPrerequisite("install a driver".into()),
        vec![node_without_prerequisite],
        false,
    );
    assert_eq!(incapable_nodes(&cluster, job), [unknown_to_agent, missing_prerequisite]);

    report_secrets_capability(&mut cluster, node_to_upgrade, None);
    let plain_jobs = [cluster.submit(single_task_job()), cluster.submit(single_task_job())];
    let mut started_jobs = schedule(&mut cluster);
    started_jobs.sort_unstable();
    assert_eq!(started_jobs[0], (job, node_to_upgrade));
    assert_eq!(started_jobs[1..].iter().map(|(job, _)| *job).collect::<Vec<_>>(), plain_jobs);

    // Apply rejects a placement on an incapable node, even if a leader proposes it.
    let second_job = cluster.submit(job_needing_secrets());
    let assignment =
        AssignmentChoice { node: old_agent_node, group_index: 0, gpus: whole_gpus([]) };
    let placement = Placement {
        job: second_job,
        tasks: vec![TaskRange::one(0)],
        assignments: vec![assignment],
    };
    assert!(cluster.try_place(placement).is_err());
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn nodes_that_lack_a_capability_for_the_same_reason_are_grouped() {
    let mut cluster = TestCluster::new();
    let nodes = ["n1", "n2", "n3"].map(|name| cluster.join_node(name, 1, &[]));
    // The job is held, as by `yard hold`, so it stays pending even once a node could run it.
    let job = cluster.submit(CompiledJob { starts_held: true, ..job_needing_secrets() });
    assert_eq!(
        incapable_nodes(&cluster, job),
        [(MissingCapabilityReason::UnknownToAgent("0.1.0".into()), nodes.to_vec(), true)]
    );
    for node in nodes {
        report_secrets_capability(&mut cluster, node, Some("install it"));
    }
    let reason = MissingCapabilityReason::MissingPrerequisite("install it".into());
    assert_eq!(incapable_nodes(&cluster, job), [(reason.clone(), nodes.to_vec(), true)]);
    report_secrets_capability(&mut cluster, nodes[2], None);
    assert_eq!(incapable_nodes(&cluster, job), [(reason, nodes[..2].to_vec(), false)]);
}

/// A node reports a volume only if it is unreachable. Without a report, the volume is available.
#[test]
fn a_job_runs_where_its_volumes_are_reachable() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b] = ["a", "b"].map(|name| cluster.join_node(name, 1, &[]));
    let definition_hash = 7;
    let volume_capability = capability::for_volume_reachability(definition_hash);
    let mut compiled = single_task_job();
    compiled.shape.selector.required_capabilities = Some(vec![volume_capability.clone()]);
    let report_volume =
        |cluster: &mut TestCluster, node: NodeId, unavailable_reason: Option<&str>| {
            let reported = Capability {
                name: volume_capability.clone(),
                details: "".into(),
                unavailable_reason: unavailable_reason.map(Into::into),
            };
            let capabilities = Some(unavailable_reason.map(|_| reported).into_iter().collect());
            let inventory =
                Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
            cluster.apply_ok(
                Actor::Node(node),
                Command::Node(NodeCommand::UpdateInventory { node, inventory }),
            );
        };
    for node in [node_a, node_b] {
        report_volume(&mut cluster, node, Some("nas:/sets does not answer"));
    }
    let jobs = [(); 2].map(|()| cluster.submit(compiled.clone()));
    assert_eq!(schedule(&mut cluster), []);
    let explanation = explain(
        &cluster.state,
        cluster.now_ms,
        &SchedulerInputs::default(),
        jobs[0],
        FIRST_TASK_INDEX,
    )
    .unwrap();
    // The condition is temporary, so the job is not unsatisfiable.
    assert_eq!(explanation.reason(), Some(PendingReason::Resources));
    report_volume(&mut cluster, node_b, None);
    assert_eq!(schedule(&mut cluster), [(jobs[0], node_b)]);
    let reason = MissingCapabilityReason::MissingPrerequisite("nas:/sets does not answer".into());
    assert_eq!(incapable_nodes(&cluster, jobs[1]), [(reason, vec![node_a], false)]);
    report_volume(&mut cluster, node_a, None);
    assert_eq!(schedule(&mut cluster), [(jobs[1], node_a)]);
}

#[test]
fn capabilities_are_rejected_below_their_feature_level() {
    // `USER_QUOTAS` is the last feature level before `CAPABILITIES`.
    let mut cluster = TestCluster::at_level(feature::replay::USER_QUOTAS);
    let node = cluster.join_node("n1", 1, &[]);
    let request_id = cluster.next_request_id();
    let submission = Box::new(cluster.submission(job_needing_secrets()));
    let apply_result = cluster.apply(
        cluster.admin_actor(),
        Some(request_id),
        Command::Job(JobCommand::Submit(submission)),
    );
    assert!(
        matches!(apply_result.reply, Err(Rejection::FeatureLevelTooLow { .. })),
        "{:?}",
        apply_result.reply
    );
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    inventory.capabilities = Some([].into());
    let update = Command::Node(NodeCommand::UpdateInventory { node, inventory });
    assert!(matches!(
        cluster.apply_refused(Actor::Node(node), update),
        Rejection::FeatureLevelTooLow { .. }
    ));
}

#[test]
fn capabilities_of_the_job_data_level_are_rejected_below_it() {
    // `CAPABILITIES` is the last feature level before `JOB_DATA`.
    let mut cluster = TestCluster::at_level(feature::replay::CAPABILITIES);
    for name in ["secrets", "inputs", "packages", "code", "save", "mount.nfs"] {
        let mut compiled = job_needing_secrets();
        compiled.shape.selector.required_capabilities = Some(vec![name.into()]);
        let request_id = cluster.next_request_id();
        let submission = Box::new(cluster.submission(compiled));
        let apply_result = cluster.apply(
            cluster.admin_actor(),
            Some(request_id),
            Command::Job(JobCommand::Submit(submission)),
        );
        let is_refused = matches!(apply_result.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert!(is_refused, "{name}: {:?}", apply_result.reply);
    }
}

#[test]
fn python_options_and_conda_are_rejected_below_their_feature_level() {
    // The feature level `IMAGES` has Python packages, but predates their options and conda.
    let mut cluster = TestCluster::at_level(feature::replay::IMAGES);
    for (python, needs_newer_level) in
        [("uv.lock", false), ("uv.lock[gpu]", true), ("environment.yml", true)]
    {
        let yaml = format!("command: a\ncode: .\npython: {python}");
        let spec = yard_common::spec::JobSpec::from_yaml(&yaml).unwrap();
        let mut compiled = job_needing_secrets();
        let compiled_from_spec =
            yard_core::compile::compile(&spec, &yard_core::compile::CompileContext::EMPTY);
        compiled.shape.selector.required_capabilities =
            compiled_from_spec.shape.selector.required_capabilities;
        let request_id = cluster.next_request_id();
        let submission = Box::new(cluster.submission(compiled));
        let apply_result = cluster.apply(
            cluster.admin_actor(),
            Some(request_id),
            Command::Job(JobCommand::Submit(submission)),
        );
        let is_refused = matches!(apply_result.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert_eq!(is_refused, needs_newer_level, "{python}: {:?}", apply_result.reply);
    }
}
