//! Jobs that require a capability run only on nodes whose agents report it.

use crate::support::*;
use yard_common::PendingReason;
use yard_common::id::*;
use yard_core::command::capability::LAUNCH;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::JobPlan;
use yard_scheduler::{Budget, Cache, Constraint, Incapable, Policy, explain, lint, plan};

/// A job that needs launch specs.
fn job_needing_launch() -> JobPlan {
    let mut plan = single();
    plan.shape.place.needs = Some(vec![LAUNCH.into()]);
    plan
}

/// Reports the launch capability for a node. `lacks` is the reason why it is unavailable, if any.
fn report_launch(lab: &mut Lab, node: NodeId, lacks: Option<&str>) {
    let reported =
        Capability { name: LAUNCH.into(), found: "".into(), lacks: lacks.map(Into::into) };
    let capabilities = Some([reported].into());
    let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

/// The incapable nodes in a job's explanation: reason, nodes, and whether these are all nodes.
fn incapable(lab: &Lab, job: JobId) -> Vec<(Incapacity, Vec<NodeId>, bool)> {
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    let lists = explanation.constraints.into_iter().filter_map(|constraint| match constraint {
        Constraint::Incapable(groups) => Some(groups),
        _ => None,
    });
    lists.flatten().map(|group: Incapable| (group.why, group.nodes, group.is_everywhere)).collect()
}

/// Commits the next plan, and returns the jobs that start with their nodes.
fn schedule(lab: &mut Lab) -> Vec<(JobId, NodeId)> {
    let mut cache = Cache::default();
    let policy = Policy::default();
    let planned = plan(&mut cache, &lab.state, lab.now_ms, &policy, Budget::UNLIMITED);
    assert_eq!(lint(&lab.state, lab.now_ms, &policy, &planned), []);
    let before = lab.state.allocations.next_id();
    lab.ok(Actor::Leader, Command::Plan(planned.plan));
    let new = lab.state.allocations.iter().filter(|(id, _)| *id >= before);
    new.map(|(_, allocation)| (allocation.job, allocation.shares[0].node)).collect()
}

#[test]
fn a_job_runs_on_a_capable_node_and_explains_the_others() {
    let mut lab = Lab::new();
    let [old, bare, new] = ["old", "bare", "new"].map(|name| lab.join(name, 1, &[]));
    report_launch(&mut lab, bare, Some("install a kernel"));
    let job = lab.submit(job_needing_launch());
    assert_eq!(schedule(&mut lab), []);
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    assert_eq!(explanation.reason(), Some(PendingReason::Unsatisfiable));
    let unknown = (Incapacity::Unknown("0.1.0".into()), vec![old, new], false);
    let lacks = (Incapacity::Lacks("install a kernel".into()), vec![bare], false);
    assert_eq!(incapable(&lab, job), [unknown, lacks]);

    report_launch(&mut lab, new, None);
    let plain = [lab.submit(single()), lab.submit(single())];
    let mut started = schedule(&mut lab);
    started.sort_unstable();
    assert_eq!(started[0], (job, new));
    assert_eq!(started[1..].iter().map(|(job, _)| *job).collect::<Vec<_>>(), plain);

    // Apply rejects a placement on an incapable node, even if a leader proposes it.
    let next = lab.submit(job_needing_launch());
    let share = ShareChoice { node: old, group: 0, gpus: devices([]) };
    let placement = Placement { job: next, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    assert!(lab.try_place(placement).is_err());
    assert_eq!(lab.state.check(), []);
}

#[test]
fn nodes_with_the_same_lack_are_grouped() {
    let mut lab = Lab::new();
    let nodes = ["n1", "n2", "n3"].map(|name| lab.join(name, 1, &[]));
    // The job is held, so it waits even once a node could run it.
    let job = lab.submit(JobPlan { hold: true, ..job_needing_launch() });
    assert_eq!(incapable(&lab, job), [(Incapacity::Unknown("0.1.0".into()), nodes.to_vec(), true)]);
    for node in nodes {
        report_launch(&mut lab, node, Some("install it"));
    }
    let lacks = Incapacity::Lacks("install it".into());
    assert_eq!(incapable(&lab, job), [(lacks.clone(), nodes.to_vec(), true)]);
    report_launch(&mut lab, nodes[2], None);
    assert_eq!(incapable(&lab, job), [(lacks, nodes[..2].to_vec(), false)]);
}

/// A node reports a volume only if it is unreachable. Without a report, the volume is available.
#[test]
fn a_job_runs_where_its_volumes_are_reachable() {
    let mut lab = Lab::new();
    let [a, b] = ["a", "b"].map(|name| lab.join(name, 1, &[]));
    let name = capability::of_volume(7);
    let mut plan = single();
    plan.shape.place.needs = Some(vec![name.clone()]);
    assert_eq!(plan.clone().at_level(feature::JOB_DATA).shape.place.needs, None);
    let hung = Capability { name: name.clone(), found: "".into(), lacks: Some("x".into()) };
    let with_hung_volume =
        Inventory { capabilities: Some([hung].into()), ..inventory("a", 1, &[], 1) };
    assert_eq!(with_hung_volume.clone().at_level(feature::JOB_DATA).capabilities, Some([].into()));
    assert_eq!(with_hung_volume.clone().at_level(feature::POOL_VOLUMES), with_hung_volume);
    let report_volume = |lab: &mut Lab, node: NodeId, lacks: Option<&str>| {
        let reported =
            Capability { name: name.clone(), found: "".into(), lacks: lacks.map(Into::into) };
        let capabilities = Some(lacks.map(|_| reported).into_iter().collect());
        let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
        lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    };
    for node in [a, b] {
        report_volume(&mut lab, node, Some("nas:/sets does not answer"));
    }
    let jobs = [(); 2].map(|()| lab.submit(plan.clone()));
    assert_eq!(schedule(&mut lab), []);
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), jobs[0], 0).unwrap();
    // The condition is temporary, so the job is not unsatisfiable.
    assert_eq!(explanation.reason(), Some(PendingReason::Resources));
    report_volume(&mut lab, b, None);
    assert_eq!(schedule(&mut lab), [(jobs[0], b)]);
    let hung = Incapacity::Lacks("nas:/sets does not answer".into());
    assert_eq!(incapable(&lab, jobs[1]), [(hung, vec![a], false)]);
    report_volume(&mut lab, a, None);
    assert_eq!(schedule(&mut lab), [(jobs[1], a)]);
}

#[test]
fn capabilities_are_rejected_below_their_feature_level() {
    let mut lab = Lab::at_level(feature::USER_QUOTAS);
    let node = lab.join("n1", 1, &[]);
    let request = lab.request();
    let new = Box::new(lab.submission(job_needing_launch()));
    let applied = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
    assert!(
        matches!(applied.reply, Err(Rejection::FeatureLevelTooLow { .. })),
        "{:?}",
        applied.reply
    );
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    inventory.capabilities = Some([].into());
    assert_eq!(inventory.clone().at_level(feature::USER_QUOTAS).capabilities, None);
    let update = Command::Node(NodeCommand::Update { node, inventory });
    assert!(matches!(lab.refused(Actor::Node(node), update), Rejection::FeatureLevelTooLow { .. }));
}

#[test]
fn data_capabilities_are_rejected_below_their_feature_level() {
    let mut lab = Lab::at_level(feature::CAPABILITIES);
    for name in ["secrets", "inputs", "packages", "code", "save", "mount.nfs"] {
        let mut plan = job_needing_launch();
        plan.shape.place.needs = Some(vec![name.into()]);
        let request = lab.request();
        let new = Box::new(lab.submission(plan));
        let applied = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
        let is_refused = matches!(applied.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert!(is_refused, "{name}: {:?}", applied.reply);
    }
}

#[test]
fn python_options_and_conda_wait_until_all_coordinators_can_read_them() {
    let mut lab = Lab::at_level(feature::IMAGES);
    for (python, is_new) in [("uv.lock", false), ("uv.lock[gpu]", true), ("environment.yml", true)]
    {
        let yaml = format!("command: a\ncode: .\npython: {python}");
        let spec = yard_common::spec::JobSpec::from_yaml(&yaml).unwrap();
        let mut plan = job_needing_launch();
        let compiled = yard_core::compile::compile(&spec, &yard_core::compile::Context::NONE);
        plan.shape.place.needs = compiled.shape.place.needs;
        let request = lab.request();
        let new = Box::new(lab.submission(plan));
        let applied = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
        let is_refused = matches!(applied.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert_eq!(is_refused, is_new, "{python}: {:?}", applied.reply);
    }
}
