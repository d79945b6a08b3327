//! Tests each cloud's event source against a fake metadata service on loopback. An *event* here is
//! a pause, restart or removal that a cloud announces, and that the agent reports as a notice.
//!
//! The fake service's time is always 22:00 on 11 April 2022.

use super::*;
use crate::limits::METADATA_BYTES_MAX;
use yard_fake_metadata::*;

/// Polls once. Returns a line per event: `KIND NAME in SECONDS [for DURATION_MS] [by APPROVAL_ID]
/// [shared]`, where `shared` means that the event also affects other VMs. `KIND` is `Gone` (the VM
/// will be deleted or powered off), `Down` (restarted), `Freeze` (paused briefly) or `AtRisk` (it
/// may be reclaimed).
async fn poll_and_summarize(
    source: &mut EventSource,
    server: &MetadataServer,
) -> Result<Vec<String>, String> {
    let events = source
        .fetch_events(MetadataService(server.address))
        .await
        .map_err(|error| error.to_string())?;
    let summarize = |event: PlannedEvent| {
        // Round up to a multiple of ten seconds, in case the test machine is slow.
        let starts_in_s = event.starts_at_ms.saturating_sub(boot_clock_ms()).div_ceil(10_000) * 10;
        let duration_suffix =
            event.duration_ms.map_or(String::new(), |duration_ms| format!(" for {duration_ms}"));
        let approval_suffix = event.approval_id.map_or(String::new(), |id| format!(" by {id}"));
        let shared_suffix = if event.affects_other_machines { " shared" } else { "" };
        format!(
            "{:?} {} in {starts_in_s}{duration_suffix}{approval_suffix}{shared_suffix}",
            event.kind, event.name
        )
    };
    Ok(events.into_iter().map(summarize).collect())
}

#[tokio::test]
async fn azure_reports_only_events_that_affect_this_vm() {
    let unknown_duration = -1;
    let malformed_event = "7".to_string();
    let events = azure_events_response(&[
        azure_event("Preempt", &["set_1"], "22:00:30", unknown_duration),
        azure_event("Terminate", &["set_10", "set_2"], "22:05:00", unknown_duration),
        azure_event("Redeploy", &["SET_1"], "22:10:00", unknown_duration),
        azure_event("Freeze", &["set_0", "set_1"], "22:15:00", 9),
        azure_event("Freeze", &["set_1"], "22:15:00", 0),
        azure_event("Reboot", &["set_1"], "", unknown_duration),
        azure_event("UnknownType", &["set_1"], "22:15:00", 1),
        malformed_event,
    ]);
    let server =
        MetadataServer::start(&[(AZURE_NAME_PATH, "set_1\n"), (AZURE_EVENTS_PATH, &events)]);
    let mut azure = EventSource::new(CloudProvider::Azure);
    assert_eq!(
        poll_and_summarize(&mut azure, &server).await.unwrap(),
        [
            "Gone Azure Preempt id-Preempt in 30",
            "Down Azure Redeploy id-Redeploy in 600 by id-Redeploy",
            "Freeze Azure Freeze id-Freeze in 900 for 9000 by id-Freeze shared",
            "Down Azure Reboot id-Reboot in 0",
        ]
    );
    server.set_response(AZURE_EVENTS_PATH, &azure_events_response(&[]));
    assert_eq!(poll_and_summarize(&mut azure, &server).await, Ok(vec![]));
    assert_eq!(server.requests_with_prefix(&format!("GET {AZURE_NAME_PATH}")).len(), 1);
}

#[tokio::test]
async fn ec2_renews_its_token_and_reports_current_events() {
    let server = MetadataServer::start(&[(EC2_TOKEN_PATH, "first")]);
    let mut ec2 = EventSource::new(CloudProvider::Ec2);
    assert_eq!(poll_and_summarize(&mut ec2, &server).await, Ok(vec![]));
    assert_eq!(server.requests_with_prefix("PUT").len(), 1);
    server.set_response(EC2_TOKEN_PATH, "second");
    assert!(poll_and_summarize(&mut ec2, &server).await.unwrap_err().contains("401"));

    let rebalance_path = "/latest/meta-data/events/recommendations/rebalance";
    let scheduled_path = "/latest/meta-data/events/maintenance/scheduled";
    server.set_response(rebalance_path, r#"{"noticeTime": "2022-04-11T21:59:00Z"}"#);
    server.set_response(
        scheduled_path,
        r#"[{"NotBefore": "12 Apr 2022 22:00:00 GMT", "Code": "system-reboot", "EventId": "e-1",
             "State": "active"},
            {"NotBefore": "1 Apr 2022 09:00:43 GMT", "Code": "instance-stop",
             "State": "canceled"}]"#,
    );
    let reboot = "Down EC2 system-reboot e-1 in 86400";
    let both_events = ["AtRisk EC2 rebalance recommendation in 0", reboot];
    assert_eq!(poll_and_summarize(&mut ec2, &server).await.unwrap(), both_events);
    // Notices expire 30 minutes after their timestamps, and the next two are 31 minutes old.
    server.set_response(rebalance_path, r#"{"noticeTime": "2022-04-11T21:29:00Z"}"#);
    server
        .set_response(EC2_SPOT_PATH, r#"{"action": "terminate", "time": "2022-04-11T21:29:00Z"}"#);
    assert_eq!(poll_and_summarize(&mut ec2, &server).await.unwrap(), [reboot]);

    server.set_response(scheduled_path, "<html>");
    for (action, kind) in [("terminate", "Gone"), ("stop", "Gone"), ("hibernate", "Down")] {
        let spot_notice = format!(r#"{{"action": "{action}", "time": "2022-04-11T22:02:00Z"}}"#);
        server.set_response(EC2_SPOT_PATH, &spot_notice);
        let expected = format!("{kind} EC2 spot {action} in 120");
        assert_eq!(poll_and_summarize(&mut ec2, &server).await.unwrap(), [expected]);
    }
}

#[tokio::test]
async fn gcp_reports_maintenance_and_preemption() {
    let server =
        MetadataServer::start(&[(GCP_PREEMPTED_PATH, "FALSE"), (GCP_MAINTENANCE_PATH, "NONE")]);
    let mut gcp = EventSource::new(CloudProvider::Gcp);
    assert_eq!(poll_and_summarize(&mut gcp, &server).await, Ok(vec![]));
    for (action, kind) in [("MIGRATE", "Freeze"), ("TERMINATE", "Down")] {
        server.set_response(GCP_MAINTENANCE_PATH, &format!("{action}_ON_HOST_MAINTENANCE"));
        let expected = format!("{kind} GCP {action}_ON_HOST_MAINTENANCE in 0");
        assert_eq!(poll_and_summarize(&mut gcp, &server).await.unwrap(), [expected]);
    }
    server.set_response(GCP_PREEMPTED_PATH, "TRUE");
    assert_eq!(poll_and_summarize(&mut gcp, &server).await.unwrap(), ["Gone GCP preemption in 30"]);
}

#[tokio::test]
async fn gcp_uses_the_notice_period_that_the_provider_has_requested() {
    let server = MetadataServer::start(&[
        (GCP_PREEMPTED_PATH, "FALSE"),
        (GCP_MAINTENANCE_PATH, "NONE"),
        ("/computeMetadata/v1/instance/attributes/yard-preemption-notice-seconds", "120"),
    ]);
    let mut gcp = EventSource::new(CloudProvider::Gcp);
    assert_eq!(poll_and_summarize(&mut gcp, &server).await, Ok(vec![]));
    server.set_response(GCP_PREEMPTED_PATH, "TRUE");
    let events = poll_and_summarize(&mut gcp, &server).await.unwrap();
    assert_eq!(events, ["Gone GCP preemption in 120"]);
}

#[tokio::test]
async fn invalid_oversized_and_late_responses_are_errors() {
    let server = MetadataServer::start(&[(AZURE_NAME_PATH, "vm")]);
    let mut azure = EventSource::new(CloudProvider::Azure);
    assert!(poll_and_summarize(&mut azure, &server).await.unwrap_err().contains("404"));
    let padded_to = |len: usize| {
        let events = azure_events_response(&[]);
        " ".repeat(len - events.len()) + &events
    };
    for (text, expected) in [
        ("{", "not valid JSON"),
        ("{}", "Events list is missing"),
        (&*padded_to(METADATA_BYTES_MAX + 1), "limit"),
    ] {
        server.set_response(AZURE_EVENTS_PATH, text);
        let error = poll_and_summarize(&mut azure, &server).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    server.set_response(AZURE_EVENTS_PATH, &padded_to(METADATA_BYTES_MAX));
    assert_eq!(poll_and_summarize(&mut azure, &server).await, Ok(vec![]));
    server.set_response(AZURE_EVENTS_PATH, NEVER_RESPOND);
    assert_eq!(
        poll_and_summarize(&mut azure, &server).await.unwrap_err(),
        "the metadata request timed out"
    );
}

#[test]
fn parses_the_date_formats_of_the_providers() {
    assert_eq!(metadata::parse_http_date("Fri, 02 Jan 1970 00:00:01 GMT"), Some(86_401_000));
    assert_eq!(metadata::parse_http_date("2 Jan 1970 00:00:01 GMT"), Some(86_401_000));
    for invalid_date in ["", "2 Jan 1970 00:00:01 CET", "32 Jan 1970 00:00:01 GMT", "é Jan 1 é GMT"]
    {
        assert_eq!(metadata::parse_http_date(invalid_date), None, "{invalid_date}");
    }
}
