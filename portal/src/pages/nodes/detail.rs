//! `/nodes/NAME`: the jobs, load and health of each GPU, and the node's reservations and incidents.

use super::{
    condition_reasons, format_allocation, gpu_class, gpu_model, inventory, job_ids_on_gpu,
    state_label,
};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, action_button, badge, card, layout::Page, meter};
use crate::input::encode_segment;
use crate::pages::{admin, jobs};
use axum::extract::Path;
use axum::response::Response;
use futures_util::future::join_all;
use maud::{Markup, html};
use yard_present::{text, view};
use yard_proto::v1;

const JOBS_SHOWN_MAX: usize = 64;
const DRAIN_DEADLINE_OPTIONS: [(&str, &str); 4] = [
    ("", "Let them finish"),
    ("0s", "Requeue them now"),
    ("15m", "Requeue them in 15 minutes"),
    ("1h", "Requeue them in an hour"),
];

pub(in crate::pages) async fn page(
    viewer: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    // Only the leader has the node's current load.
    viewer.client.prefer_leader().await?;
    let (details, scheduling) = tokio::try_join!(
        viewer.client.node(v1::GetNodeRequest { node: name.clone() }),
        viewer.client.scheduling(v1::GetSchedulingRequest {})
    )?;
    let node = details.node.clone().unwrap_or_default();
    viewer.add_warnings(warnings(&details, &node));
    let jobs = fetch_jobs(&viewer, &node).await;
    let job_table = jobs::job_table(&viewer, &jobs, &details.now.unwrap_or_default()).await;
    let mut reservations = scheduling.reservations;
    reservations.retain(|reservation| reservation.nodes.contains(&name));
    reservations.sort_by_key(|reservation| reservation.from_wall_ms);
    let body = html! {
        (card("Resources", resource_summary(&node, details.facts.as_ref(), &jobs)))
        @if !node.health.is_empty() { (card("Health", health_table(&node))) }
        @if !reservations.is_empty() { (card("Reservations", reservation_table(&reservations))) }
        @if !jobs.is_empty() { (card("Jobs", job_table)) }
        @if !node.incidents.is_empty() { (card("Incidents", incident_table(&node))) }
        (inventory::render(&node, &details))
    };
    let subtitle = html! {
        (badge(&state_label(&node)))
        @if reservations.iter().any(|reservation| reservation.active) { (badge("Reserved")) }
    };
    let actions = html! { @if viewer.is_operator() { (drain_buttons(&node)) } };
    Ok(Page { subtitle, actions, ..Page::new(name, body) }.respond(&viewer))
}

fn drain_buttons(node: &v1::Node) -> Markup {
    let url = format!("nodes/{}", encode_segment(&node.name));
    let object_name = format!("node {}", node.name);
    let reason = node.drain.as_ref().map_or("", |drain| &drain.reason);
    let drain_fields = html! {
        (html::input("Reason", "reason", reason, "Optional"))
        (html::select("Running jobs", "deadline", "", &DRAIN_DEADLINE_OPTIONS))
    };
    html! {
        @if node.drain.is_some() || node.cordoned {
            @let effect = "The node accepts jobs again.";
            (action_button(&url, &object_name, "Undrain", effect, html! {}))
        }
        @let effect = "The node accepts no new jobs.";
        (action_button(&url, &object_name, "Drain", effect, drain_fields))
    }
}

/// The page's warnings: the node's drain and notice, and its problems other than health conditions.
fn warnings(details: &v1::GetNodeResponse, node: &v1::Node) -> Vec<String> {
    // A banner capitalizes its first word, which must therefore not be the node's name.
    let with_noun = |text: &String| {
        if text.starts_with(&format!("{} ", node.name)) {
            format!("node {text}")
        } else {
            text.clone()
        }
    };
    let mut warnings =
        Vec::from_iter(details.warnings.iter().chain(&details.leaving).map(with_noun));
    warnings.extend(view::node::describe_shortage(node).map(|text| format!("the node {text}")));
    let unsaved_data = details.machine.as_ref().and_then(view::vm::unsaved_data_problem);
    warnings.extend(unsaved_data.map(|(problem, fix)| format!("{problem}; {fix}")));
    if let Some(facts) = &details.facts {
        warnings.extend(facts.stuck.iter().map(|v1::StuckProcesses { job_id, text, .. }| {
            format!("processes of job {job_id} were killed, but have not exited: {text}")
        }));
        warnings.extend(facts.late.iter().map(|v1::LateOutput { job_id, text, .. }| {
            format!("the logs of job {job_id} are not being delivered: {text}")
        }));
    }
    warnings
}

/// The newest jobs that have an allocation on the node. Jobs that cannot be fetched are omitted.
async fn fetch_jobs(viewer: &AuthenticatedUser, node: &v1::Node) -> Vec<v1::Job> {
    let job_count = node.job_ids.len();
    if job_count > JOBS_SHOWN_MAX {
        viewer.add_warnings([format!("{JOBS_SHOWN_MAX} of the node's {job_count} jobs are shown")]);
    }
    let job_ids = node.job_ids.iter().rev().take(JOBS_SHOWN_MAX);
    let calls: Vec<_> =
        job_ids.map(|&job_id| viewer.client.job(v1::GetJobRequest { job_id })).collect();
    join_all(calls).await.into_iter().filter_map(|result| result.ok()?.job).collect()
}

fn resource_summary(
    node: &v1::Node,
    node_facts: Option<&v1::NodeFacts>,
    jobs: &[v1::Job],
) -> Markup {
    let used = node.used.unwrap_or_default();
    let capacity = node.amounts.unwrap_or_default();
    let cpus = format_allocation(used.cpu_milli, capacity.cpu_milli, text::cpus);
    let memory = format_allocation(used.memory_bytes, capacity.memory_bytes, text::bytes);
    let disk = format_allocation(used.disk_bytes, capacity.disk_bytes, text::bytes);
    let leftover_job_ids = node.leftovers.iter().map(|leftover| leftover.job_id);
    html! {
        (html::description_list(&[
            ("Pool", &admin::pool_link(&node.pool)),
            ("GPU model", &gpu_model(node)),
            ("CPUs allocated", &cpus),
            ("Memory allocated", &memory),
            ("Disk allocated", &disk),
            ("Reason", &condition_reasons(node)),
            ("Hot spare of", &job_links(node.spares.iter().map(|spare| spare.job_id))),
            ("Kept for the restart of", &job_links(node.reserved_for_job_ids.iter().copied())),
            ("Resources not yet released by", &job_links(leftover_job_ids)),
        ]))
        @if !node.gpus.is_empty() { (gpu_table(node, node_facts, jobs)) }
    }
}

fn gpu_table(node: &v1::Node, node_facts: Option<&v1::NodeFacts>, jobs: &[v1::Job]) -> Markup {
    let rows = html! {
        @for (index, gpu) in node.gpus.iter().enumerate() {
            @let load = node_facts
                .iter()
                .flat_map(|facts| &facts.gpus)
                .find(|load| load.uuid == gpu.uuid);
            tr {
                td { i.(gpu_class(node, gpu)) {} " " (index) }
                td.wrap {
                    @for job_id in job_ids_on_gpu(node, gpu) {
                        @if let Some(job) = jobs.iter().find(|job| job.id == job_id) {
                            p { (jobs::job_link(job)) " " (job.owner) }
                        } @else { p { a href={ "jobs/" (job_id) } { "#" (job_id) } } }
                    }
                    @if job_ids_on_gpu(node, gpu).next().is_none() {
                        span.muted { @if gpu.parts_used > 0 { "In use" } @else { "Free" } }
                    }
                }
                td.num {
                    @if let Some(load) = load {
                        (load.busy_percent) "% · " (text::bytes(load.memory_used_bytes))
                        (meter(f64::from(load.busy_percent) / 100.0))
                    } @else { (text::NONE) }
                }
                td {
                    @if !gpu.healthy { (badge("Unhealthy")) }
                    @else if gpu.held_back { (badge("Drained")) }
                    @else { "OK" @if let Some(load) = load { " · " (load.temperature_c) " °C" } }
                }
            }
        }
    };
    // A leading `>` right-aligns a title.
    html! { div.compact { (html::table("GPUs", &["GPU", "Job", ">Load", "Health"], rows)) } }
}

fn job_links(job_ids: impl Iterator<Item = u64>) -> Markup {
    let unknown_name = "";
    html! { @for job_id in job_ids { (jobs::link_with_name(job_id, unknown_name)) " " } }
}

fn health_table(node: &v1::Node) -> Markup {
    let rows = html! {
        @for condition in &node.health {
            @let gpu_index = node.gpus.iter().position(|gpu| gpu.uuid == condition.gpu);
            tr {
                td {
                    @if condition.since_wall_ms > 0 { (html::timestamp(condition.since_wall_ms)) }
                    @else { (text::NONE) }
                }
                td { (text::condition_kind(condition.kind)) }
                td.wrap { (html::with_inline_code(&condition.why)) }
                td { (gpu_index.map_or(condition.gpu.clone(), |index| index.to_string())) }
                td.wrap {
                    @match condition.bars() {
                        v1::Bars::Gpu => "No new jobs on this GPU",
                        v1::Bars::Node => "No new jobs",
                        v1::Bars::Nothing | v1::Bars::Unspecified => "None",
                    }
                    @if condition.until_boot { ", until the node reboots" }
                }
            }
        }
    };
    html::table("Health conditions", &["Since", "Condition", "Cause", "GPU", "Effect"], rows)
}

fn reservation_table(reservations: &[v1::Reservation]) -> Markup {
    let rows = html! {
        @for reservation in reservations {
            tr {
                td {
                    // The name is empty if the viewer may not see the reservation's workspace.
                    @if reservation.name.is_empty() { "Another workspace" } @else {
                        (html::link("reservations", &reservation.name))
                        span.muted { " / " (reservation.workspace) }
                    }
                }
                td { (badge(if reservation.active { "Active" } else { "Planned" })) }
                td { (html::timestamp(reservation.from_wall_ms)) }
                td { (html::timestamp(reservation.until_wall_ms)) }
                td.num { (reservation.later_from_wall_ms.len()) }
                td.wrap { (job_links(reservation.conflicting_job_ids.iter().copied())) }
            }
        }
    };
    let titles = ["Reservation", "State", "From", "Until", ">Repeats", "Jobs that it stops"];
    html::table("Reservations", &titles, rows)
}

/// A node's incidents, newest first.
fn incident_table(node: &v1::Node) -> Markup {
    let rows = html! {
        @for incident in node.incidents.iter().rev() {
            tr {
                td { (html::timestamp(incident.at_wall_ms)) }
                td.wrap { (view::incident::describe(incident)) }
                td {
                    @if let Some(job_id) = incident.job_id {
                        a href={ "jobs/" (job_id) } { "#" (job_id) }
                    } @else { (text::NONE) }
                }
            }
        }
    };
    html::table("Incidents", &["Time", "Incident", "Job"], rows)
}
