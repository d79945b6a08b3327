//! `/cluster`: the health of the coordinators, the replication of their data, and the services.

use super::parts::{colored_badge, link_list};
use super::pool_link;
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, card, empty_state, stat_card, with_inline_code};
use axum::response::Response;
use maud::{Markup, html};
use std::time::Duration;
use yard_client::ClientError;
use yard_present::text;
use yard_present::view::doctor::{self, Finding, finding};
use yard_present::view::{access, replication};
use yard_proto::v1;

/// How long the first load of the page waits for the replication survey, which is slow in a large
/// cluster. When the open page polls for an update, it waits without this limit.
const SURVEY_WAIT_MAX: Duration = Duration::from_millis(120);

/// The data for a part of the page. It is missing if the user may not see it, or if its call fails
/// or is too slow.
enum Part<T> {
    Loaded(T),
    /// Why the part is missing.
    Missing(String),
}

impl<T> Part<T> {
    fn new(result: std::result::Result<T, ClientError>) -> Part<T> {
        result.map_or_else(|error| Part::Missing(format!("Cannot check: {error}")), Part::Loaded)
    }

    fn render(&self, render: impl Fn(&T) -> Markup) -> Markup {
        match self {
            Part::Loaded(value) => render(value),
            Part::Missing(reason) => empty_state(reason),
        }
    }
}

pub(super) async fn page(viewer: AuthenticatedUser) -> Result<Response> {
    let (status, replication, services) = tokio::join!(
        viewer.client.status(v1::StatusRequest { brief: false }),
        fetch_replication(&viewer),
        fetch_services(&viewer),
    );
    let status = status?;
    let mut findings = status_findings(&status);
    if let Part::Loaded(replication) = &replication {
        findings.extend(replication::findings(replication));
    }
    if let Part::Loaded(services) = &services {
        findings.extend(services.iter().flat_map(service_findings));
    }
    let problems = html! {
        @if findings.is_empty() { (empty_state("Nothing needs attention.")) }
        ul.problems {
            @for Finding { problem, fix } in &findings {
                li { div { (with_inline_code(problem)) p.muted { (with_inline_code(fix)) } } }
            }
        }
    };
    let body = html! {
        (render_stats(&status))
        (card("Needs attention", problems))
        (card("Coordinators", render_coordinators(&status)))
        (card("Replication", replication.render(render_replication)))
        (card("Services", services.render(|services| render_services(services))))
    };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { refresh_interval, ..Page::new("Cluster", body) }.respond(&viewer))
}

async fn fetch_replication(viewer: &AuthenticatedUser) -> Part<v1::ReplicationStatusResponse> {
    if !Access::CLUSTER_VIEWER.allows(&viewer.user.grants) {
        return Part::Missing("You need a role in the whole cluster to see this.".into());
    }
    let survey = viewer.client.replication_status(v1::ReplicationStatusRequest::default());
    // Only an open page that polls for an update sends the version of its content.
    let is_poll = viewer.page_version.is_some();
    if is_poll {
        return Part::new(survey.await);
    }
    let result = tokio::time::timeout(SURVEY_WAIT_MAX, survey).await;
    result.map_or(Part::Missing("Counting the copies…".into()), Part::new)
}

async fn fetch_services(viewer: &AuthenticatedUser) -> Part<Vec<v1::Service>> {
    if !viewer.is_operator() {
        return Part::Missing(
            "You need the role operator in the whole cluster to see this.".into(),
        );
    }
    let response = viewer.client.services(v1::ListServicesRequest {}).await;
    Part::new(response.map(|response| response.services))
}

fn status_findings(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = doctor::coordinator_findings(status);
    findings.extend(status.alarms.iter().map(doctor::finding_from_alarm));
    findings.extend(doctor::cluster_findings(status, yard_sdk::now_wall_ms()));
    findings.extend(doctor::version_mismatch_finding(&status.members));
    findings
}

fn service_findings(service: &v1::Service) -> Vec<Finding> {
    let name = &service.name;
    let mut findings = Vec::new();
    if service.active.is_none() && !service.pools.is_empty() {
        let problem = format!("provider {name} is not connected, so no VM is created or deleted");
        findings.push(finding(problem, "start `yard provider` for this service"));
    }
    if service.active.is_none() && service.kind() == v1::ServiceKind::Portal {
        let problem = format!("portal {name} is not connected, so no notification is sent");
        findings.push(finding(problem, "start `yard portal` for this service"));
    }
    if !service.unknown_machines.is_empty() {
        let vms = access::abbreviated_list(service.unknown_machines.iter());
        let problem = format!("provider {name} has unknown VMs: {vms}");
        findings.push(finding(problem, "see `yard explain Y3011`"));
    }
    findings
}

fn is_reachable(member: &v1::Member) -> bool {
    let unreachable_reason = &member.unreachable;
    unreachable_reason.is_empty()
}

fn render_stats(status: &v1::StatusResponse) -> Markup {
    let counts = status.counts.unwrap_or_default();
    let reachable_count = status.members.iter().filter(|member| is_reachable(member)).count();
    let coordinators = html! { (reachable_count) small { " / " (status.members.len()) } };
    let nodes = html! { (counts.nodes_up) small { " / " (counts.nodes) } };
    let leader = status.leader.map_or("no leader".into(), |leader| {
        format!("coordinator {} is the leader", leader.member_id)
    });
    let feature_level = format!("feature level {}", status.feature_level);
    let free_gpus = format!("{} of {} GPUs free", counts.gpus_free, counts.gpus);
    html! {
        div.stats {
            (stat_card("Coordinators up", coordinators, leader))
            (stat_card("Nodes up", nodes, free_gpus))
            (stat_card("Unfinished jobs", counts.jobs_live, "in all workspaces"))
            (stat_card("Version", &status.version, feature_level))
        }
    }
}

fn render_coordinators(status: &v1::StatusResponse) -> Markup {
    let now_wall_ms = status.now.unwrap_or_default().wall_ms;
    let or_dash = |text: Option<String>| text.unwrap_or(text::NONE.into());
    let time_until = |wall_ms: u64| text::duration(wall_ms.saturating_sub(now_wall_ms));
    let rows = html! {
        @for member in &status.members { tr {
            td { (member.id) }
            td {
                @if !is_reachable(member) { (colored_badge("bad", "Unreachable")) }
                @else if member.leaves { (colored_badge("warn", "Leaving")) }
                @else { (colored_badge("good", "Up")) }
            }
            td { (text::member_role(member.role)) }
            td { (member.address) }
            td.num { (or_dash(member.lag_entries.map(|count| count.to_string()))) }
            td.num { (or_dash(member.flush_p99_us.map(|us| format!("{:.1} ms", us as f64 / 1e3)))) }
            td.num { (or_dash(member.certificate_expires_wall_ms.map(time_until))) }
            td { (member.version) }
        } }
    };
    // A leading `>` right-aligns a title.
    let titles = [
        "Coordinator",
        "State",
        "Role",
        "Address",
        ">Entries behind",
        ">Log write, p99",
        ">Certificate expires in",
        "Version",
    ];
    html::table("Coordinators", &titles, rows)
}

fn render_replication(status: &v1::ReplicationStatusResponse) -> Markup {
    let cell = |affected: &Option<v1::AffectedData>, class| {
        let affected = affected.as_ref().filter(|affected| affected.items > 0);
        html! {
            td.num title=[affected.map(replication::describe_affected_secrets_and_jobs)] {
                @match affected {
                    Some(affected) => (colored_badge(class, &affected.items.to_string())),
                    None => "0",
                }
            }
        }
    };
    let rows = html! {
        @for kind in &status.kinds { tr {
            td { (kind.name) }
            td.num { (kind.items) }
            (cell(&kind.under_replicated, "warn"))
            (cell(&kind.unavailable, "bad"))
            (cell(&kind.lost, "bad"))
        } }
    };
    let titles = ["Data", ">Items", ">Under-replicated", ">Unavailable", ">Lost"];
    html! {
        (html::table("Replication", &titles, rows))
        @if let Some(uncopied) = status.uncopied.as_ref().filter(|affected| affected.jobs > 0) {
            p.muted {
                "No coordinator has a copy of some outputs of "
                // Outputs belong to jobs, so this lists no secrets.
                (replication::describe_affected_secrets_and_jobs(uncopied))
                ": they are empty, lost, or not copied yet."
            }
        }
    }
}

fn render_services(services: &[v1::Service]) -> Markup {
    let rows = html! {
        @for service in services {
            @let instance = service.active.clone().unwrap_or_default();
            tr {
                td { (service.name) }
                td {
                    @if service.active.is_some() { (colored_badge("good", "Active")) }
                    @else { (colored_badge("bad", "Down")) }
                }
                td {
                    @match service.kind() {
                        v1::ServiceKind::Provider => "Provider",
                        v1::ServiceKind::Portal => "Portal",
                        v1::ServiceKind::Unspecified => (text::NONE),
                    }
                }
                td { (instance.host) }
                td { (instance.version) }
                td.num { (service.standby.len()) }
                td.num { (service.machines) }
                td.wrap { (link_list(&service.pools, pool_link)) }
            }
        }
    };
    let titles = ["Service", "State", "Kind", "Host", "Version", ">Standby", ">VMs", "Pools"];
    html! {
        @if services.is_empty() { (empty_state("There is no provider and no shared portal.")) }
        @else { (html::table("Services", &titles, rows)) }
    }
}
