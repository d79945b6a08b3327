//! The report of `yard doctor`: a list of [`Finding`]s, each a problem of the cluster with its fix.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column};
use crate::text;
use std::collections::BTreeMap;
use yard_common::heartbeat;
use yard_proto::v1;

/// The largest clock difference between the client and the coordinator that is not reported.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// A certificate is reported once its remaining lifetime is shorter than this (three days).
pub const EXPIRY_WARNING_MS: u64 = 3 * 24 * 3_600 * 1_000;

/// The most findings or notes of one kind, so that the report of a large cluster stays readable.
/// The limit does not apply to cordoned nodes.
const FINDINGS_PER_KIND_MAX: usize = 16;

/// A problem that `yard doctor` reports, with its fix. It is unrelated to the findings that a node
/// records about an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub problem: String,
    /// What to do about it; may be empty.
    pub fix: String,
}

/// Creates a finding.
pub fn finding(problem: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { problem: problem.into(), fix: fix.into() }
}

/// Renders findings. The table formats print each problem with its fix below it.
pub fn render(findings: &[Finding], format: Format) -> String {
    if !matches!(format, Format::Table | Format::Wide) {
        let columns = vec![column("PROBLEM"), column("FIX")];
        let to_row = |finding: &Finding| Row {
            cells: vec![finding.problem.clone(), finding.fix.clone()],
            value: to_value(json::Finding::from(finding)),
            name: finding.problem.clone(),
            tones: Vec::new(),
        };
        let rows = findings.iter().map(to_row).collect();
        return Listing { kind: "Finding", columns, rows }.render(format);
    }
    if findings.is_empty() {
        return "no problems found\n".into();
    }
    let format_finding = |finding: &Finding| {
        let fix_line = match finding.fix.as_str() {
            "" => String::new(),
            fix => format!("    fix: {fix}\n"),
        };
        format!("problem: {}\n{fix_line}", finding.problem.trim_end())
    };
    findings.iter().map(format_finding).collect::<Vec<String>>().join("\n")
}

/// A finding if the user's certificate has expired or is about to.
pub fn certificate_expiry_finding(expires_wall_ms: u64, now_wall_ms: u64) -> Option<Finding> {
    let fix = "log in again: an administrator creates a token with `yard user invite`";
    match expires_wall_ms.checked_sub(now_wall_ms) {
        None => Some(finding(
            format!("your certificate expired at {}", text::timestamp(expires_wall_ms)),
            fix,
        )),
        Some(remaining_ms) if remaining_ms < EXPIRY_WARNING_MS => {
            let problem = format!("your certificate expires in {}", text::duration(remaining_ms));
            Some(finding(problem, "any command renews it; if renewal fails, log in again"))
        }
        Some(_) => None,
    }
}

/// Findings for a missing leader, clock skew, a cluster without nodes, and nodes that are not up.
pub fn cluster_findings(status: &v1::StatusResponse, now_wall_ms: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.leader.is_none() {
        let fix = "check that a majority of the coordinators are running and can reach each other";
        findings.push(finding("the cluster has no leader", fix));
    }
    let coordinator_wall_ms = status.now.as_ref().map_or(now_wall_ms, |now| now.wall_ms);
    let skew_ms = coordinator_wall_ms.abs_diff(now_wall_ms);
    if skew_ms > CLOCK_SKEW_MS_MAX {
        let skew = text::duration(skew_ms);
        let problem = format!("the clocks of this machine and of the coordinator differ by {skew}");
        findings.push(finding(problem, "synchronize both clocks with NTP (chrony, timesyncd)"));
    }
    let counts = status.counts.unwrap_or_default();
    // Managed pools scale to zero, so having no nodes is normal for a cluster with such a pool.
    if counts.nodes == 0 && counts.managed_pools == 0 {
        let fix = "create a token with yard node invite; then on the machine: yard agent join \
             HOST:PORT TOKEN";
        findings.push(finding("the cluster has no nodes, so no job can start", fix));
    } else if counts.nodes_up < counts.nodes {
        let problem =
            format!("{} of {} nodes are not up", counts.nodes - counts.nodes_up, counts.nodes);
        let fix = "`yard node ls` shows which. On a Lost node, check that the agent runs and \
                   reaches the coordinators' port; its log has the cause: journalctl -u yard-agent";
        findings.push(finding(problem, fix));
    }
    if counts.nodes > 0 && counts.nodes_up == 0 && counts.managed_pools == 0 {
        findings.push(finding("no node is up, so no job can start", "start the agents"));
    }
    findings
}

/// Notes about pools whose lease is short for the size of the cluster. They are not findings: with
/// enough CPU on the coordinators, a short lease is a valid way to detect failures sooner.
pub fn short_lease_notes(pools: &[v1::Pool]) -> Vec<String> {
    let node_count = pools.iter().map(|pool| pool.nodes as usize).sum();
    let Some(recommended_ms) = heartbeat::recommended_lease_ms(node_count) else {
        return Vec::new();
    };
    let note_for = |pool: &v1::Pool| {
        // 0 selects the default lease, which is the recommended one.
        let lease_ms = pool.settings.as_ref().map_or(0, |settings| settings.lease_ms);
        let name = &pool.name;
        (pool.nodes > 0 && (1..recommended_ms).contains(&lease_ms)).then(|| {
            format!(
                "note: pool {name} has a lease of {}, which is short for a cluster of {node_count} \
                 nodes, so its heartbeats may overload the coordinators. For a lease that follows \
                 the cluster's size (now {}), run: yard pool set {name} --lease 0s",
                text::duration(lease_ms),
                text::duration(recommended_ms),
            )
        })
    };
    pools.iter().filter_map(note_for).take(FINDINGS_PER_KIND_MAX).collect()
}

/// Findings for reservations that have fewer nodes than requested.
pub fn reservation_findings(reservations: &[v1::Reservation]) -> Vec<Finding> {
    let finding_for = |reservation: &v1::Reservation| {
        let node_count = reservation.nodes.len();
        let requested_count = reservation.nodes_requested as usize;
        // The name is empty if the caller may not see the workspace.
        let name =
            if reservation.name.is_empty() { "of another workspace" } else { &reservation.name };
        (node_count < requested_count).then(|| {
            finding(
                format!("reservation {name} has only {node_count} of {requested_count} nodes"),
                format!(
                    "add nodes to pool {} or return its nodes to service; or reserve fewer nodes",
                    reservation.pool
                ),
            )
        })
    };
    reservations.iter().filter_map(finding_for).take(FINDINGS_PER_KIND_MAX).collect()
}

/// Notes about the rules of queues and about guarantees. They are not findings: a cluster works
/// without the rules, and it is normal for a cluster that scales to zero to have fewer GPUs than it
/// guarantees.
pub fn scheduling_notes(scheduling: &v1::GetSchedulingResponse) -> Vec<String> {
    let mut notes: Vec<String> =
        scheduling.warnings.iter().map(|warning| format!("note: {warning}")).collect();
    if scheduling.recommended_rules == Some(false) {
        let note = "note: the recommended queue rules are off, so a job's settings can defeat \
                    preemption, guarantees and time limits. Run: yard scheduler set \
                    --recommended-rules";
        notes.push(note.into());
    }
    notes
}

/// The commands that make a cloned machine, which shares a node's identity, join as a new node.
const REJOIN_CLONE_COMMANDS: &str = "on the copy: systemctl stop yard-agent; \
                               mv /var/lib/yard/agent /var/lib/yard/agent.copy; \
                               yard agent join HOST:PORT TOKEN --name NEW; \
                               systemctl start yard-agent";

/// A finding for each cordoned node, with the reason and the command that returns it to service.
pub fn cordon_findings(nodes: &[v1::Node]) -> Vec<Finding> {
    let findings = nodes.iter().filter(|node| node.cordoned).map(|node| {
        let reason = node.cordon.as_ref().map_or("", |cordon| cordon.reason.as_str());
        let problem = format!("node {} is cordoned and accepts no new jobs: {reason}", node.name);
        let undrain_command = format!("yard node undrain {}", node.name);
        // `machines` has the addresses of the machines that claim this node's identity.
        let is_cloned = node.cordon.as_ref().is_some_and(|cordon| !cordon.machines.is_empty());
        let fix = if is_cloned {
            format!("{REJOIN_CLONE_COMMANDS}; then: {undrain_command}")
        } else {
            format!("once the node is healthy: {undrain_command}")
        };
        finding(problem, fix)
    });
    findings.collect()
}

/// Findings for nodes that now have fewer resources than are allocated to their jobs.
pub fn shortage_findings(nodes: &[v1::Node]) -> Vec<Finding> {
    let shortages =
        nodes.iter().filter_map(|node| Some((&node.name, super::node::describe_shortage(node)?)));
    let to_finding = |(name, shortage): (&String, String)| {
        let fix = format!(
            "restore the node's resources, or wait for its jobs to finish: yard node \
                 show {name}"
        );
        finding(format!("node {name} {shortage}"), fix)
    };
    shortages.take(FINDINGS_PER_KIND_MAX).map(to_finding).collect()
}

/// Findings for coordinators that are unreachable, or whose certificate expires soon.
pub fn coordinator_findings(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let now_wall_ms = status.now.as_ref().map_or(0, |now| now.wall_ms);
    for member in &status.members {
        let id = member.id;
        let address = &member.address;
        if !member.unreachable.is_empty() {
            let problem = format!("coordinator {id} at {address} is unreachable");
            let fix = format!(
                "start it, or, if its machine is permanently gone: yard cluster remove \
                     {id}"
            );
            findings.push(finding(problem, fix));
        }
        let remaining_ms = member
            .certificate_expires_wall_ms
            .map(|expires_wall_ms| expires_wall_ms.saturating_sub(now_wall_ms));
        if remaining_ms.is_some_and(|remaining_ms| remaining_ms < EXPIRY_WARNING_MS) {
            let problem = format!("the certificate of coordinator {id} expires soon");
            findings.push(finding(
                problem,
                "check the coordinator's log for the reason that renewal fails",
            ));
        }
    }
    findings
}

/// A finding if the coordinators that responded run different versions.
pub fn version_mismatch_finding(members: &[v1::Member]) -> Option<Finding> {
    let mut names_by_version: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in members.iter().filter(|member| !member.version.is_empty()) {
        names_by_version
            .entry(&member.version)
            .or_default()
            .push(format!("coordinator {}", member.id));
    }
    if names_by_version.len() < 2 {
        return None;
    }
    let version_summaries = names_by_version
        .iter()
        .map(|(version, names)| format!("{version} on {}", names.join(", ")));
    let problem = format!(
        "the coordinators run different versions: {}",
        version_summaries.collect::<Vec<_>>().join("; ")
    );
    let fix = "finish the upgrade or roll it back, one coordinator at a time; see \
               docs/operating/upgrade.md";
    Some(finding(problem, fix))
}

/// Converts a coordinator's alarm to a finding, whose fix is to read the error code's page.
pub fn finding_from_alarm(alarm: &v1::Alarm) -> Finding {
    let problem = match alarm.member_id {
        // The id 0 stands for the whole cluster.
        0 => alarm.message.clone(),
        member_id => format!("coordinator {member_id}: {}", alarm.message),
    };
    finding(problem, format!("yard explain {}", alarm.code))
}

/// Findings for nodes that the leader can reach only through another coordinator.
pub fn relayed_node_findings(nodes: &[v1::Node], status: &v1::StatusResponse) -> Vec<Finding> {
    let leader_id = status.leader.as_ref().map_or(0, |leader| leader.member_id);
    let relayed_nodes = nodes.iter().filter_map(|node| Some((node, node.through_member_id?)));
    let to_finding = |(node, relay_id): (&v1::Node, u64)| {
        let name = &node.name;
        let address = &node.address;
        let problem = format!(
            "node {name} is reachable only through coordinator {relay_id}; jobs are not \
             affected"
        );
        let fix =
            format!("repair the network between {name} ({address}) and coordinator {leader_id}");
        finding(problem, fix)
    };
    relayed_nodes.take(FINDINGS_PER_KIND_MAX).map(to_finding).collect()
}

/// A finding if some nodes cannot keep jobs from connecting to each other's loopback servers.
pub fn shared_loopback_finding(nodes: &[v1::Node]) -> Option<Finding> {
    let mut affected_nodes = nodes.iter().filter_map(|node| {
        let mut capabilities = node.capabilities.iter();
        let report =
            capabilities.find(|it| it.name == yard_common::capability::PRIVATE_LOOPBACK)?;
        Some((&node.name, &report.lacks))
    });
    let (name, reason) = affected_nodes.next()?;
    let others = match affected_nodes.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let problem =
        format!("on {name}{others}, jobs can connect to each other's loopback servers: {reason}");
    Some(finding(problem, "upgrade the kernel, and enable cgroup v2"))
}

/// Findings for the nodes' health conditions. Nodes with the same condition share one finding.
pub fn health_findings(nodes: &[v1::Node]) -> Vec<Finding> {
    let mut names_by_condition: BTreeMap<(String, &str), Vec<&str>> = BTreeMap::new();
    for node in nodes {
        for condition in &node.health {
            let key = (text::condition_kind(condition.kind), condition.why.as_str());
            let names = names_by_condition.entry(key).or_default();
            names.push(&node.name);
            names.dedup();
        }
    }
    let to_finding = |((kind, reason), names): ((String, &str), Vec<&str>)| {
        let others_suffix = match names.len() {
            1 => String::new(),
            2 => " and 1 other".to_string(),
            count => format!(" and {} others", count - 1),
        };
        let first_node = names[0];
        let problem = format!("{first_node}{others_suffix}: {kind}: {reason}");
        let next_step = if kind == "ControlStream" {
            "the condition clears once a connection lasts".into()
        } else {
            format!("after the repair: yard node check {first_node}")
        };
        let fix = format!("`yard node show {first_node}` shows details; {next_step}");
        finding(problem, fix)
    };
    names_by_condition.into_iter().take(FINDINGS_PER_KIND_MAX).map(to_finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_relayed_through_another_coordinator_is_reported() {
        let direct_node = v1::Node { name: "n1".into(), ..v1::Node::default() };
        let relayed_node =
            v1::Node { through_member_id: Some(2), address: "a1".into(), ..direct_node.clone() };
        let leader = Some(v1::Leader { member_id: 3, ..v1::Leader::default() });
        let status = v1::StatusResponse { leader, ..v1::StatusResponse::default() };
        let findings = relayed_node_findings(&[direct_node, relayed_node], &status);
        assert_eq!(findings.len(), 1);
        assert_eq!(
            findings[0].problem,
            "node n1 is reachable only through coordinator 2; jobs are not affected"
        );
        assert_eq!(findings[0].fix, "repair the network between n1 (a1) and coordinator 3");
    }

    #[test]
    fn reservation_that_lacks_nodes_is_reported() {
        let empty =
            v1::Reservation { name: "lab".into(), nodes_requested: 1, ..Default::default() };
        let complete = v1::Reservation { nodes: vec!["n1".into()], ..empty.clone() };
        let findings = reservation_findings(&[complete, empty]);
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].problem, "reservation lab has only 0 of 1 nodes");
    }

    #[test]
    fn rules_are_recommended_only_if_the_coordinator_reports_that_they_are_off() {
        let notes = |recommended_rules| {
            let scheduling = v1::GetSchedulingResponse { recommended_rules, ..Default::default() };
            scheduling_notes(&scheduling)
        };
        assert!(notes(Some(false))[0].ends_with("Run: yard scheduler set --recommended-rules"));
        assert!(notes(Some(true)).is_empty() && notes(None).is_empty());
    }

    #[test]
    fn cordoned_node_is_reported_with_reason_and_fix() {
        let cordon = v1::Cordon { reason: "attempts failed".into(), ..v1::Cordon::default() };
        let healthy_node = v1::Node { name: "n1".into(), ..v1::Node::default() };
        let cordoned_node = v1::Node {
            name: "n2".into(),
            cordoned: true,
            cordon: Some(cordon),
            ..healthy_node.clone()
        };
        let findings = cordon_findings(&[healthy_node, cordoned_node.clone()]);
        let problem = "node n2 is cordoned and accepts no new jobs: attempts failed";
        assert_eq!(findings, [finding(problem, "once the node is healthy: yard node undrain n2")]);
        let clone_addresses = vec!["a".into(), "b".into()];
        let cordon = v1::Cordon {
            reason: "a and b".into(),
            machines: clone_addresses,
            ..v1::Cordon::default()
        };
        let fix = &cordon_findings(&[v1::Node { cordon: Some(cordon), ..cordoned_node }])[0].fix;
        assert!(fix.starts_with("on the copy") && fix.ends_with("yard node undrain n2"), "{fix}");
    }

    fn pool_with_lease(name: &str, nodes: u32, lease_ms: u64) -> v1::Pool {
        let settings = Some(v1::PoolSettings { lease_ms, ..Default::default() });
        v1::Pool { name: name.into(), nodes, settings, ..Default::default() }
    }

    #[test]
    fn a_large_cluster_gets_a_note_for_each_used_pool_with_a_short_lease() {
        let small_cluster = [pool_with_lease("small", 1_000, 1_000)];
        assert!(short_lease_notes(&small_cluster).is_empty());
        let large_cluster = [
            pool_with_lease("a", 600, 3_000),
            pool_with_lease("b", 600, 8_000),
            pool_with_lease("default", 600, 0),
            pool_with_lease("empty", 0, 3_000),
        ];
        let notes = short_lease_notes(&large_cluster);
        let [note] = notes.as_slice() else { panic!("{notes:?}") };
        assert!(note.contains("lease of 3s, which is short for a cluster of 1800 nodes"), "{note}");
        assert!(note.ends_with("(now 8s), run: yard pool set a --lease 0s"), "{note}");
    }

    #[test]
    fn coordinators_with_different_versions_are_listed() {
        let member =
            |id, version: &str| v1::Member { id, version: version.into(), ..Default::default() };
        let members = [member(1, "0.11.0"), member(2, ""), member(3, "0.10.0")];
        assert_eq!(version_mismatch_finding(&members[..2]), None);
        let problem = version_mismatch_finding(&members).unwrap().problem;
        assert!(problem.ends_with("0.10.0 on coordinator 3; 0.11.0 on coordinator 1"), "{problem}");
    }

    #[test]
    fn alarm_fix_points_to_the_error_code_page() {
        let code = "Y3009".to_string();
        let message = "entry 7 of the log breaks a rule".into();
        let alarm_finding = finding_from_alarm(&v1::Alarm { member_id: 2, code, message });
        assert_eq!(alarm_finding.problem, "coordinator 2: entry 7 of the log breaks a rule");
        assert_eq!(alarm_finding.fix, "yard explain Y3009");
    }

    #[test]
    fn node_with_less_disk_than_allocated_is_reported() {
        let amounts = |disk_bytes| Some(v1::ResourceAmounts { disk_bytes, ..Default::default() });
        let idle_node = v1::Node { name: "n1".into(), amounts: amounts(9), ..v1::Node::default() };
        let overcommitted_node =
            v1::Node { name: "n2".into(), used: amounts(1 << 30), ..idle_node.clone() };
        let findings = shortage_findings(&[idle_node, overcommitted_node]);
        assert!(findings[0].problem.starts_with("node n2 has 9B of the 1GiB disk"), "{findings:?}");
        assert!(
            findings.len() == 1 && findings[0].fix.ends_with("yard node show n2"),
            "{findings:?}"
        );
    }

    #[test]
    fn certificate_expiry_clock_skew_and_unreachable_coordinators_are_reported() {
        let now_wall_ms = 1_800_000_000_000;
        assert_eq!(certificate_expiry_finding(now_wall_ms + EXPIRY_WARNING_MS, now_wall_ms), None);
        assert!(
            certificate_expiry_finding(now_wall_ms - 1, now_wall_ms)
                .unwrap()
                .problem
                .contains("expired")
        );
        assert!(
            certificate_expiry_finding(now_wall_ms + 3_600_000, now_wall_ms)
                .unwrap()
                .problem
                .ends_with("expires in 1h")
        );
        let member = |address: &str| v1::Member { address: address.into(), ..Default::default() };
        let status = v1::StatusResponse {
            now: Some(v1::Stamp { cluster_ms: 0, wall_ms: now_wall_ms + 60_000 }),
            members: vec![member("a:1"), member("b:1")],
            ..v1::StatusResponse::default()
        };
        let problems: Vec<String> = cluster_findings(&status, now_wall_ms)
            .into_iter()
            .map(|finding| finding.problem)
            .collect();
        // The cluster has no leader, a skewed clock and no nodes.
        assert_eq!(problems.len(), 3, "{problems:?}");
        assert!(problems[1].ends_with("differ by 1m"), "{problems:?}");
        assert_eq!(coordinator_findings(&status), []);
        let mut degraded_status = status.clone();
        degraded_status.members[1].unreachable = "refused".into();
        degraded_status.members[0].certificate_expires_wall_ms =
            Some(now_wall_ms + 60_000 + EXPIRY_WARNING_MS - 1);
        let findings = coordinator_findings(&degraded_status);
        assert!(findings[0].problem.starts_with("the certificate of coordinator"), "{findings:?}");
        assert!(findings[1].problem.ends_with("at b:1 is unreachable"), "{findings:?}");
    }

    #[test]
    fn same_health_condition_on_several_nodes_is_reported_once() {
        let node = |name: &str, reason: &str| v1::Node {
            name: name.into(),
            health: vec![v1::HealthCondition {
                kind: v1::ConditionKind::Driver.into(),
                why: reason.into(),
                ..v1::HealthCondition::default()
            }],
            ..v1::Node::default()
        };
        let old_driver_reason = "GPU 0 cannot be used with driver 390.48: install 450 or later";
        let findings = health_findings(&[
            node("a", old_driver_reason),
            node("b", old_driver_reason),
            v1::Node::default(),
        ]);
        let problems: Vec<&str> = findings.iter().map(|finding| finding.problem.as_str()).collect();
        assert_eq!(problems, [format!("a and 1 other: Driver: {old_driver_reason}")]);
    }

    #[test]
    fn findings_render_as_text_or_json() {
        let findings = [finding("no leader\n", "start one"), finding("no certificate", "")];
        let text = render(&findings, Format::Table);
        assert_eq!(text, "problem: no leader\n    fix: start one\n\nproblem: no certificate\n");
        assert_eq!(render(&[], Format::Table), "no problems found\n");
        assert!(render(&findings, Format::Jsonl).contains(r#""fix":"start one""#));
        assert!(render(&[], Format::Json).contains(r#""items": []"#));
    }
}
