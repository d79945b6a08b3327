//! `/`: GPUs in use, the queue, and what needs attention.

use super::{jobs, nodes};
use crate::app::Viewer;
use crate::error::Result;
use crate::html::layout::Page;
use crate::html::{self, card, empty, link, prose, stat};
use crate::queries::{self, DAY_MS, Jobs};
use axum::response::Response;
use maud::{Markup, html};
use yard_present::view::{doctor, managed_pool};
use yard_present::{text, view};
use yard_proto::v1;

const JOBS_SHOWN: usize = 6;
const JOBS_COUNTED: u32 = 200;
const FAILURES_SHOWN: u32 = 3;
const PROBLEMS_SHOWN: usize = 8;
const NODES_SHOWN: u32 = 48;

pub(super) async fn page(viewer: Viewer) -> Result<Response> {
    if viewer.user.grants.is_empty() {
        let body = empty("You have no role in any workspace. Ask an admin for one.");
        return Ok(Page::new("Overview", body).show(&viewer));
    }
    let queued =
        v1::ListJobsRequest { newest_first: false, ..queries::in_states("queued", JOBS_COUNTED)? };
    let failed = v1::ListJobsRequest {
        history: false,
        ended_within_ms: Some(DAY_MS),
        ..queries::in_states("failed", FAILURES_SHOWN)?
    };
    let (nodes, pools, running, queued, failed, status) = tokio::try_join!(
        queries::nodes(&viewer),
        queries::pools(&viewer),
        queries::jobs(&viewer, queries::in_states(jobs::ACTIVE, JOBS_COUNTED)?),
        queries::jobs(&viewer, queued),
        queries::jobs(&viewer, failed),
        async { Ok(viewer.client.status(v1::StatusRequest { brief: true }).await?) },
    )?;
    let page = Some(v1::Page { size: NODES_SHOWN, ..Default::default() });
    let shown = viewer
        .client
        .nodes(v1::ListNodesRequest { page, shares: true, ..Default::default() })
        .await?
        .nodes;
    let map = map(&shown, nodes.len(), &running.jobs);
    let mut problems = cluster_problems(&status, &nodes, &pools);
    let stalled = running.jobs.iter().filter(|job| job.silent_attempts > 0);
    problems.extend(stalled.chain(&failed.jobs).map(|job| {
        let state = if job.ended.is_some() { "Failed" } else { "Stalled" };
        problem(
            state,
            jobs::name(job),
            &format!("{} · {}", view::job::why(job, Some(&failed.now)), job.owner),
        )
    }));
    let attention = html! {
        @if problems.is_empty() { (empty("Nothing needs attention.")) }
        ul.problems { @for one in problems.iter().take(PROBLEMS_SHOWN) { (one) } }
        @if problems.len() > PROBLEMS_SHOWN {
            p.muted { (problems.len() - PROBLEMS_SHOWN) " more are on the other pages." }
        }
    };
    let (running_list, queued_list) =
        tokio::join!(list(&viewer, &running, jobs::ACTIVE), list(&viewer, &queued, "queued"));
    let body = html! {
        (stats(&nodes, &running, &queued))
        div.split { (card("Allocation", map)) (card("Needs attention", attention)) }
        (card("Running", running_list))
        (card("Queue", queued_list))
    };
    Ok(Page::new("Overview", body).show(&viewer))
}

fn stats(nodes: &[v1::Node], running: &Jobs, queued: &Jobs) -> Markup {
    let up = || nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    let gpus = || up().flat_map(|node| &node.gpus);
    let cpus = |of: fn(&v1::Node) -> Option<v1::ResourceAmounts>| {
        up().filter_map(of).map(|it| it.cpu_milli).sum::<u64>() as f64 / 1e3
    };
    let (label, used, all) = match gpus().count() {
        0 => ("CPUs in use", cpus(|it| it.used), cpus(|it| it.amounts)),
        all => ("GPUs in use", gpus().filter(|it| it.parts_used > 0).count() as f64, all as f64),
    };
    let count = |list: &Jobs| {
        format!(
            "{}{}",
            list.jobs.len(),
            if list.jobs.len() < JOBS_COUNTED as usize { "" } else { "+" }
        )
    };
    let oldest =
        queued.jobs.first().map(|job| format!("oldest: {}", view::job::age(job, &queued.now)));
    let open = up().filter(|node| node.conditions.is_empty()).count();
    let busy = up().filter(|node| node.used.is_some_and(|it| it.cpu_milli > 0)).count() as u64;
    let ratio = |part: f64, whole: f64| html! { (part) small { " / " (whole) } };
    html! {
        div.stats {
            (stat(label, ratio(used, all), html::meter(used / all)))
            (stat("Running jobs", count(running), text::count(busy, "busy node")))
            (stat("Queued jobs", count(queued), oldest.unwrap_or("no waiting".into())))
            (stat("Nodes", ratio(open as f64, nodes.len() as f64), "accept new jobs"))
        }
    }
}

fn map(nodes: &[v1::Node], count: usize, running: &[v1::Job]) -> Markup {
    let with_gpus = running.iter().filter(|job| job.gpu_parts > 0);
    html! {
        @if nodes.is_empty() { (empty("No nodes yet. Add one with `yard node invite`.")) }
        div.map { @for node in nodes { (nodes::tile(node, running)) } }
        div.legend {
            @for job in with_gpus.take(html::COLORS) {
                span.(html::color(job.id as usize)) { (job.name) }
            }
            @if count > nodes.len() { (link("nodes", format!("All {count} nodes"))) }
        }
    }
}

async fn list(viewer: &Viewer, all: &Jobs, states: &str) -> Markup {
    let table = jobs::table(viewer, &all.jobs[..all.jobs.len().min(JOBS_SHOWN)], &all.now).await;
    html! {
        @if all.jobs.is_empty() { (empty("No jobs.")) } @else { (table) }
        @if all.jobs.len() > JOBS_SHOWN { (link(&format!("jobs?state={states}"), "Show all")) }
    }
}

fn problem(state: &str, subject: Markup, detail: &str) -> Markup {
    html! { li { div { (subject) p.muted { (prose(detail)) } } (html::badge(state)) } }
}

fn cluster_problems(
    status: &v1::StatusResponse,
    nodes: &[v1::Node],
    pools: &[v1::Pool],
) -> Vec<Markup> {
    let alarms = status.alarms.iter().map(doctor::of_alarm);
    let mut all: Vec<_> = alarms.map(|it| problem("Alarm", prose(&it.problem), &it.fix)).collect();
    for pool in pools {
        for (cause, _) in pool.managed.iter().flat_map(|it| managed_pool::obstacles(&pool.name, it))
        {
            all.push(problem("Pool", super::pools::link(&pool.name), &cause));
        }
    }
    for node in nodes
        .iter()
        .filter(|it| !it.conditions.is_empty() || !it.health.is_empty() || it.gpus_bad > 0)
    {
        all.push(problem(&nodes::state(node), html::node_link(&node.name), &nodes::reasons(node)));
    }
    all
}
