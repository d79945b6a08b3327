//! Older agents: which jobs run on them, and which messages they receive.

use crate::service::agent::{ControlStream, FakeAgent};
use crate::service::cluster::TestCluster;
use yard_common::ExitCause;
use yard_common::id::JobId;
use yard_common::state::JobState;
use yard_core::command::Capability;
use yard_core::command::capability::{
    IMAGE, IMAGE_USER, LAUNCH, MANAGED_CHECKPOINTS, PROBE, SPARE_PREFETCH,
};
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::v1;

/// Connects an agent, and waits until the state has its capabilities.
async fn connect_agent(
    cluster: &TestCluster,
    name: &str,
    version: &str,
    capability_names: &[&str],
) -> (FakeAgent, ControlStream) {
    let capability = |name: &&str| Capability {
        name: (*name).into(),
        details: "".into(),
        unavailable_reason: None,
    };
    let mut agent = FakeAgent::join_and_keep_alive(cluster, name).await;
    agent.inventory.version = version.into();
    agent.inventory.capabilities = Some(capability_names.iter().map(capability).collect());
    let mut stream = agent.connect(cluster).await;
    stream.wait_until_inventory_is_stored(&agent, cluster).await;
    (agent, stream)
}

#[tokio::test]
async fn job_with_an_image_runs_on_an_old_agent_only_if_no_other_node_could_run_it() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (mut old_agent, mut stream) = connect_agent(&cluster, "old", "0.4.0", &[IMAGE]).await;
    let job = admin.submit("command: a\nimage: app\nretry: none").await.unwrap();
    let (desired, _) = stream.wait_for_assignments().await;
    // The job fails with a shell's code for "cannot execute". Its failure report must name the old
    // agent as a possible cause.
    let reports =
        old_agent.reports_of_complete_run(&desired.assignments[0], ExitCause::Exited(126));
    stream.send_reports(&reports).await;
    admin.wait_for_job_state(&job, JobState::Failed).await;
    // Disconnect the agent, because `explain` would otherwise wait for it to send the log's tail.
    stream.close().await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let explanation = admin.jobs.explain(request).await.unwrap().into_inner().explanation.unwrap();
    let failure_report = explanation.failure.unwrap();
    let failure_details = failure_report.facts;
    assert!(
        failure_details.iter().any(|detail| detail.contains("agent (0.4.0)")),
        "{failure_details:?}"
    );

    let (_new_agent, stream) = connect_agent(&cluster, "new", "0.5.0", &[IMAGE, IMAGE_USER]).await;
    // Only the first case avoids the old agent. The second needs both nodes, the third asks for the
    // old agent's node, and the fourth has no image.
    for (fields, should_avoid_old_agent) in [
        ("image: app", true),
        ("image: app\nnodes: 2", false),
        ("image: app\nplace: {only_nodes: [old]}", false),
        ("nodes: 1", false),
    ] {
        let job = admin.submit(&format!("command: a\nhold: true\n{fields}")).await.unwrap();
        let (_, state) = cluster.handle.raft().state();
        // A job avoids old agents by requiring `IMAGE_USER`, a capability that they lack.
        let mut required_capabilities = state.jobs[JobId(job.job_id)]
            .compiled
            .shape
            .selector
            .required_capabilities
            .iter()
            .flatten();
        assert_eq!(
            required_capabilities.any(|name| **name == *IMAGE_USER),
            should_avoid_old_agent,
            "{fields}"
        );
    }
    stream.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn job_with_auto_resume_avoids_old_agents_or_gets_a_warning() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let (_old_agent, old_stream) = connect_agent(&cluster, "old", "0.14.0", &[IMAGE, LAUNCH]).await;
    let (_new_agent, new_stream) =
        connect_agent(&cluster, "new", "0.15.0", &[IMAGE, LAUNCH, PROBE]).await;
    for (fields, should_avoid_old_agent, expected_warning) in [
        ("auto_resume: true\ntime_limit: 10m", true, None),
        ("auto_resume: true\ntime_limit: 10m\nnodes: 2", false, Some("older than 0.15.0")),
        ("auto_resume: true", true, Some("begins from the start")),
        ("auto_resume: true\narray: 0-1", true, None),
        ("nodes: 2", false, None),
    ] {
        let job = admin.submit(&format!("command: a\nhold: true\n{fields}")).await.unwrap();
        let (_, state) = cluster.handle.raft().state();
        let selector = &state.jobs[JobId(job.job_id)].compiled.shape.selector;
        let requires_probe =
            selector.required_capabilities.iter().flatten().any(|name| **name == *PROBE);
        assert_eq!(requires_probe, should_avoid_old_agent, "{fields}");
        let warning = job.warnings.iter().find(|warning| warning.field == "auto_resume");
        match expected_warning {
            Some(text) => assert!(warning.unwrap().message.contains(text), "{warning:?}"),
            None => assert!(warning.is_none(), "{fields}: {warning:?}"),
        }
    }
    old_stream.close().await;
    new_stream.close().await;
    cluster.stop().await;
}

/// After a downgrade, the state still has the capabilities of the newer agent. The leader replaces
/// them only once the agent has sent a second message after its hello. If the leader chose its
/// first messages by the stored capabilities, the agent would receive an unknown message and close
/// its stream. The stored capabilities would then never be replaced.
#[tokio::test]
async fn downgraded_agent_receives_no_message_that_only_the_newer_agent_knew() {
    let cluster = TestCluster::start().await;
    let newer_capabilities = [MANAGED_CHECKPOINTS, SPARE_PREFETCH];
    let (mut agent, stream) = connect_agent(&cluster, "n1", "0.19.0", &newer_capabilities).await;
    stream.close().await;

    agent.inventory.capabilities = None;
    let messages = agent.connect(&cluster).await.close().await;
    assert!(matches!(messages[0], ToAgent::Welcome(_)), "{messages:?}");
    for message in messages {
        let is_unknown =
            matches!(message, ToAgent::CheckpointWork(_) | ToAgent::SpareAssignments(_));
        assert!(!is_unknown, "{message:?}");
    }
    cluster.stop().await;
}
