//! Each provider against a metadata service on loopback.

#[path = "../../tests/support/metadata_server.rs"]
mod server;

use super::*;
use crate::limits::METADATA_BYTES_MAX;
use server::*;

/// What is planned, as lines: kind, name, seconds until then, and what else is known.
async fn told(plugin: &mut Plugin, server: &MetadataServer) -> Result<Vec<String>, String> {
    let events = plugin.events(Metadata(server.address)).await.map_err(|why| why.to_string())?;
    let line = |event: PlannedEvent| {
        // To the ten: the machine of the test may be slow.
        let in_s = event.at_ms.saturating_sub(boot_ms()).div_ceil(10_000) * 10;
        let lasts = event.lasts_ms.map_or(String::new(), |ms| format!(" for {ms}"));
        let approval = event.approval.map_or(String::new(), |id| format!(" by {id}"));
        let shared = if event.is_shared { " shared" } else { "" };
        format!("{:?} {} in {in_s}{lasts}{approval}{shared}", event.kind, event.name)
    };
    Ok(events.into_iter().map(line).collect())
}

#[tokio::test]
async fn azure_tells_what_concerns_this_machine() {
    let events = azure_events(&[
        azure_event("Preempt", &["set_1"], "22:00:30", -1),
        azure_event("Terminate", &["set_10", "set_2"], "22:05:00", -1),
        azure_event("Redeploy", &["SET_1"], "22:10:00", -1),
        azure_event("Freeze", &["set_0", "set_1"], "22:15:00", 9),
        azure_event("Freeze", &["set_1"], "22:15:00", 0),
        azure_event("Reboot", &["set_1"], "", -1),
        azure_event("Polish", &["set_1"], "22:15:00", 1),
        "7".into(),
    ]);
    let server = MetadataServer::start(&[(AZURE_NAME, "set_1\n"), (AZURE_EVENTS, &events)]);
    let mut azure = Plugin::of(Provider::Azure);
    assert_eq!(
        told(&mut azure, &server).await.unwrap(),
        [
            "Gone Azure Preempt id-Preempt in 30",
            "Down Azure Redeploy id-Redeploy in 600 by id-Redeploy",
            "Freeze Azure Freeze id-Freeze in 900 for 9000 by id-Freeze shared",
            "Down Azure Reboot id-Reboot in 0",
        ]
    );
    server.put(AZURE_EVENTS, &azure_events(&[]));
    assert_eq!(told(&mut azure, &server).await, Ok(vec![]));
    assert_eq!(server.asked(&format!("GET {AZURE_NAME}")).len(), 1);
}

#[tokio::test]
async fn ec2_is_asked_with_a_token_which_is_renewed() {
    let server = MetadataServer::start(&[(EC2_TOKEN, "first")]);
    let mut ec2 = Plugin::of(Provider::Ec2);
    assert_eq!(told(&mut ec2, &server).await, Ok(vec![]));
    assert_eq!(server.asked("PUT").len(), 1);
    server.put(EC2_TOKEN, "second");
    assert!(told(&mut ec2, &server).await.unwrap_err().contains("401"));

    let rebalance = "/latest/meta-data/events/recommendations/rebalance";
    let scheduled = "/latest/meta-data/events/maintenance/scheduled";
    server.put(rebalance, r#"{"noticeTime": "2022-04-11T21:59:00Z"}"#);
    server.put(
        scheduled,
        r#"[{"NotBefore": "12 Apr 2022 22:00:00 GMT", "Code": "system-reboot", "EventId": "e-1",
             "State": "active"},
            {"NotBefore": "1 Apr 2022 09:00:43 GMT", "Code": "instance-stop",
             "State": "canceled"}]"#,
    );
    let reboot = "Down EC2 system-reboot e-1 in 86400";
    let both = ["AtRisk EC2 rebalance recommendation in 0", reboot];
    assert_eq!(told(&mut ec2, &server).await.unwrap(), both);
    // Nothing came of these.
    server.put(rebalance, r#"{"noticeTime": "2022-04-11T21:29:00Z"}"#);
    server.put(EC2_SPOT, r#"{"action": "terminate", "time": "2022-04-11T21:29:00Z"}"#);
    assert_eq!(told(&mut ec2, &server).await.unwrap(), [reboot]);

    server.put(scheduled, "<html>");
    for (action, kind) in [("terminate", "Gone"), ("stop", "Gone"), ("hibernate", "Down")] {
        let item = format!(r#"{{"action": "{action}", "time": "2022-04-11T22:02:00Z"}}"#);
        server.put(EC2_SPOT, &item);
        let expected = format!("{kind} EC2 spot {action} in 120");
        assert_eq!(told(&mut ec2, &server).await.unwrap(), [expected]);
    }
}

#[tokio::test]
async fn gcp_tells_of_maintenance_and_of_preemption() {
    let server = MetadataServer::start(&[(GCP_PREEMPTED, "FALSE"), (GCP_MAINTENANCE, "NONE")]);
    let mut gcp = Plugin::of(Provider::Gcp);
    assert_eq!(told(&mut gcp, &server).await, Ok(vec![]));
    for (what, kind) in [("MIGRATE", "Freeze"), ("TERMINATE", "Down")] {
        server.put(GCP_MAINTENANCE, &format!("{what}_ON_HOST_MAINTENANCE"));
        let expected = format!("{kind} GCP {what}_ON_HOST_MAINTENANCE in 0");
        assert_eq!(told(&mut gcp, &server).await.unwrap(), [expected]);
    }
    server.put(GCP_PREEMPTED, "TRUE");
    assert_eq!(told(&mut gcp, &server).await.unwrap(), ["Gone GCP preemption in 30"]);
}

#[tokio::test]
async fn an_answer_that_is_bad_large_or_late_is_no_answer() {
    let server = MetadataServer::start(&[(AZURE_NAME, "vm")]);
    let mut azure = Plugin::of(Provider::Azure);
    assert!(told(&mut azure, &server).await.unwrap_err().contains("404"));
    let padded = |len: usize| {
        let events = azure_events(&[]);
        " ".repeat(len - events.len()) + &events
    };
    for (text, why) in [
        ("{", "not valid JSON"),
        ("{}", "Events list is missing"),
        (&*padded(METADATA_BYTES_MAX + 1), "limit"),
    ] {
        server.put(AZURE_EVENTS, text);
        let error = told(&mut azure, &server).await.unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    server.put(AZURE_EVENTS, &padded(METADATA_BYTES_MAX));
    assert_eq!(told(&mut azure, &server).await, Ok(vec![]));
    server.put(AZURE_EVENTS, HANGS);
    assert_eq!(told(&mut azure, &server).await.unwrap_err(), "the metadata request timed out");
}

#[test]
fn dates_are_read_as_providers_write_them() {
    assert_eq!(metadata::read_date("Fri, 02 Jan 1970 00:00:01 GMT"), Some(86_401_000));
    assert_eq!(metadata::read_date("2 Jan 1970 00:00:01 GMT"), Some(86_401_000));
    for bad in ["", "2 Jan 1970 00:00:01 CET", "32 Jan 1970 00:00:01 GMT", "é Jan 1 é GMT"] {
        assert_eq!(metadata::read_date(bad), None, "{bad}");
    }
}
