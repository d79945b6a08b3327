//! Tests of a node's response to the planned events that its cloud announces.

use super::NoticeKind::{AtRisk, Down, Freeze, Gone};
use super::*;

const LEAD_MS: u64 = 900_000;
const NOW_MS: u64 = 10_000_000;
const DAY_MS: u64 = 86_400_000;

fn event(kind: NoticeKind, name: &str, in_ms: u64) -> PlannedEvent {
    let name = name.to_string();
    let approval = Some(name.clone());
    PlannedEvent { kind, name, at_ms: NOW_MS + in_ms, lasts_ms: None, approval, is_shared: false }
}

fn respond_now(events: &[PlannedEvent]) -> Response {
    respond(events, NOW_MS, LEAD_MS, NOW_MS)
}

fn reported_name(events: &[PlannedEvent]) -> String {
    respond_now(events).notice.unwrap().name
}

#[test]
fn the_most_urgent_event_is_reported() {
    assert_eq!(respond_now(&[]), Response::default());
    let far = event(Down, "far", DAY_MS);
    let risk = event(AtRisk, "risk", 0);
    let near = event(Down, "near", 0);
    let gone = event(Gone, "gone", 30_000);
    let freeze = event(Freeze, "freeze", 0);
    assert_eq!(reported_name(&[freeze.clone(), far.clone()]), "far");
    assert_eq!(reported_name(&[far.clone(), risk.clone()]), "risk");
    assert_eq!(reported_name(&[risk.clone(), near.clone()]), "near");
    assert_eq!(reported_name(&[far.clone(), risk, near, gone, freeze]), "gone");
    assert_eq!(respond_now(&[far]).notice.unwrap().drains_in_ms(), Some(DAY_MS - LEAD_MS));
}

#[test]
fn a_short_freeze_is_tolerated_and_a_long_one_drains_the_node() {
    let freeze = |in_ms, lasts_ms| PlannedEvent { lasts_ms, ..event(Freeze, "f", in_ms) };
    assert_eq!(respond_now(&[freeze(FREEZE_AHEAD_MS + 1, Some(9_000))]).freeze_ms, None);
    assert_eq!(respond_now(&[freeze(FREEZE_AHEAD_MS, Some(9_000))]).freeze_ms, Some(9_000));
    assert_eq!(
        respond_now(&[freeze(0, Some(9)), freeze(0, None)]).freeze_ms,
        Some(FREEZE_UNKNOWN_MS)
    );
    let short = respond_now(&[freeze(0, Some(FREEZE_MS_MAX))]);
    assert_eq!((short.notice.unwrap().drains_in_ms(), short.approvals.len()), (None, 0));
    let long = respond_now(&[freeze(0, Some(FREEZE_MS_MAX + 1))]);
    assert_eq!((long.notice.unwrap().stops_now(), long.freeze_ms), (true, None));
    // A freeze is also handled together with another event, unless that event stops the ranks.
    assert!(respond_now(&[freeze(0, None), event(Down, "far", DAY_MS)]).freeze_ms.is_some());
    assert!(respond_now(&[freeze(0, None), event(Gone, "gone", 0)]).freeze_ms.is_none());
}

#[test]
fn only_due_events_that_affect_no_other_machine_are_approved() {
    let shared = PlannedEvent { is_shared: true, ..event(Down, "shared", 0) };
    let events = [shared, event(Down, "own", LEAD_MS), event(Down, "far", LEAD_MS + 1)];
    assert_eq!(respond_now(&events).approvals, ["own"]);
    assert!(respond_now(&events[2..]).approvals.is_empty());
}

#[test]
fn an_event_that_is_long_past_and_not_confirmed_is_forgotten() {
    let events = [event(Down, "soon", 0), event(Down, "far", DAY_MS)];
    let reported = |confirmed_ms, after_ms| {
        respond(&events, confirmed_ms, LEAD_MS, NOW_MS + after_ms).notice.unwrap().name
    };
    assert_eq!(reported(NOW_MS, UNCONFIRMED_MS), "soon");
    assert_eq!(reported(NOW_MS, UNCONFIRMED_MS + 1), "far");
    assert_eq!(reported(NOW_MS + 1, UNCONFIRMED_MS + 1), "soon");
}

#[test]
fn provider_input_is_sanitized_and_limited() {
    let name = format!("a\u{1b}[2J\né{}", "x".repeat(2 * NOTICE_BYTES_MAX));
    let notice =
        respond_now(&[PlannedEvent { at_ms: u64::MAX, ..event(Down, &name, 0) }]).notice.unwrap();
    assert!(notice.name.starts_with("a[2Jxx"), "{}", notice.name);
    assert_eq!((notice.name.len(), notice.in_ms), (NOTICE_BYTES_MAX, DURATION_MS_MAX));
}

#[test]
fn changes_are_reported_and_an_unchanged_notice_is_repeated_periodically() {
    let plan = |name: &str, in_ms| NoticePlan { kind: Down, name: name.into(), in_ms, lead_ms: 50 };
    let reported = plan("a", DAY_MS);
    let needs_report =
        |ago_ms, current: NoticePlan| is_news(Some(&reported), ago_ms, Some(&current));
    assert!(!is_news(None, DAY_MS, None));
    assert!(is_news(None, 0, Some(&reported)) && is_news(Some(&reported), 0, None));
    assert!(!needs_report(60_000, plan("a", DAY_MS - 61_000)));
    assert!(needs_report(60_000, plan("a", DAY_MS)), "it was put off");
    assert!(needs_report(0, plan("b", DAY_MS)));
    assert!(needs_report(REPEAT_MS, plan("a", DAY_MS - REPEAT_MS)));
    assert!(is_news(Some(&plan("a", 51)), 1, Some(&plan("a", 50))), "it is due");
    assert!(!is_news(Some(&plan("a", 0)), 60_000, Some(&plan("a", 0))));
}
