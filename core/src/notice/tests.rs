//! Tests of a node's response to the planned events that its cloud announces.
//!
//! The kinds of events are a deletion or power-off (`Gone`), a restart (`Down`), a warning that the
//! cloud may take the VM (`AtRisk`), and a brief pause (`Freeze`). A node *approves* an event to
//! let the cloud start it early.

use super::NoticeKind::{AtRisk, Down, Freeze, Gone};
use super::*;

/// How long before an event's start the node is drained.
const DRAIN_LEAD_MS: u64 = 900_000;
const NOW_MS: u64 = 10_000_000;
const DAY_MS: u64 = 86_400_000;

fn event(kind: NoticeKind, name: &str, starts_in_ms: u64) -> PlannedEvent {
    let name = name.to_string();
    let approval_id = Some(name.clone());
    PlannedEvent {
        kind,
        name,
        starts_at_ms: NOW_MS + starts_in_ms,
        duration_ms: None,
        approval_id,
        affects_other_machines: false,
    }
}

fn current_response(events: &[PlannedEvent]) -> NoticeResponse {
    let polled_at_ms = NOW_MS;
    decide_response(events, polled_at_ms, DRAIN_LEAD_MS, NOW_MS)
}

fn reported_name(events: &[PlannedEvent]) -> String {
    current_response(events).notice.unwrap().name
}

#[test]
fn the_most_urgent_event_is_reported() {
    assert_eq!(current_response(&[]), NoticeResponse::default());
    let distant_reboot = event(Down, "far", DAY_MS);
    let at_risk = event(AtRisk, "risk", 0);
    let imminent_reboot = event(Down, "near", 0);
    let deletion = event(Gone, "gone", 30_000);
    let freeze = event(Freeze, "freeze", 0);
    assert_eq!(reported_name(&[freeze.clone(), distant_reboot.clone()]), "far");
    assert_eq!(reported_name(&[distant_reboot.clone(), at_risk.clone()]), "risk");
    assert_eq!(reported_name(&[at_risk.clone(), imminent_reboot.clone()]), "near");
    assert_eq!(
        reported_name(&[distant_reboot.clone(), at_risk, imminent_reboot, deletion, freeze]),
        "gone"
    );
    assert_eq!(
        current_response(&[distant_reboot]).notice.unwrap().drains_in_ms(),
        Some(DAY_MS - DRAIN_LEAD_MS)
    );
}

#[test]
fn a_short_freeze_is_tolerated_and_a_long_one_drains_the_node() {
    let freeze = |starts_in_ms, duration_ms| PlannedEvent {
        duration_ms,
        ..event(Freeze, "f", starts_in_ms)
    };
    assert_eq!(
        current_response(&[freeze(FREEZE_LEAD_MS + 1, Some(9_000))]).freeze_duration_ms,
        None
    );
    assert_eq!(
        current_response(&[freeze(FREEZE_LEAD_MS, Some(9_000))]).freeze_duration_ms,
        Some(9_000)
    );
    // The longest freeze counts, and one of unknown duration gets the default duration.
    assert_eq!(
        current_response(&[freeze(0, Some(9)), freeze(0, None)]).freeze_duration_ms,
        Some(FREEZE_DEFAULT_DURATION_MS)
    );
    let short_response = current_response(&[freeze(0, Some(FREEZE_MS_MAX))]);
    assert_eq!(
        (short_response.notice.unwrap().drains_in_ms(), short_response.ids_to_approve.len()),
        (None, 0)
    );
    let long_response = current_response(&[freeze(0, Some(FREEZE_MS_MAX + 1))]);
    assert_eq!(
        (long_response.notice.unwrap().stops_jobs_now(), long_response.freeze_duration_ms),
        (true, None)
    );
    // A freeze still counts if another event is announced, unless that event stops the ranks.
    assert!(
        current_response(&[freeze(0, None), event(Down, "far", DAY_MS)])
            .freeze_duration_ms
            .is_some()
    );
    assert!(
        current_response(&[freeze(0, None), event(Gone, "gone", 0)]).freeze_duration_ms.is_none()
    );
}

#[test]
fn only_due_events_that_affect_no_other_machine_are_approved() {
    let shared_event = PlannedEvent { affects_other_machines: true, ..event(Down, "shared", 0) };
    let events =
        [shared_event, event(Down, "own", DRAIN_LEAD_MS), event(Down, "far", DRAIN_LEAD_MS + 1)];
    assert_eq!(current_response(&events).ids_to_approve, ["own"]);
    assert!(current_response(&events[2..]).ids_to_approve.is_empty());
}

#[test]
fn an_overdue_event_expires_if_the_cloud_cannot_be_polled() {
    let events = [event(Down, "soon", 0), event(Down, "far", DAY_MS)];
    let reported_name_at = |polled_at_ms, now_ms| {
        decide_response(&events, polled_at_ms, DRAIN_LEAD_MS, now_ms).notice.unwrap().name
    };
    let expires_at_ms = NOW_MS + STALE_EVENT_TIMEOUT_MS;
    let polled_at_ms = NOW_MS;
    assert_eq!(reported_name_at(polled_at_ms, expires_at_ms), "soon");
    assert_eq!(reported_name_at(polled_at_ms, expires_at_ms + 1), "far");
    assert_eq!(reported_name_at(polled_at_ms + 1, expires_at_ms + 1), "soon");
}

#[test]
fn input_from_the_cloud_is_sanitized_and_limited() {
    let name = format!("a\u{1b}[2J\né{}", "x".repeat(2 * NOTICE_NAME_BYTES_MAX));
    let notice =
        current_response(&[PlannedEvent { starts_at_ms: u64::MAX, ..event(Down, &name, 0) }])
            .notice
            .unwrap();
    assert!(notice.name.starts_with("a[2Jxx"), "{}", notice.name);
    assert_eq!((notice.name.len(), notice.starts_in_ms), (NOTICE_NAME_BYTES_MAX, DURATION_MS_MAX));
}

#[test]
fn changes_are_reported_and_an_unchanged_notice_is_repeated_periodically() {
    let drain_lead_ms = 50;
    let notice = |name: &str, starts_in_ms| NoticeReport {
        kind: Down,
        name: name.into(),
        starts_in_ms,
        drain_lead_ms,
    };
    let last_report = notice("a", DAY_MS);
    let is_report_due = |report_age_ms, current_notice: NoticeReport| {
        needs_report(Some(&last_report), report_age_ms, Some(&current_notice))
    };
    assert!(!needs_report(None, DAY_MS, None));
    assert!(needs_report(None, 0, Some(&last_report)) && needs_report(Some(&last_report), 0, None));
    assert!(!is_report_due(60_000, notice("a", DAY_MS - 61_000)));
    assert!(is_report_due(60_000, notice("a", DAY_MS)), "the event was postponed");
    assert!(is_report_due(0, notice("b", DAY_MS)));
    assert!(is_report_due(REPORT_INTERVAL_MS, notice("a", DAY_MS - REPORT_INTERVAL_MS)));
    assert!(
        needs_report(Some(&notice("a", drain_lead_ms + 1)), 1, Some(&notice("a", drain_lead_ms))),
        "the jobs must stop now"
    );
    assert!(!needs_report(Some(&notice("a", 0)), 60_000, Some(&notice("a", 0))));
}
