//! The cluster as a whole, and its members.

use super::{facts, replication};
use crate::json::{self, to_value};
use crate::output::{Column, Format, Item, Listing, Row, Tone, column};
use crate::text;
use yard_common::ErrorCode;
use yard_proto::v1;

/// The alarm of a cluster that has no quorum.
#[must_use]
pub fn quorum_alarm(status: &v1::StatusResponse) -> Option<&v1::Alarm> {
    let code = ErrorCode::NoQuorum.to_string();
    status.alarms.iter().find(|alarm| alarm.code == code)
}

/// The cluster: one row, whose text lists the members.
pub fn cluster(status: &v1::StatusResponse) -> Item {
    let id = id(status);
    let has_quorum = quorum_alarm(status).is_none();
    let stale = if has_quorum { "" } else { " (last known)" };
    let leader = match &status.leader {
        Some(leader) => format!("member {} (term {})", leader.member_id, leader.term),
        None if !has_quorum => "none: no quorum".into(),
        None => "none: an election is in progress, or there is no quorum".into(),
    };
    let counts = status.counts.unwrap_or_default();
    let mut out = facts(&[
        ("cluster", id.clone()),
        ("leader", leader),
        ("log", format!("{} applied, {} committed", status.applied_index, status.committed_index)),
        ("nodes", format!("{} up of {}{stale}", counts.nodes_up, counts.nodes)),
        ("gpus", format!("{} free of {}{stale}", counts.gpus_free, counts.gpus)),
        ("jobs", format!("{} live of {} known{stale}", counts.jobs_live, counts.jobs)),
        ("version", format!("{}, feature level {}", status.version, status.feature_level)),
        ("life", life(status.incarnation)),
    ]);
    out.push('\n');
    let now = status.now.as_ref().map_or(0, |now| now.wall_ms);
    let members = members(&status.members, now);
    out.push_str(&members.render(Format::Table));
    for alarm in &status.alarms {
        let code = &alarm.code;
        let member = alarm.member_id;
        let message = &alarm.message;
        let member = if member == 0 { String::new() } else { format!("member {member}: ") };
        out.push_str(&format!("alarm[{code}]: {member}{message}\n"));
    }
    for note in notes(status) {
        out.push_str(&format!("note: {note}\n"));
    }
    let value = to_value(json::Cluster::from(status));
    Item::new("Cluster", id, value, out)
}

/// The same with the replication of stored data. None: it is unknown.
pub fn cluster_with_data(
    status: &v1::StatusResponse,
    data: Option<&v1::ReplicationStatusResponse>,
) -> Item {
    let mut item = cluster(status);
    item.row.value = to_value(json::ClusterWithReplication {
        cluster: status.into(),
        replication: data.map(|data| json::Replication::new(data, &status.members)),
    });
    item.text.extend(data.map(|data| replication::lines(data, &status.members)));
    item
}

/// Which life of the cluster this is, if it is not the first: the second of its restore.
fn life(incarnation: u32) -> String {
    match incarnation {
        0 | 1 => String::new(),
        second => format!("{second}, restored {}", text::moment(u64::from(second) * 1_000)),
    }
}

fn columns() -> Vec<Column> {
    vec![
        column("MEMBER").right(),
        column("ROLE"),
        column("ADDRESS"),
        column("BEHIND").right(),
        column("FLUSH P99").right(),
        column("CERTIFICATE").right(),
        column("VERSION"),
        column("LEVELS"),
    ]
}

/// The members, as of a time.
pub fn members(members: &[v1::Member], now_wall_ms: u64) -> Listing {
    let rows = members.iter().map(|member| row(member, now_wall_ms));
    Listing { kind: "Member", columns: columns(), rows: rows.collect() }
}

fn row(member: &v1::Member, now_wall_ms: u64) -> Row {
    let known = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let left = |ends: u64| text::duration(ends.saturating_sub(now_wall_ms));
    let away = !member.unreachable.is_empty();
    let role = match (member.leaves, away) {
        (true, _) => "leaving".into(),
        (false, true) => format!("{} (away)", text::member_role(member.role)),
        (false, false) => text::member_role(member.role),
    };
    Row {
        cells: vec![
            member.id.to_string(),
            role,
            member.address.clone(),
            known(member.lag_entries.map(|lag| lag.to_string())),
            known(member.flush_p99_us.map(millis)),
            known(member.certificate_expires_wall_ms.map(left)),
            member.version.clone(),
            known(member.feature_level_max.map(levels)),
        ],
        value: to_value(json::Coordinator::from(member)),
        name: member.id.to_string(),
        tones: vec![(1, if away || member.leaves { Tone::Bad } else { Tone::Plain })],
    }
}

/// Microseconds, as milliseconds for people.
fn millis(us: u64) -> String {
    match us {
        0..10_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        _ => format!("{} ms", us / 1_000),
    }
}

/// The feature levels that a program understands, of which this is the highest.
fn levels(max: u32) -> String {
    if max == 0 { "0".into() } else { format!("0-{max}") }
}

/// The highest feature level that all coordinators support, of those that responded and stay.
#[must_use]
pub fn highest_level(status: &v1::StatusResponse) -> u32 {
    let members = status.members.iter().filter(|member| !member.leaves);
    members.filter_map(|member| member.feature_level_max).min().unwrap_or(status.feature_level)
}

/// Whether the feature level can be raised, and who is in the way if only some understand more.
fn level_note(status: &v1::StatusResponse) -> Option<String> {
    let members = || status.members.iter().filter(|member| !member.leaves);
    let next = status.feature_level + 1;
    let knows = |member: &v1::Member| member.feature_level_max.is_some_and(|max| max >= next);
    // Who was not asked, or does not answer, says nothing.
    let reachable = || members().filter(|member| member.unreachable.is_empty());
    let old: Vec<&v1::Member> = reachable().filter(|member| !knows(member)).collect();
    if old.len() == reachable().count() || old.is_empty() && reachable().count() < members().count()
    {
        return None;
    }
    if old.is_empty() {
        return Some(format!(
            "all coordinators support feature level {}: enable it with `yard cluster \
             raise-level`; this cannot be undone",
            highest_level(status)
        ));
    }
    let ids: Vec<String> = old.iter().map(|member| member.id.to_string()).collect();
    let list = ids.join(", ");
    Some(format!(
        "the feature level stays at {} until these coordinators support {next}: {list}",
        status.feature_level
    ))
}

/// What an operator should know, and cannot read off a row.
fn notes(status: &v1::StatusResponse) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(level_note(status));
    for member in &status.members {
        if !member.unreachable.is_empty() {
            notes.push(format!("coordinator {} is unreachable: {}", member.id, member.unreachable));
        }
    }
    let votes = |member: &&v1::Member| {
        matches!(member.role(), v1::MemberRole::Leader | v1::MemberRole::Follower)
    };
    let voters = status.members.iter().filter(votes).count();
    let learners = status.members.len() - voters;
    if voters > 0 && voters.is_multiple_of(2) {
        let fewer = (voters - 1) / 2;
        notes.push(format!(
            "{voters} voters tolerate the loss of {fewer}, the same as {}; use an odd number",
            voters - 1
        ));
    } else if learners > 0 {
        notes.push(
            "a learner becomes a voter once it has caught up, if the number of voters stays \
             odd; `yard cluster add` promotes it without waiting"
                .into(),
        );
    }
    notes
}

/// The cluster's id in hexadecimal.
pub(crate) fn id(status: &v1::StatusResponse) -> String {
    status.cluster_id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn a_cluster_without_a_leader_says_so() {
        let member = v1::Member {
            id: 1,
            address: "10.0.0.1:7100".into(),
            role: v1::MemberRole::Follower.into(),
            ..v1::Member::default()
        };
        let status = v1::StatusResponse {
            cluster_id: vec![0xab; 16].into(),
            members: vec![member],
            ..v1::StatusResponse::default()
        };
        let Item { row, text, .. } = cluster(&status);
        assert!(text.contains("leader   none: an election is in progress"), "{text}");
        assert!(text.contains("Follower  10.0.0.1:7100"), "{text}");
        assert!(!text.contains("LOG"), "nobody tells how far the log of a member is: {text}");
        assert_eq!(row.value["leader"], Value::Null);
        assert_eq!(row.name, "ab".repeat(16));
    }

    #[test]
    fn members_show_how_they_are() {
        let well = v1::Member {
            id: 1,
            address: "a:7100".into(),
            role: v1::MemberRole::Leader.into(),
            matched_index: Some(70),
            lag_entries: Some(0),
            flush_p99_us: Some(2_345),
            certificate_expires_wall_ms: Some(86_400_000),
            version: "0.1.0".into(),
            feature_level_max: Some(0),
            ..v1::Member::default()
        };
        let away = v1::Member {
            id: 2,
            address: "b:7100".into(),
            role: v1::MemberRole::Follower.into(),
            unreachable: "refused".into(),
            lag_entries: Some(12),
            flush_p99_us: None,
            ..v1::Member::default()
        };
        let listing = members(&[well.clone(), away.clone()], 0);
        let text = listing.render(Format::Csv);
        assert_eq!(text.lines().nth(1), Some("1,Leader,a:7100,0,2.3 ms,1d,0.1.0,0"));
        assert_eq!(text.lines().nth(2), Some("2,Follower (away),b:7100,12,-,-,,-"));
        let status = v1::StatusResponse { members: vec![well, away], ..Default::default() };
        let Item { row, text, .. } = cluster(&status);
        assert_eq!(row.value["members"][1]["reachable"], false);
        assert!(text.contains("note: coordinator 2 is unreachable: refused"), "{text}");
        assert!(text.contains("2 voters tolerate the loss of 0, the same as 1"), "{text}");
    }

    #[test]
    fn the_level_can_be_raised_once_all_understand_more() {
        let note = |levels: &[Option<u32>]| {
            let member = |(id, max): (u64, &Option<u32>)| v1::Member {
                id,
                feature_level_max: *max,
                ..v1::Member::default()
            };
            let members = (1..).zip(levels).map(member).collect();
            level_note(&v1::StatusResponse { members, ..Default::default() })
        };
        assert_eq!(note(&[Some(0), Some(0), None]), None);
        let mixed = note(&[Some(1), Some(0), None]).unwrap();
        assert!(mixed.ends_with("until these coordinators support 1: 2, 3"), "{mixed}");
        let all = note(&[Some(1), Some(1)]).unwrap();
        assert!(all.contains("`yard cluster raise-level`"), "{all}");
    }
}
