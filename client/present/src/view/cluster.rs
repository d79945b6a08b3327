//! The status of the cluster and of its coordinators, which the API calls members.

use super::{format_fields, replication};
use crate::json::{self, to_value};
use crate::output::{Column, Format, Item, Listing, Row, Tone, column};
use crate::text;
use yard_common::ErrorCode;
use yard_proto::v1;

/// The alarm that the cluster has no quorum, if it is raised.
#[must_use]
pub fn quorum_alarm(status: &v1::StatusResponse) -> Option<&v1::Alarm> {
    let code = ErrorCode::NoQuorum.to_string();
    status.alarms.iter().find(|alarm| alarm.code == code)
}

/// The cluster's status. Its text includes the table of coordinators, the alarms and notes.
pub fn status_item(status: &v1::StatusResponse) -> Item {
    let id = cluster_id_hex(status);
    let has_quorum = quorum_alarm(status).is_none();
    let stale_suffix = if has_quorum { "" } else { " (last known)" };
    let leader = match &status.leader {
        Some(leader) => format!("member {} (term {})", leader.member_id, leader.term),
        None if !has_quorum => "none: no quorum".into(),
        None => "none: an election is in progress, or there is no quorum".into(),
    };
    let counts = status.counts.unwrap_or_default();
    let mut out = format_fields(&[
        ("cluster", id.clone()),
        ("leader", leader),
        ("log", format!("{} applied, {} committed", status.applied_index, status.committed_index)),
        ("nodes", format!("{} up of {}{stale_suffix}", counts.nodes_up, counts.nodes)),
        ("gpus", format!("{} free of {}{stale_suffix}", counts.gpus_free, counts.gpus)),
        // A live job is one that has not finished.
        ("jobs", format!("{} live of {} known{stale_suffix}", counts.jobs_live, counts.jobs)),
        ("version", format!("{}, feature level {}", status.version, status.feature_level)),
        // Released versions print the incarnation as `life`, so that label must stay.
        ("life", describe_incarnation(status.incarnation)),
        ("backup", super::backups::describe_last(status).unwrap_or_default()),
        ("bucket", super::backups::describe_bucket(status).unwrap_or_default()),
    ]);
    out.push('\n');
    let now_wall_ms = status.now.as_ref().map_or(0, |now| now.wall_ms);
    let member_listing = coordinator_listing(&status.members, now_wall_ms);
    out.push_str(&member_listing.render(Format::Table));
    for alarm in &status.alarms {
        let code = &alarm.code;
        let member_id = alarm.member_id;
        let message = &alarm.message;
        // The coordinator id is 0 for an alarm about the whole cluster.
        let member_prefix =
            if member_id == 0 { String::new() } else { format!("member {member_id}: ") };
        out.push_str(&format!("alarm[{code}]: {member_prefix}{message}\n"));
    }
    for note in notes(status) {
        out.push_str(&format!("note: {note}\n"));
    }
    let value = to_value(json::Cluster::from(status));
    Item::new("Cluster", id, value, out)
}

/// Like [`status_item`], and adds the replication of stored data. `replication_status` is `None` if
/// it is unknown.
pub fn status_item_with_replication(
    status: &v1::StatusResponse,
    replication_status: Option<&v1::ReplicationStatusResponse>,
) -> Item {
    let mut item = status_item(status);
    item.row.value = to_value(json::ClusterWithReplication {
        cluster: status.into(),
        replication: replication_status
            .map(|response| json::Replication::new(response, &status.members)),
    });
    item.text.extend(
        replication_status.map(|response| replication::status_lines(response, &status.members)),
    );
    item
}

/// Describes the incarnation of a restored cluster. An incarnation is the Unix time of the restore,
/// in seconds. A cluster that was never restored has 0 or 1, for which the text is empty.
fn describe_incarnation(incarnation: u32) -> String {
    match incarnation {
        0 | 1 => String::new(),
        unix_seconds => {
            format!("{unix_seconds}, restored {}", text::timestamp(u64::from(unix_seconds) * 1_000))
        }
    }
}

fn member_columns() -> Vec<Column> {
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

/// The listing of coordinators. `now_wall_ms` is used for their certificates' remaining lifetime.
pub fn coordinator_listing(members: &[v1::Member], now_wall_ms: u64) -> Listing {
    let rows = members.iter().map(|member| member_row(member, now_wall_ms));
    Listing { kind: "Member", columns: member_columns(), rows: rows.collect() }
}

fn member_row(member: &v1::Member, now_wall_ms: u64) -> Row {
    const ROLE_COLUMN: usize = 1;
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let time_until =
        |expires_wall_ms: u64| text::duration(expires_wall_ms.saturating_sub(now_wall_ms));
    // `unreachable` is the reason, or empty. `leaves` means that the coordinator is being removed.
    let is_unreachable = !member.unreachable.is_empty();
    let role = if member.leaves {
        "leaving".into()
    } else if is_unreachable {
        format!("{} (away)", text::member_role(member.role))
    } else {
        text::member_role(member.role)
    };
    Row {
        cells: vec![
            member.id.to_string(),
            role,
            member.address.clone(),
            or_dash(member.lag_entries.map(|lag| lag.to_string())),
            or_dash(member.flush_p99_us.map(format_as_milliseconds)),
            or_dash(member.certificate_expires_wall_ms.map(time_until)),
            member.version.clone(),
            or_dash(member.feature_level_max.map(format_level_range)),
        ],
        value: to_value(json::Coordinator::from(member)),
        name: member.id.to_string(),
        tones: vec![(
            ROLE_COLUMN,
            if is_unreachable || member.leaves { Tone::Bad } else { Tone::Plain },
        )],
    }
}

/// Formats microseconds as milliseconds, with one decimal place below 10 ms.
fn format_as_milliseconds(duration_us: u64) -> String {
    match duration_us {
        0..10_000 => format!("{}.{} ms", duration_us / 1_000, duration_us % 1_000 / 100),
        _ => format!("{} ms", duration_us / 1_000),
    }
}

/// Formats the range of feature levels that a coordinator supports.
fn format_level_range(level_max: u32) -> String {
    if level_max == 0 { "0".into() } else { format!("0-{level_max}") }
}

/// The highest feature level that all coordinators support, ignoring those that did not respond or
/// are being removed.
#[must_use]
pub fn highest_common_level(status: &v1::StatusResponse) -> u32 {
    let members = status.members.iter().filter(|member| !member.leaves);
    members.filter_map(|member| member.feature_level_max).min().unwrap_or(status.feature_level)
}

/// A note that the feature level can be raised. If only some coordinators support the next level,
/// the note lists the others.
fn feature_level_note(status: &v1::StatusResponse) -> Option<String> {
    let remaining_members = || status.members.iter().filter(|member| !member.leaves);
    let next_level = status.feature_level + 1;
    let supports_next_level = |member: &v1::Member| {
        member.feature_level_max.is_some_and(|level_max| level_max >= next_level)
    };
    let reachable_members = || remaining_members().filter(|member| member.unreachable.is_empty());
    let outdated_members: Vec<&v1::Member> =
        reachable_members().filter(|member| !supports_next_level(member)).collect();
    let are_all_outdated = outdated_members.len() == reachable_members().count();
    // The levels of an unreachable coordinator are unknown, so the note must not claim that all
    // coordinators support the next one.
    let has_unreachable_member = reachable_members().count() < remaining_members().count();
    if are_all_outdated || (outdated_members.is_empty() && has_unreachable_member) {
        return None;
    }
    if outdated_members.is_empty() {
        return Some(format!(
            "all coordinators support feature level {}: enable it with `yard cluster \
             raise-level`; this cannot be undone",
            highest_common_level(status)
        ));
    }
    let ids: Vec<String> = outdated_members.iter().map(|member| member.id.to_string()).collect();
    let id_list = ids.join(", ");
    Some(format!(
        "the feature level stays at {} until these coordinators support {next_level}: {id_list}",
        status.feature_level
    ))
}

/// Notes for operators on the feature level, unreachable coordinators, voters and learners.
fn notes(status: &v1::StatusResponse) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(feature_level_note(status));
    for member in &status.members {
        if !member.unreachable.is_empty() {
            notes.push(format!("coordinator {} is unreachable: {}", member.id, member.unreachable));
        }
    }
    let is_voter = |member: &&v1::Member| {
        matches!(member.role(), v1::MemberRole::Leader | v1::MemberRole::Follower)
    };
    let voter_count = status.members.iter().filter(is_voter).count();
    let learner_count = status.members.len() - voter_count;
    if voter_count > 0 && voter_count.is_multiple_of(2) {
        let tolerated_losses = (voter_count - 1) / 2;
        notes.push(format!(
            "{voter_count} voters tolerate the loss of {tolerated_losses}, the same as {}; use an \
             odd number",
            voter_count - 1
        ));
    } else if learner_count > 0 {
        notes.push(
            "a learner becomes a voter once it has caught up, if the number of voters stays \
             odd; `yard cluster add` promotes it without waiting"
                .into(),
        );
    }
    notes
}

/// The cluster's id in hexadecimal.
pub(crate) fn cluster_id_hex(status: &v1::StatusResponse) -> String {
    status.cluster_id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn status_reports_a_missing_leader() {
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
        let Item { row, text, .. } = status_item(&status);
        assert!(text.contains("leader   none: an election is in progress"), "{text}");
        assert!(text.contains("Follower  10.0.0.1:7100"), "{text}");
        assert!(!text.contains("LOG"), "the table has no LOG column: {text}");
        assert_eq!(row.value["leader"], Value::Null);
        assert_eq!(row.name, "ab".repeat(16));
    }

    #[test]
    fn coordinator_rows_show_role_lag_and_reachability() {
        let healthy_member = v1::Member {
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
        let unreachable_member = v1::Member {
            id: 2,
            address: "b:7100".into(),
            role: v1::MemberRole::Follower.into(),
            unreachable: "refused".into(),
            lag_entries: Some(12),
            flush_p99_us: None,
            ..v1::Member::default()
        };
        let listing = coordinator_listing(&[healthy_member.clone(), unreachable_member.clone()], 0);
        let text = listing.render(Format::Csv);
        assert_eq!(text.lines().nth(1), Some("1,Leader,a:7100,0,2.3 ms,1d,0.1.0,0"));
        assert_eq!(text.lines().nth(2), Some("2,Follower (away),b:7100,12,-,-,,-"));
        let status = v1::StatusResponse {
            members: vec![healthy_member, unreachable_member],
            ..Default::default()
        };
        let Item { row, text, .. } = status_item(&status);
        assert_eq!(row.value["members"][1]["reachable"], false);
        assert!(text.contains("note: coordinator 2 is unreachable: refused"), "{text}");
        assert!(text.contains("2 voters tolerate the loss of 0, the same as 1"), "{text}");
    }

    #[test]
    fn level_can_be_raised_once_all_coordinators_support_the_next_one() {
        let note_for = |highest_levels: &[Option<u32>]| {
            let member = |(id, level_max): (u64, &Option<u32>)| v1::Member {
                id,
                feature_level_max: *level_max,
                ..v1::Member::default()
            };
            let members = (1..).zip(highest_levels).map(member).collect();
            feature_level_note(&v1::StatusResponse { members, ..Default::default() })
        };
        assert_eq!(note_for(&[Some(0), Some(0), None]), None);
        let mixed_note = note_for(&[Some(1), Some(0), None]).unwrap();
        assert!(mixed_note.ends_with("until these coordinators support 1: 2, 3"), "{mixed_note}");
        let ready_note = note_for(&[Some(1), Some(1)]).unwrap();
        assert!(ready_note.contains("`yard cluster raise-level`"), "{ready_note}");
    }
}
