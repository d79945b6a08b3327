//! `/nodes`: each GPU with its owner, load and health.

use super::jobs;
use crate::app::Viewer;
use crate::error::Result;
use crate::html::{self, action, badge, card, layout::Page, meter};
use crate::input::{Query, segment};
use crate::queries;
use axum::extract::Path;
use axum::response::Response;
use futures_util::future::join_all;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use yard_present::{text, view};
use yard_proto::v1;

const NODES_SHOWN: usize = 24;
const JOBS_MAX: usize = 200;
const DEADLINES: [(&str, &str); 4] = [
    ("", "Let them finish"),
    ("0s", "Requeue them now"),
    ("15m", "Requeue them in 15 minutes"),
    ("1h", "Requeue them in an hour"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeFilter {
    q: String,
    after: usize,
}

pub(super) async fn list(viewer: Viewer, Query(filter): Query<NodeFilter>) -> Result<Response> {
    viewer.client.prefer_leader().await?;
    let mut nodes = queries::nodes(&viewer).await?;
    let text = filter.q.trim().to_lowercase();
    nodes.retain(|node| {
        [&*node.name, &node.pool, &state(node), model(node)]
            .iter()
            .any(|it| it.to_lowercase().contains(&text))
    });
    let end = filter.after.saturating_add(NODES_SHOWN);
    let next = if end < nodes.len() { end.to_string() } else { String::new() };
    let nodes: Vec<_> = nodes.into_iter().skip(filter.after).take(NODES_SHOWN).collect();
    let requests: Vec<_> = nodes
        .iter()
        .map(|it| viewer.client.node(v1::GetNodeRequest { node: it.name.clone() }))
        .collect();
    let (details, jobs) = tokio::join!(join_all(requests), jobs_on(&viewer, &nodes));
    let body = html! {
        form #filters .filters action="nodes" role="search" {
            (html::input("Search", "q", &filter.q, "Name, pool, state or GPU model"))
            button { "Filter" }
        }
        @if nodes.is_empty() { (html::empty("No nodes match.")) }
        div.nodes {
            @for (node, details) in nodes.iter().zip(details) {
                @let details = details.unwrap_or_default();
                @let node = details.node.as_ref().unwrap_or(node);
                section.card id={ "node-" (node.name) } {
                    div.row { h2.grow { (html::node_link(&node.name)) } (badge(&state(node))) }
                    (summary(node, details.facts.as_ref(), &jobs))
                }
            }
        }
        (html::pager(&viewer.address, &next))
    };
    Ok(Page::new("Nodes", body).show(&viewer))
}

pub(super) async fn page(viewer: Viewer, Path(name): Path<String>) -> Result<Response> {
    viewer.client.prefer_leader().await?;
    let answer = viewer.client.node(v1::GetNodeRequest { node: name.clone() }).await?;
    let node = answer.node.clone().unwrap_or_default();
    let jobs = jobs_on(&viewer, std::slice::from_ref(&node)).await;
    let table = jobs::table(&viewer, &jobs, &answer.now.unwrap_or_default()).await;
    let object = format!("nodes/{}", segment(&name));
    let title = format!("node {name}");
    let fields = html! {
        (html::input("Reason", "reason", "", "Optional"))
        (html::select("Running jobs", "deadline", "", &DEADLINES))
    };
    let actions = html! {
        @if viewer.is_operator() {
            @if node.drain.is_some() || node.cordoned {
                (action(&object, &title, "Undrain", "The node accepts jobs again.", html! {}))
            }
            (action(&object, &title, "Drain", "The node accepts no new jobs.", fields))
        }
    };
    let body = html! {
        (card("Resources", summary(&node, answer.facts.as_ref(), &jobs)))
        @if !jobs.is_empty() { (card("Jobs", table)) }
        (card("Inventory", html! { pre { (view::node::details(answer).text) } }))
    };
    Ok(Page { subtitle: badge(&state(&node)), actions, ..Page::new(name, body) }.show(&viewer))
}

async fn jobs_on(viewer: &Viewer, nodes: &[v1::Node]) -> Vec<v1::Job> {
    let ids: BTreeSet<u64> = nodes.iter().flat_map(|node| node.job_ids.clone()).collect();
    let answers = join_all(
        ids.into_iter()
            .take(JOBS_MAX)
            .map(|job_id| viewer.client.job(v1::GetJobRequest { job_id })),
    )
    .await;
    answers.into_iter().filter_map(|answer| answer.ok()?.job).collect()
}

pub(super) fn state(node: &v1::Node) -> String {
    match node.conditions().next() {
        Some(v1::NodeCondition::Unwell) => "Unhealthy".into(),
        Some(v1::NodeCondition::Draining) if node.used.is_none_or(|it| it.cpu_milli == 0) => {
            "Drained".into()
        }
        Some(condition) => text::node_condition(condition.into()),
        None if node.gpus_bad > 0 || !node.health.is_empty() => "Degraded".into(),
        None => text::node_state(node.state),
    }
}

pub(super) fn reasons(node: &v1::Node) -> String {
    let given =
        node.drain.iter().map(|it| &*it.reason).chain(node.cordon.iter().map(|it| &*it.reason));
    let all = given
        .chain(node.health.iter().map(|it| &*it.why))
        .chain(node.held_back.iter().map(|it| &*it.reason));
    all.filter(|it| !it.is_empty()).collect::<Vec<_>>().join("; ")
}

fn model(node: &v1::Node) -> &str {
    node.gpus.first().map_or("", |gpu| &gpu.model)
}

fn holders<'a>(node: &'a v1::Node, gpu: &'a v1::GpuDevice) -> impl Iterator<Item = u64> {
    node.shares
        .iter()
        .chain(&node.spares)
        .filter(|it| it.gpu_uuids.contains(&gpu.uuid))
        .map(|it| it.job_id)
}

fn class(node: &v1::Node, gpu: &v1::GpuDevice) -> String {
    match holders(node, gpu).next() {
        _ if !gpu.healthy => "broken".into(),
        Some(job) => html::color(job as usize),
        None if gpu.parts_used > 0 => "taken".into(),
        None if gpu.held_back || !node.conditions.is_empty() => "closed".into(),
        None => "free".into(),
    }
}

/// A node with a square per GPU, in the color of its job.
pub(super) fn tile(node: &v1::Node, jobs: &[v1::Job]) -> Markup {
    let used = node.used.unwrap_or_default();
    let all = node.amounts.unwrap_or_default();
    html! {
        a.tile href={ "nodes/" (segment(&node.name)) } {
            span { (node.name) " " small.muted { (model(node)) } }
            span.gpus {
                @for gpu in &node.gpus {
                    @let job = jobs.iter().find(|job| holders(node, gpu).any(|id| id == job.id));
                    i.(class(node, gpu))
                        title=[job.map(|it| format!("{} ({})", it.name, it.owner))] {}
                }
            }
            @if node.gpus.is_empty() { (meter(used.cpu_milli as f64 / all.cpu_milli as f64)) }
        }
    }
}

fn summary(node: &v1::Node, facts: Option<&v1::NodeFacts>, jobs: &[v1::Job]) -> Markup {
    let used = node.used.unwrap_or_default();
    let all = node.amounts.unwrap_or_default();
    let share =
        |used: u64, all: u64, unit: fn(u64) -> String| html! { (unit(used)) " / " (unit(all)) };
    let rows = html! {
        @for (index, gpu) in node.gpus.iter().enumerate() {
            @let load = facts.iter().flat_map(|it| &it.gpus).find(|it| it.uuid == gpu.uuid);
            tr {
                td { i.(class(node, gpu)) {} " " (index) }
                td.wrap {
                    @for id in holders(node, gpu) {
                        @if let Some(job) = jobs.iter().find(|job| job.id == id) {
                            p { (jobs::name(job)) " " (job.owner) }
                        } @else { p { a href={ "jobs/" (id) } { "#" (id) } } }
                    }
                    @if holders(node, gpu).next().is_none() {
                        span.muted { @if gpu.parts_used > 0 { "In use" } @else { "Free" } }
                    }
                }
                td.num {
                    @if let Some(it) = load {
                        (it.busy_percent) "% · " (text::bytes(it.memory_used_bytes))
                        (meter(f64::from(it.busy_percent) / 100.0))
                    } @else { (text::NONE) }
                }
                td {
                    @if !gpu.healthy { (badge("Unhealthy")) }
                    @else if gpu.held_back { (badge("Drained")) }
                    @else { "OK" @if let Some(it) = load { " · " (it.temperature_c) " °C" } }
                }
            }
        }
    };
    html! {
        (html::facts(&[
            ("Pool", &super::pools::link(&node.pool)),
            ("GPU model", &model(node)),
            ("CPUs allocated", &share(used.cpu_milli, all.cpu_milli, text::cpus)),
            ("Memory allocated", &share(used.memory_bytes, all.memory_bytes, text::bytes)),
            ("Reason", &reasons(node)),
        ]))
        @if !node.gpus.is_empty() {
            (html::table("GPUs", &["GPU", "Job", ">Load", "Health"], rows))
        }
    }
}
