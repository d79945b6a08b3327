//! `/nodes` and `/nodes/NAME`: the nodes, and the jobs, load and health of each GPU.

use super::jobs;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, action_button, badge, card, layout::Page, meter};
use crate::input::{Query, encode_segment};
use crate::queries;
use axum::extract::Path;
use axum::response::Response;
use futures_util::future::join_all;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_present::{text, view};
use yard_proto::v1;

const NODES_PER_PAGE: usize = 24;
/// The most jobs that are fetched to show their names and owners.
const FETCHED_JOBS_MAX: usize = 200;
const SORT_OPTIONS: [(&str, &str); 2] = [("", "Default"), ("incidents", "Most incidents first")];
const DRAIN_DEADLINE_OPTIONS: [(&str, &str); 4] = [
    ("", "Let them finish"),
    ("0s", "Requeue them now"),
    ("15m", "Requeue them in 15 minutes"),
    ("1h", "Requeue them in an hour"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeFilter {
    #[serde(rename = "q")]
    search_text: String,
    /// `incidents` puts the nodes with the most incidents first.
    sort: String,
    /// The number of nodes on earlier pages.
    #[serde(rename = "after")]
    offset: usize,
}

pub(super) async fn list_page(
    viewer: AuthenticatedUser,
    Query(filter): Query<NodeFilter>,
) -> Result<Response> {
    // Only the leader has the nodes' current load.
    viewer.client.prefer_leader().await?;
    let mut nodes = queries::nodes(&viewer).await?;
    let search_text = filter.search_text.trim().to_lowercase();
    nodes.retain(|node| {
        [&*node.name, &node.pool, &state_label(node), gpu_model(node)]
            .iter()
            .any(|field| field.to_lowercase().contains(&search_text))
    });
    if filter.sort == "incidents" {
        view::incident::sort_worst_first(&mut nodes);
    }
    let page_end = filter.offset.saturating_add(NODES_PER_PAGE);
    let next_page_offset =
        if page_end < nodes.len() { page_end.to_string() } else { String::new() };
    let nodes: Vec<_> = nodes.into_iter().skip(filter.offset).take(NODES_PER_PAGE).collect();
    let requests: Vec<_> = nodes
        .iter()
        .map(|node| viewer.client.node(v1::GetNodeRequest { node: node.name.clone() }))
        .collect();
    let (responses, jobs) = tokio::join!(join_all(requests), fetch_jobs_on_nodes(&viewer, &nodes));
    let body = html! {
        form #filters .filters action="nodes" role="search" {
            (html::input("Search", "q", &filter.search_text, "Name, pool, state or GPU model"))
            (html::select("Order", "sort", &filter.sort, &SORT_OPTIONS))
            button { "Filter" }
        }
        @if nodes.is_empty() { (html::empty_state("No nodes match.")) }
        div.nodes {
            @for (node, response) in nodes.iter().zip(responses) {
                @let details = response.unwrap_or_default();
                @let node = details.node.as_ref().unwrap_or(node);
                section.card id={ "node-" (node.name) } {
                    div.row {
                        h2.grow { (html::node_link(&node.name)) }
                        (badge(&state_label(node)))
                    }
                    (resource_summary(node, details.facts.as_ref(), &jobs))
                }
            }
        }
        (html::pager(&viewer.relative_url, &next_page_offset))
    };
    Ok(Page::new("Nodes", body).respond(&viewer))
}

pub(super) async fn detail_page(
    viewer: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    viewer.client.prefer_leader().await?;
    let details = viewer.client.node(v1::GetNodeRequest { node: name.clone() }).await?;
    let node = details.node.clone().unwrap_or_default();
    let jobs = fetch_jobs_on_nodes(&viewer, std::slice::from_ref(&node)).await;
    let table = jobs::job_table(&viewer, &jobs, &details.now.unwrap_or_default()).await;
    let url = format!("nodes/{}", encode_segment(&name));
    let object_name = format!("node {name}");
    let drain_fields = html! {
        (html::input("Reason", "reason", "", "Optional"))
        (html::select("Running jobs", "deadline", "", &DRAIN_DEADLINE_OPTIONS))
    };
    let actions = html! {
        @if viewer.is_operator() {
            @if node.drain.is_some() || node.cordoned {
                @let effect = "The node accepts jobs again.";
                (action_button(&url, &object_name, "Undrain", effect, html! {}))
            }
            @let effect = "The node accepts no new jobs.";
            (action_button(&url, &object_name, "Drain", effect, drain_fields))
        }
    };
    let body = html! {
        (card("Resources", resource_summary(&node, details.facts.as_ref(), &jobs)))
        @if !jobs.is_empty() { (card("Jobs", table)) }
        @if !node.incidents.is_empty() { (card("Incidents", incident_table(&node))) }
        (card("Inventory", html! { pre { (view::node::details(details).text) } }))
    };
    Ok(Page { subtitle: badge(&state_label(&node)), actions, ..Page::new(name, body) }
        .respond(&viewer))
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

/// The jobs that have an allocation on these nodes. Jobs that cannot be fetched are omitted.
async fn fetch_jobs_on_nodes(viewer: &AuthenticatedUser, nodes: &[v1::Node]) -> Vec<v1::Job> {
    let job_ids: BTreeSet<u64> = nodes.iter().flat_map(|node| node.job_ids.clone()).collect();
    let results = join_all(
        job_ids
            .into_iter()
            .take(FETCHED_JOBS_MAX)
            .map(|job_id| viewer.client.job(v1::GetJobRequest { job_id })),
    )
    .await;
    results.into_iter().filter_map(|result| result.ok()?.job).collect()
}

pub(super) fn state_label(node: &v1::Node) -> String {
    match node.conditions().next() {
        Some(v1::NodeCondition::Unwell) => "Unhealthy".into(),
        Some(v1::NodeCondition::Draining) if node.used.is_none_or(|used| used.cpu_milli == 0) => {
            "Drained".into()
        }
        Some(condition) => text::node_condition(condition.into()),
        // `gpus_bad` is the number of unhealthy GPUs, and `health` lists the node's health
        // problems.
        None if node.gpus_bad > 0 || !node.health.is_empty() => "Degraded".into(),
        None => text::node_state(node.state),
    }
}

/// Why a node or some of its GPUs are drained, cordoned or unhealthy, on one line.
pub(super) fn condition_reasons(node: &v1::Node) -> String {
    let drain_reason = node.drain.iter().map(|drain| &*drain.reason);
    let cordon_reason = node.cordon.iter().map(|cordon| &*cordon.reason);
    let health_reasons = node.health.iter().map(|condition| &*condition.why);
    // `held_back` lists the GPUs that operators have drained.
    let gpu_drain_reasons = node.held_back.iter().map(|gpu| &*gpu.reason);
    let reasons = drain_reason.chain(cordon_reason).chain(health_reasons).chain(gpu_drain_reasons);
    reasons.filter(|reason| !reason.is_empty()).collect::<Vec<_>>().join("; ")
}

fn gpu_model(node: &v1::Node) -> &str {
    node.gpus.first().map_or("", |gpu| &gpu.model)
}

/// The ids of the jobs that use a GPU, or that reserve it on a spare node.
fn job_ids_on_gpu<'a>(node: &'a v1::Node, gpu: &'a v1::GpuDevice) -> impl Iterator<Item = u64> {
    // The API calls assignments `shares`.
    node.shares
        .iter()
        .chain(&node.spares)
        .filter(|assignment| assignment.gpu_uuids.contains(&gpu.uuid))
        .map(|assignment| assignment.job_id)
}

/// The CSS class of a GPU's square. A healthy GPU with a job gets the job's color; any other GPU
/// gets a class for its state.
fn gpu_class(node: &v1::Node, gpu: &v1::GpuDevice) -> String {
    match job_ids_on_gpu(node, gpu).next() {
        _ if !gpu.healthy => "broken".into(),
        Some(job_id) => html::color_class(job_id as usize),
        // `parts_used` is how much of the GPU is allocated, and `held_back` means that an operator
        // has drained it.
        None if gpu.parts_used > 0 => "taken".into(),
        None if gpu.held_back || !node.conditions.is_empty() => "closed".into(),
        None => "free".into(),
    }
}

/// A node's tile in the overview: a square for each GPU, in the color of its job. A node without
/// GPUs gets a CPU meter instead.
pub(super) fn overview_tile(node: &v1::Node, jobs: &[v1::Job]) -> Markup {
    let used = node.used.unwrap_or_default();
    let capacity = node.amounts.unwrap_or_default();
    html! {
        a.tile href={ "nodes/" (encode_segment(&node.name)) } {
            span { (node.name) " " small.muted { (gpu_model(node)) } }
            span.gpus {
                @for gpu in &node.gpus {
                    @let job =
                        jobs.iter().find(|job| job_ids_on_gpu(node, gpu).any(|id| id == job.id));
                    i.(gpu_class(node, gpu))
                        title=[job.map(|job| format!("{} ({})", job.name, job.owner))] {}
                }
            }
            @if node.gpus.is_empty() {
                (meter(used.cpu_milli as f64 / capacity.cpu_milli as f64))
            }
        }
    }
}

fn resource_summary(
    node: &v1::Node,
    node_facts: Option<&v1::NodeFacts>,
    jobs: &[v1::Job],
) -> Markup {
    let used = node.used.unwrap_or_default();
    let capacity = node.amounts.unwrap_or_default();
    let format_ratio = |used: u64, total: u64, format: fn(u64) -> String| {
        html! { (format(used)) " / " (format(total)) }
    };
    let allocated_cpus = format_ratio(used.cpu_milli, capacity.cpu_milli, text::cpus);
    let allocated_memory = format_ratio(used.memory_bytes, capacity.memory_bytes, text::bytes);
    let incident_count = match node.incidents.len() {
        0 => String::new(),
        count => count.to_string(),
    };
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
    html! {
        (html::description_list(&[
            ("Pool", &super::admin::pool_link(&node.pool)),
            ("GPU model", &gpu_model(node)),
            ("CPUs allocated", &allocated_cpus),
            ("Memory allocated", &allocated_memory),
            ("Reason", &condition_reasons(node)),
            ("Incidents in 28 days", &incident_count),
        ]))
        @if !node.gpus.is_empty() {
            (html::table("GPUs", &["GPU", "Job", ">Load", "Health"], rows))
        }
    }
}
