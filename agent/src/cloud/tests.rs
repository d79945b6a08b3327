//! Tests each provider against a fake metadata service on loopback.

#[path = "../../tests/support/metadata_server.rs"]
mod server;

use super::*;
use crate::limits::METADATA_BYTES_MAX;
use server::*;

/// Polls once. Returns a line per event: kind, name, seconds until its start, and other details.
async fn poll_summary(
    source: &mut EventSource,
    server: &MetadataServer,
) -> Result<Vec<String>, String> {
    let events =
        source.events(MetadataService(server.address)).await.map_err(|error| error.to_string())?;
    let summarize = |event: PlannedEvent| {
        // Round up to ten seconds, in case the test machine is slow.
        let starts_in_s = event.at_ms.saturating_sub(boot_ms()).div_ceil(10_000) * 10;
        let duration =
            event.lasts_ms.map_or(String::new(), |duration_ms| format!(" for {duration_ms}"));
        let approval = event.approval.map_or(String::new(), |id| format!(" by {id}"));
        let shared_suffix = if event.is_shared { " shared" } else { "" };
        format!(
            "{:?} {} in {starts_in_s}{duration}{approval}{shared_suffix}",
            event.kind, event.name
        )
    };
    Ok(events.into_iter().map(summarize).collect())
}

#[tokio::test]
async fn azure_reports_only_events_that_affect_this_vm() {
    let unknown_duration = -1;
    let malformed_event = "7".to_string();
    let events = azure_events(&[
        azure_event("Preempt", &["set_1"], "22:00:30", unknown_duration),
        azure_event("Terminate", &["set_10", "set_2"], "22:05:00", unknown_duration),
        azure_event("Redeploy", &["SET_1"], "22:10:00", unknown_duration),
        azure_event("Freeze", &["set_0", "set_1"], "22:15:00", 9),
        azure_event("Freeze", &["set_1"], "22:15:00", 0),
        azure_event("Reboot", &["set_1"], "", unknown_duration),
        azure_event("Polish", &["set_1"], "22:15:00", 1),
        malformed_event,
    ]);
    let server = MetadataServer::start(&[(AZURE_NAME, "set_1\n"), (AZURE_EVENTS, &events)]);
    let mut azure = EventSource::new(Provider::Azure);
    assert_eq!(
        poll_summary(&mut azure, &server).await.unwrap(),
        [
            "Gone Azure Preempt id-Preempt in 30",
            "Down Azure Redeploy id-Redeploy in 600 by id-Redeploy",
            "Freeze Azure Freeze id-Freeze in 900 for 9000 by id-Freeze shared",
            "Down Azure Reboot id-Reboot in 0",
        ]
    );
    server.put(AZURE_EVENTS, &azure_events(&[]));
    assert_eq!(poll_summary(&mut azure, &server).await, Ok(vec![]));
    assert_eq!(server.requests(&format!("GET {AZURE_NAME}")).len(), 1);
}

#[tokio::test]
async fn ec2_renews_its_token_and_reports_current_events() {
    let server = MetadataServer::start(&[(EC2_TOKEN, "first")]);
    let mut ec2 = EventSource::new(Provider::Ec2);
    assert_eq!(poll_summary(&mut ec2, &server).await, Ok(vec![]));
    assert_eq!(server.requests("PUT").len(), 1);
    server.put(EC2_TOKEN, "second");
    assert!(poll_summary(&mut ec2, &server).await.unwrap_err().contains("401"));

    let rebalance_path = "/latest/meta-data/events/recommendations/rebalance";
    let scheduled_path = "/latest/meta-data/events/maintenance/scheduled";
    server.put(rebalance_path, r#"{"noticeTime": "2022-04-11T21:59:00Z"}"#);
    server.put(
        scheduled_path,
        r#"[{"NotBefore": "12 Apr 2022 22:00:00 GMT", "Code": "system-reboot", "EventId": "e-1",
             "State": "active"},
            {"NotBefore": "1 Apr 2022 09:00:43 GMT", "Code": "instance-stop",
             "State": "canceled"}]"#,
    );
    let reboot = "Down EC2 system-reboot e-1 in 86400";
    let both_events = ["AtRisk EC2 rebalance recommendation in 0", reboot];
    assert_eq!(poll_summary(&mut ec2, &server).await.unwrap(), both_events);
    // Notices expire 30 minutes after their timestamps.
    server.put(rebalance_path, r#"{"noticeTime": "2022-04-11T21:29:00Z"}"#);
    server.put(EC2_SPOT, r#"{"action": "terminate", "time": "2022-04-11T21:29:00Z"}"#);
    assert_eq!(poll_summary(&mut ec2, &server).await.unwrap(), [reboot]);

    server.put(scheduled_path, "<html>");
    for (action, kind) in [("terminate", "Gone"), ("stop", "Gone"), ("hibernate", "Down")] {
        let item = format!(r#"{{"action": "{action}", "time": "2022-04-11T22:02:00Z"}}"#);
        server.put(EC2_SPOT, &item);
        let expected = format!("{kind} EC2 spot {action} in 120");
        assert_eq!(poll_summary(&mut ec2, &server).await.unwrap(), [expected]);
    }
}

#[tokio::test]
async fn gcp_reports_maintenance_and_preemption() {
    let server = MetadataServer::start(&[(GCP_PREEMPTED, "FALSE"), (GCP_MAINTENANCE, "NONE")]);
    let mut gcp = EventSource::new(Provider::Gcp);
    assert_eq!(poll_summary(&mut gcp, &server).await, Ok(vec![]));
    for (action, kind) in [("MIGRATE", "Freeze"), ("TERMINATE", "Down")] {
        server.put(GCP_MAINTENANCE, &format!("{action}_ON_HOST_MAINTENANCE"));
        let expected = format!("{kind} GCP {action}_ON_HOST_MAINTENANCE in 0");
        assert_eq!(poll_summary(&mut gcp, &server).await.unwrap(), [expected]);
    }
    server.put(GCP_PREEMPTED, "TRUE");
    assert_eq!(poll_summary(&mut gcp, &server).await.unwrap(), ["Gone GCP preemption in 30"]);
}

#[tokio::test]
async fn invalid_oversized_and_late_responses_are_errors() {
    let server = MetadataServer::start(&[(AZURE_NAME, "vm")]);
    let mut azure = EventSource::new(Provider::Azure);
    assert!(poll_summary(&mut azure, &server).await.unwrap_err().contains("404"));
    let padded_to = |len: usize| {
        let events = azure_events(&[]);
        " ".repeat(len - events.len()) + &events
    };
    for (text, expected) in [
        ("{", "not valid JSON"),
        ("{}", "Events list is missing"),
        (&*padded_to(METADATA_BYTES_MAX + 1), "limit"),
    ] {
        server.put(AZURE_EVENTS, text);
        let error = poll_summary(&mut azure, &server).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    server.put(AZURE_EVENTS, &padded_to(METADATA_BYTES_MAX));
    assert_eq!(poll_summary(&mut azure, &server).await, Ok(vec![]));
    server.put(AZURE_EVENTS, HANGS);
    assert_eq!(
        poll_summary(&mut azure, &server).await.unwrap_err(),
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
