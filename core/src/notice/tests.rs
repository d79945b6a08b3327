//! What follows from events.

use super::NoticeKind::{AtRisk, Down, Freeze, Gone};
use super::*;

const LEAD_MS: u64 = 900_000;
const NOW_MS: u64 = 10_000_000;
const DAY_MS: u64 = 86_400_000;

fn event(kind: NoticeKind, name: &str, in_ms: u64) -> PlannedEvent {
    let (name, approval) = (name.to_string(), Some(name.to_string()));
    PlannedEvent { kind, name, at_ms: NOW_MS + in_ms, lasts_ms: None, approval, is_shared: false }
}

fn now(events: &[PlannedEvent]) -> Response {
    respond(events, NOW_MS, LEAD_MS, NOW_MS)
}

fn first(events: &[PlannedEvent]) -> String {
    now(events).notice.unwrap().name
}

#[test]
fn the_event_that_matters_first_is_told() {
    assert_eq!(now(&[]), Response::default());
    let (far, risk) = (event(Down, "far", DAY_MS), event(AtRisk, "risk", 0));
    let (near, gone) = (event(Down, "near", 0), event(Gone, "gone", 30_000));
    let freeze = event(Freeze, "freeze", 0);
    assert_eq!(first(&[freeze.clone(), far.clone()]), "far");
    assert_eq!(first(&[far.clone(), risk.clone()]), "risk");
    assert_eq!(first(&[risk.clone(), near.clone()]), "near");
    assert_eq!(first(&[far.clone(), risk, near, gone, freeze]), "gone");
    assert_eq!(now(&[far]).notice.unwrap().drains_in_ms(), Some(DAY_MS - LEAD_MS));
}

#[test]
fn a_short_freeze_is_sat_out_and_a_long_one_empties_the_node() {
    let freeze = |in_ms, lasts_ms| PlannedEvent { lasts_ms, ..event(Freeze, "f", in_ms) };
    assert_eq!(now(&[freeze(FREEZE_AHEAD_MS + 1, Some(9_000))]).freeze_ms, None);
    assert_eq!(now(&[freeze(FREEZE_AHEAD_MS, Some(9_000))]).freeze_ms, Some(9_000));
    assert_eq!(now(&[freeze(0, Some(9)), freeze(0, None)]).freeze_ms, Some(FREEZE_UNKNOWN_MS));
    let short = now(&[freeze(0, Some(FREEZE_MS_MAX))]);
    assert_eq!((short.notice.unwrap().drains_in_ms(), short.approvals.len()), (None, 0));
    let long = now(&[freeze(0, Some(FREEZE_MS_MAX + 1))]);
    assert_eq!((long.notice.unwrap().stops_now(), long.freeze_ms), (true, None));
    // Beside another event, unless the ranks leave for that one.
    assert!(now(&[freeze(0, None), event(Down, "far", DAY_MS)]).freeze_ms.is_some());
    assert!(now(&[freeze(0, None), event(Gone, "gone", 0)]).freeze_ms.is_none());
}

#[test]
fn only_what_is_due_and_of_this_machine_alone_is_approved() {
    let shared = PlannedEvent { is_shared: true, ..event(Down, "shared", 0) };
    let all = [shared, event(Down, "own", LEAD_MS), event(Down, "far", LEAD_MS + 1)];
    assert_eq!(now(&all).approvals, ["own"]);
    assert!(now(&all[2..]).approvals.is_empty());
}

#[test]
fn an_event_that_is_long_past_and_not_confirmed_is_forgotten() {
    let events = [event(Down, "soon", 0), event(Down, "far", DAY_MS)];
    let told = |heard_ms, after_ms| {
        respond(&events, heard_ms, LEAD_MS, NOW_MS + after_ms).notice.unwrap().name
    };
    assert_eq!(told(NOW_MS, UNCONFIRMED_MS), "soon");
    assert_eq!(told(NOW_MS, UNCONFIRMED_MS + 1), "far");
    assert_eq!(told(NOW_MS + 1, UNCONFIRMED_MS + 1), "soon");
}

#[test]
fn whatever_a_provider_says_is_within_the_limits() {
    let name = format!("a\u{1b}[2J\né{}", "x".repeat(2 * NOTICE_BYTES_MAX));
    let notice = now(&[PlannedEvent { at_ms: u64::MAX, ..event(Down, &name, 0) }]).notice.unwrap();
    assert!(notice.name.starts_with("a[2Jxx"), "{}", notice.name);
    assert_eq!((notice.name.len(), notice.in_ms), (NOTICE_BYTES_MAX, DURATION_MS_MAX));
}

#[test]
fn the_cluster_hears_of_changes_and_now_and_then_of_what_stands() {
    let plan = |name: &str, in_ms| NoticePlan { kind: Down, name: name.into(), in_ms, lead_ms: 50 };
    let told = plan("a", DAY_MS);
    let news = |ago_ms, now: NoticePlan| is_news(Some(&told), ago_ms, Some(&now));
    assert!(!is_news(None, DAY_MS, None));
    assert!(is_news(None, 0, Some(&told)) && is_news(Some(&told), 0, None));
    assert!(!news(60_000, plan("a", DAY_MS - 61_000)));
    assert!(news(60_000, plan("a", DAY_MS)), "it was put off");
    assert!(news(0, plan("b", DAY_MS)));
    assert!(news(REPEAT_MS, plan("a", DAY_MS - REPEAT_MS)));
    assert!(is_news(Some(&plan("a", 51)), 1, Some(&plan("a", 50))), "it is due");
    assert!(!is_news(Some(&plan("a", 0)), 60_000, Some(&plan("a", 0))));
}
