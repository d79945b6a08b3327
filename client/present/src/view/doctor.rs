//! The findings of `yard doctor`: problems of a cluster, each with its fix.

use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column};
use crate::text;
use std::collections::BTreeMap;
use yard_common::heartbeat;
use yard_common::limits::LEASE_MS;
use yard_proto::v1;

/// Difference of clocks from which on it is told, in milliseconds.
const SKEW_MS_MAX: u64 = 5_000;

/// Rest of a certificate's life from which on it is told, in milliseconds: three days.
pub const EXPIRY_MS: u64 = 3 * 24 * 3_600 * 1_000;

/// Things that are wrong with machines of which it tells; the rest would not be read.
const FINDINGS_MAX: usize = 16;

/// Something that is wrong, and how to put it right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub problem: String,
    /// What to do about it; may be empty.
    pub fix: String,
}

/// A problem with its fix.
pub fn finding(problem: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { problem: problem.into(), fix: fix.into() }
}

/// Problems and fixes in pairs.
pub fn render(findings: &[Finding], format: Format) -> String {
    if !matches!(format, Format::Table | Format::Wide) {
        let columns = vec![column("PROBLEM"), column("FIX")];
        let row = |found: &Finding| Row {
            cells: vec![found.problem.clone(), found.fix.clone()],
            value: to_value(json::Finding::from(found)),
            name: found.problem.clone(),
            tones: Vec::new(),
        };
        let rows = findings.iter().map(row).collect();
        return Listing { kind: "Finding", columns, rows }.render(format);
    }
    if findings.is_empty() {
        return "no problems found\n".into();
    }
    let pair = |found: &Finding| {
        let fix = match found.fix.as_str() {
            "" => String::new(),
            fix => format!("    fix: {fix}\n"),
        };
        format!("problem: {}\n{fix}", found.problem.trim_end())
    };
    findings.iter().map(pair).collect::<Vec<String>>().join("\n")
}

/// A finding if the user's certificate has expired or is about to.
pub fn expiry(ends_wall_ms: u64, now: u64) -> Option<Finding> {
    let fix = "log in again: an administrator creates a token with `yard user invite`";
    match ends_wall_ms.checked_sub(now) {
        None => Some(finding(
            format!("your certificate expired at {}", text::moment(ends_wall_ms)),
            fix,
        )),
        Some(left) if left < EXPIRY_MS => {
            let problem = format!("your certificate expires in {}", text::duration(left));
            Some(finding(problem, "any command renews it; if renewal fails, log in again"))
        }
        Some(_) => None,
    }
}

/// A missing leader, clock skew, and nodes that are not up.
pub fn of_cluster(status: &v1::StatusResponse, now: u64) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.leader.is_none() {
        let fix = "check that a majority of the coordinators are running and can reach each other";
        findings.push(finding("the cluster has no leader", fix));
    }
    let there = status.now.as_ref().map_or(now, |now| now.wall_ms);
    if there.abs_diff(now) > SKEW_MS_MAX {
        let by = text::duration(there.abs_diff(now));
        let problem = format!("the clocks of this machine and of the coordinator differ by {by}");
        findings.push(finding(problem, "synchronize both clocks with NTP (chrony, timesyncd)"));
    }
    let counts = status.counts.unwrap_or_default();
    // Managed pools scale to zero.
    if counts.nodes == 0 && counts.managed_pools == 0 {
        let fix = "create a token with yard node invite; then on the machine: yard agent join \
             HOST:PORT TOKEN";
        findings.push(finding("the cluster has no nodes, so no job can start", fix));
    } else if counts.nodes_up < counts.nodes {
        let problem =
            format!("{} of {} nodes are not up", counts.nodes - counts.nodes_up, counts.nodes);
        findings.push(finding(problem, "`yard node ls` shows which nodes, and why"));
    }
    if counts.nodes > 0 && counts.nodes_up == 0 && counts.managed_pools == 0 {
        findings.push(finding("no node is up, so no job can start", "start the agents"));
    }
    findings
}

/// Notes about pools whose lease is short for the size of the cluster. They are not findings: with
/// enough CPU on the coordinators, a short lease is a valid way to detect failures sooner.
pub fn lease_notes(pools: &[v1::Pool]) -> Vec<String> {
    let nodes = pools.iter().map(|pool| pool.nodes as usize).sum();
    let Some(recommended_ms) = heartbeat::recommended_lease_ms(nodes) else { return Vec::new() };
    let note = |pool: &v1::Pool| {
        let configured_ms = pool.settings.as_ref().map(|settings| settings.lease_ms);
        let lease_ms = configured_ms.filter(|ms| *ms > 0).unwrap_or(LEASE_MS);
        let name = &pool.name;
        let recommended = text::duration(recommended_ms);
        (pool.nodes > 0 && lease_ms < recommended_ms).then(|| {
            format!(
                "note: pool {name} has a lease of {}, which is short for a cluster of {nodes} \
                 nodes; busy coordinators may mark healthy nodes Lost. Set longest_lease_ms to at \
                 least {recommended_ms} on every coordinator, restart them in turn, and run: yard \
                 pool set {name} --lease {recommended}",
                text::duration(lease_ms)
            )
        })
    };
    pools.iter().filter_map(note).take(FINDINGS_MAX).collect()
}

/// How a copy of a machine becomes a node of its own.
const COPY_JOINS_ANEW: &str = "on the copy: systemctl stop yard-agent; \
                               mv /var/lib/yard/agent /var/lib/yard/agent.copy; \
                               yard agent join HOST:PORT TOKEN --name NEW; \
                               systemctl start yard-agent";

/// Nodes that take nothing new since attempts failed there.
pub fn of_cordons(nodes: &[v1::Node]) -> Vec<Finding> {
    let cordoned = nodes.iter().filter(|node| node.cordoned).map(|node| {
        let reason = node.cordon.as_ref().map_or("", |cordon| cordon.reason.as_str());
        let problem = format!("node {} is cordoned and accepts no new jobs: {reason}", node.name);
        let back = format!("yard node undrain {}", node.name);
        let fix = if node.cordon.as_ref().is_some_and(|cordon| !cordon.machines.is_empty()) {
            format!("{COPY_JOINS_ANEW}; then: {back}")
        } else {
            format!("once the node is healthy: {back}")
        };
        finding(problem, fix)
    });
    cordoned.collect()
}

/// Nodes that have less than they gave to jobs.
pub fn of_shortages(nodes: &[v1::Node]) -> Vec<Finding> {
    let short = nodes.iter().filter_map(|node| Some((&node.name, super::node::shortage(node)?)));
    let describe = |(name, shortage): (&String, String)| {
        let fix = format!(
            "restore the node's resources, or wait for its jobs to finish: yard node \
                 show {name}"
        );
        finding(format!("node {name} {shortage}"), fix)
    };
    short.take(FINDINGS_MAX).map(describe).collect()
}

/// Coordinators that are away, slow or about to lose their certificate.
pub fn of_members(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let now = status.now.as_ref().map_or(0, |now| now.wall_ms);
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
        let left = member.certificate_expires_wall_ms.map(|ends| ends.saturating_sub(now));
        if left.is_some_and(|left| left < EXPIRY_MS) {
            let problem = format!("the certificate of coordinator {id} expires soon");
            findings.push(finding(
                problem,
                "check the coordinator's log for the reason that renewal fails",
            ));
        }
    }
    findings
}

/// A finding if the coordinators that have answered run different versions.
pub fn of_versions(members: &[v1::Member]) -> Option<Finding> {
    let mut versions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in members.iter().filter(|member| !member.version.is_empty()) {
        versions.entry(&member.version).or_default().push(format!("coordinator {}", member.id));
    }
    if versions.len() < 2 {
        return None;
    }
    let each = versions.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
    let problem =
        format!("the coordinators run different versions: {}", each.collect::<Vec<_>>().join("; "));
    let fix = "finish the upgrade or roll it back, one coordinator at a time; see \
               docs/operating/upgrade.md";
    Some(finding(problem, fix))
}

/// What a coordinator wants to be seen to.
pub fn of_alarm(alarm: &v1::Alarm) -> Finding {
    let problem = match alarm.member_id {
        0 => alarm.message.clone(),
        member => format!("coordinator {member}: {}", alarm.message),
    };
    finding(problem, format!("yard explain {}", alarm.code))
}

/// Nodes that the leader reaches through another coordinator only.
pub fn of_detours(nodes: &[v1::Node], status: &v1::StatusResponse) -> Vec<Finding> {
    let leader = status.leader.as_ref().map_or(0, |leader| leader.member_id);
    let around = nodes.iter().filter_map(|node| Some((node, node.through_member_id?)));
    let describe = |(node, through): (&v1::Node, u64)| {
        let name = &node.name;
        let address = &node.address;
        let problem = format!(
            "node {name} is reachable only through coordinator {through}; jobs are not \
             affected"
        );
        let fix = format!("repair the network between {name} ({address}) and coordinator {leader}");
        finding(problem, fix)
    };
    around.take(FINDINGS_MAX).map(describe).collect()
}

/// What machines find wrong with themselves, the same on several of them once.
pub fn of_health(nodes: &[v1::Node]) -> Vec<Finding> {
    let mut found: BTreeMap<(String, &str), Vec<&str>> = BTreeMap::new();
    for node in nodes {
        for one in &node.health {
            let names = found.entry((text::condition_kind(one.kind), &one.why)).or_default();
            names.push(&node.name);
            names.dedup();
        }
    }
    let describe = |((kind, why), names): ((String, &str), Vec<&str>)| {
        let others = match names.len() {
            1 => String::new(),
            2 => " and 1 other".to_string(),
            count => format!(" and {} others", count - 1),
        };
        let first = names[0];
        let fix = "shows details; after the repair: yard node check";
        let problem = format!("{first}{others}: {kind}: {why}");
        finding(problem, format!("`yard node show {first}` {fix} {first}"))
    };
    found.into_iter().take(FINDINGS_MAX).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_reached_through_another_coordinator_is_told_of() {
        let direct = v1::Node { name: "n1".into(), ..v1::Node::default() };
        let around =
            v1::Node { through_member_id: Some(2), address: "a1".into(), ..direct.clone() };
        let leader = Some(v1::Leader { member_id: 3, ..v1::Leader::default() });
        let status = v1::StatusResponse { leader, ..v1::StatusResponse::default() };
        let found = of_detours(&[direct, around], &status);
        assert_eq!(found.len(), 1);
        assert_eq!(
            found[0].problem,
            "node n1 is reachable only through coordinator 2; jobs are not affected"
        );
        assert_eq!(found[0].fix, "repair the network between n1 (a1) and coordinator 3");
    }

    #[test]
    fn a_cordon_is_found_with_its_reason_and_the_way_out() {
        let cordon = v1::Cordon { reason: "attempts failed".into(), ..v1::Cordon::default() };
        let well = v1::Node { name: "n1".into(), ..v1::Node::default() };
        let node =
            v1::Node { name: "n2".into(), cordoned: true, cordon: Some(cordon), ..well.clone() };
        let found = of_cordons(&[well, node.clone()]);
        let problem = "node n2 is cordoned and accepts no new jobs: attempts failed";
        assert_eq!(found, [finding(problem, "once the node is healthy: yard node undrain n2")]);
        let machines = vec!["a".into(), "b".into()];
        let cordon = v1::Cordon { reason: "a and b".into(), machines, ..v1::Cordon::default() };
        let fix = &of_cordons(&[v1::Node { cordon: Some(cordon), ..node }])[0].fix;
        assert!(fix.starts_with("on the copy") && fix.ends_with("yard node undrain n2"), "{fix}");
    }

    #[test]
    fn a_large_cluster_gets_a_note_for_each_used_pool_with_a_short_lease() {
        let pool = |name: &str, nodes, lease_ms| v1::Pool {
            name: name.into(),
            nodes,
            settings: Some(v1::PoolSettings { lease_ms, ..Default::default() }),
            ..Default::default()
        };
        assert!(lease_notes(&[pool("small", 1_000, 1_000)]).is_empty());
        let notes = lease_notes(&[pool("a", 900, 0), pool("b", 900, 8_000), pool("empty", 0, 0)]);
        let [note] = notes.as_slice() else { panic!("{notes:?}") };
        assert!(note.contains("lease of 3s, which is short for a cluster of 1800 nodes"), "{note}");
        assert!(note.ends_with("yard pool set a --lease 8s"), "{note}");
    }

    #[test]
    fn coordinators_of_different_versions_are_named() {
        let member =
            |id, version: &str| v1::Member { id, version: version.into(), ..Default::default() };
        let members = [member(1, "0.11.0"), member(2, ""), member(3, "0.10.0")];
        assert_eq!(of_versions(&members[..2]), None);
        let problem = of_versions(&members).unwrap().problem;
        assert!(problem.ends_with("0.10.0 on coordinator 3; 0.11.0 on coordinator 1"), "{problem}");
    }

    #[test]
    fn an_alarm_leads_to_its_page() {
        let code = "Y3009".to_string();
        let message = "entry 7 of the log breaks a rule".into();
        let found = of_alarm(&v1::Alarm { member_id: 2, code, message });
        assert_eq!(found.problem, "coordinator 2: entry 7 of the log breaks a rule");
        assert_eq!(found.fix, "yard explain Y3009");
    }

    #[test]
    fn a_machine_that_shrank_is_found() {
        let amounts = |disk_bytes| Some(v1::ResourceAmounts { disk_bytes, ..Default::default() });
        let whole = v1::Node { name: "n1".into(), amounts: amounts(9), ..v1::Node::default() };
        let shrunk = v1::Node { name: "n2".into(), used: amounts(1 << 30), ..whole.clone() };
        let found = of_shortages(&[whole, shrunk]);
        assert!(found[0].problem.starts_with("node n2 has 9B of the 1GiB disk"), "{found:?}");
        assert!(found.len() == 1 && found[0].fix.ends_with("yard node show n2"), "{found:?}");
    }

    #[test]
    fn a_doctor_names_problem_and_fix() {
        let now = 1_800_000_000_000;
        assert_eq!(expiry(now + EXPIRY_MS, now), None);
        assert!(expiry(now - 1, now).unwrap().problem.contains("expired"));
        assert!(expiry(now + 3_600_000, now).unwrap().problem.ends_with("expires in 1h"));
        let member = |address: &str| v1::Member { address: address.into(), ..Default::default() };
        let status = v1::StatusResponse {
            now: Some(v1::Stamp { cluster_ms: 0, wall_ms: now + 60_000 }),
            members: vec![member("a:1"), member("b:1")],
            ..v1::StatusResponse::default()
        };
        let found: Vec<String> =
            of_cluster(&status, now).into_iter().map(|found| found.problem).collect();
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[1].ends_with("differ by 1m"), "{found:?}");
        assert_eq!(of_members(&status), []);
        let mut away = status.clone();
        away.members[1].unreachable = "refused".into();
        away.members[0].certificate_expires_wall_ms = Some(now + 60_000 + EXPIRY_MS - 1);
        let found = of_members(&away);
        assert!(found[0].problem.starts_with("the certificate of coordinator"), "{found:?}");
        assert!(found[1].problem.ends_with("at b:1 is unreachable"), "{found:?}");
    }

    #[test]
    fn what_is_wrong_with_machines_is_told_once() {
        let node = |name: &str, why: &str| v1::Node {
            name: name.into(),
            health: vec![v1::HealthCondition {
                kind: v1::ConditionKind::Driver.into(),
                why: why.into(),
                ..v1::HealthCondition::default()
            }],
            ..v1::Node::default()
        };
        let old = "GPU 0 cannot be used with driver 390.48: install 450 or later";
        let found = of_health(&[node("a", old), node("b", old), v1::Node::default()]);
        let problems: Vec<&str> = found.iter().map(|one| one.problem.as_str()).collect();
        assert_eq!(problems, [format!("a and 1 other: Driver: {old}")]);
    }

    #[test]
    fn findings_come_in_pairs_or_as_objects() {
        let list = [finding("no leader\n", "start one"), finding("no certificate", "")];
        let text = render(&list, Format::Table);
        assert_eq!(text, "problem: no leader\n    fix: start one\n\nproblem: no certificate\n");
        assert_eq!(render(&[], Format::Table), "no problems found\n");
        assert!(render(&list, Format::Jsonl).contains(r#""fix":"start one""#));
        assert!(render(&[], Format::Json).contains(r#""items": []"#));
    }
}
