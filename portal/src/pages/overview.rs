//! `/`: the GPUs in use, the running and queued jobs, and the problems that need attention.

use super::admin::pool_link;
use super::{jobs, nodes};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::Page;
use crate::html::{self, card, empty_state, link, stat_card, with_inline_code};
use crate::queries::{self, DAY_MS, JobPage};
use axum::response::Response;
use maud::{Markup, html};
use yard_present::view::{doctor, managed_pool};
use yard_present::{text, view};
use yard_proto::v1;

const JOBS_SHOWN_MAX: usize = 6;
/// The limit on the running jobs that are fetched, and likewise on the queued ones. A count that
/// reaches it is shown with a `+`.
const JOBS_COUNTED_MAX: u32 = 200;
const FAILURES_SHOWN_MAX: usize = 3;
const PROBLEMS_SHOWN_MAX: usize = 8;
const NODES_SHOWN_MAX: u32 = 48;

pub(super) async fn page(viewer: AuthenticatedUser) -> Result<Response> {
    if viewer.user.grants.is_empty() {
        let body = empty_state("You have no role in any workspace. Ask an admin for one.");
        return Ok(Page::new("Overview", body).respond(&viewer));
    }
    let queued_request = v1::ListJobsRequest {
        newest_first: false,
        ..queries::jobs_in_states_request("queued", JOBS_COUNTED_MAX)?
    };
    let failed_request = v1::ListJobsRequest {
        // Leave out archived jobs.
        history: false,
        ended_within_ms: Some(DAY_MS),
        ..queries::jobs_in_states_request("failed", FAILURES_SHOWN_MAX as u32 + 1)?
    };
    let (nodes, pools, running_jobs, queued_jobs, failed_jobs, status) = tokio::try_join!(
        queries::nodes(&viewer),
        queries::pools(&viewer),
        queries::first_nonempty_job_page(
            &viewer,
            queries::jobs_in_states_request(jobs::ACTIVE_STATES, JOBS_COUNTED_MAX)?
        ),
        queries::first_nonempty_job_page(&viewer, queued_request),
        queries::first_nonempty_job_page(&viewer, failed_request),
        viewer.app.coordinator_check.status(&viewer.client),
    )?;
    // Assignments (`shares` in the API) are fetched only for the nodes that get a tile.
    let page = Some(v1::Page { size: NODES_SHOWN_MAX, ..Default::default() });
    let request = v1::ListNodesRequest { page, shares: true, ..Default::default() };
    let shown_nodes = viewer.client.nodes(request).await?.nodes;
    let node_tiles = render_node_tiles(&shown_nodes, nodes.len(), &running_jobs.jobs);
    let mut problems = cluster_problems(&status, &nodes, &pools);
    let stalled_jobs = running_jobs.jobs.iter().filter(|job| view::job::is_stalled(job));
    let shown_failures = failed_jobs.jobs.iter().take(FAILURES_SHOWN_MAX);
    problems.extend(stalled_jobs.chain(shown_failures).map(|job| {
        let stall_label = if job.hang.is_some() { "Hung" } else { "Stalled" };
        let state = if job.ended.is_some() { "Failed" } else { stall_label };
        let detail =
            format!("{} · {}", view::job::reason_cell(job, Some(&failed_jobs.now)), job.owner);
        problem_item(state, jobs::job_link(job), &detail)
    }));
    let problem_list = html! {
        @if problems.is_empty() { (empty_state("Nothing needs attention.")) }
        ul.problems { @for item in problems.iter().take(PROBLEMS_SHOWN_MAX) { (item) } }
        @if problems.len() > PROBLEMS_SHOWN_MAX {
            p.muted { (problems.len() - PROBLEMS_SHOWN_MAX) " more are on the other pages." }
        }
        @if failed_jobs.jobs.len() > FAILURES_SHOWN_MAX {
            (link("jobs?state=failed", "Show all failed jobs"))
        }
    };
    let (running_list, queued_list) = tokio::join!(
        render_job_list(&viewer, &running_jobs, jobs::ACTIVE_STATES),
        render_job_list(&viewer, &queued_jobs, "queued")
    );
    let body = html! {
        (render_stats(&nodes, &running_jobs, &queued_jobs))
        div.split { (card("Allocation", node_tiles)) (card("Needs attention", problem_list)) }
        (card("Running", running_list))
        (card("Queue", queued_list))
    };
    Ok(Page::new("Overview", body).respond(&viewer))
}

fn render_stats(nodes: &[v1::Node], running_jobs: &JobPage, queued_jobs: &JobPage) -> Markup {
    let up_nodes = || nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    let gpus = || up_nodes().flat_map(|node| &node.gpus);
    let total_cpus = |amounts_of: fn(&v1::Node) -> Option<v1::ResourceAmounts>| {
        up_nodes().filter_map(amounts_of).map(|amounts| amounts.cpu_milli).sum::<u64>() as f64 / 1e3
    };
    let gpu_count = gpus().count();
    let (usage_label, used_count, total_count) = if gpu_count == 0 {
        ("CPUs in use", total_cpus(|node| node.used), total_cpus(|node| node.amounts))
    } else {
        let used_gpu_count = gpus().filter(|gpu| gpu.parts_used > 0).count();
        ("GPUs in use", used_gpu_count as f64, gpu_count as f64)
    };
    let format_job_count = |job_page: &JobPage| {
        let count = job_page.jobs.len();
        format!("{count}{}", if count < JOBS_COUNTED_MAX as usize { "" } else { "+" })
    };
    let longest_wait = queued_jobs
        .jobs
        .first()
        .map(|job| format!("oldest: {}", view::job::age(job, &queued_jobs.now)));
    let schedulable_count = up_nodes().filter(|node| node.conditions.is_empty()).count();
    let busy_count =
        up_nodes().filter(|node| node.used.is_some_and(|used| used.cpu_milli > 0)).count() as u64;
    let render_ratio = |part: f64, whole: f64| html! { (part) small { " / " (whole) } };
    let busy_nodes = text::count(busy_count, "busy node");
    let longest_wait = longest_wait.unwrap_or("no waiting".into());
    let schedulable_ratio = render_ratio(schedulable_count as f64, nodes.len() as f64);
    let usage_meter = html::meter(used_count / total_count);
    html! {
        div.stats {
            (stat_card(usage_label, render_ratio(used_count, total_count), usage_meter))
            (stat_card("Running jobs", format_job_count(running_jobs), busy_nodes))
            (stat_card("Queued jobs", format_job_count(queued_jobs), longest_wait))
            (stat_card("Nodes", schedulable_ratio, "accept new jobs"))
        }
    }
}

/// A tile for each of `shown_nodes`, and a legend of job colors. `node_count` includes the nodes
/// that are not shown.
fn render_node_tiles(
    shown_nodes: &[v1::Node],
    node_count: usize,
    running_jobs: &[v1::Job],
) -> Markup {
    let gpu_jobs = running_jobs.iter().filter(|job| job.gpu_parts > 0);
    html! {
        @if shown_nodes.is_empty() {
            (empty_state("No nodes yet. Add one with `yard node invite`."))
        }
        div.map { @for node in shown_nodes { (nodes::overview_tile(node, running_jobs)) } }
        div.legend {
            @for job in gpu_jobs.take(html::COLOR_COUNT) {
                span.(html::color_class(job.id as usize)) { (job.name) }
            }
            @if node_count > shown_nodes.len() {
                (link("nodes", format!("All {node_count} nodes")))
            }
        }
    }
}

/// The first few jobs, and a link to all jobs in `states`.
async fn render_job_list(viewer: &AuthenticatedUser, job_page: &JobPage, states: &str) -> Markup {
    let shown_jobs = &job_page.jobs[..job_page.jobs.len().min(JOBS_SHOWN_MAX)];
    let table = jobs::job_table(viewer, shown_jobs, &job_page.now).await;
    html! {
        @if job_page.jobs.is_empty() { (empty_state("No jobs.")) } @else { (table) }
        @if job_page.jobs.len() > JOBS_SHOWN_MAX {
            (link(&format!("jobs?state={states}"), "Show all"))
        }
    }
}

fn problem_item(state: &str, subject: Markup, detail: &str) -> Markup {
    html! { li { div { (subject) p.muted { (with_inline_code(detail)) } } (html::badge(state)) } }
}

fn cluster_problems(
    status: &v1::StatusResponse,
    nodes: &[v1::Node],
    pools: &[v1::Pool],
) -> Vec<Markup> {
    let coordinator_findings = doctor::coordinator_findings(status);
    let coordinator_problems = coordinator_findings.iter().map(|finding| {
        problem_item("Coordinator", link("cluster", &finding.problem), &finding.fix)
    });
    let alarms = status.alarms.iter().map(doctor::finding_from_alarm);
    let alarm_problems =
        alarms.map(|alarm| problem_item("Alarm", with_inline_code(&alarm.problem), &alarm.fix));
    let mut problems: Vec<_> = coordinator_problems.chain(alarm_problems).collect();
    for pool in pools {
        let scaling_problems = pool
            .managed
            .iter()
            .flat_map(|managed| managed_pool::problems_with_fixes(&pool.name, managed));
        for (cause, _fix) in scaling_problems {
            problems.push(problem_item("Pool", pool_link(&pool.name), &cause));
        }
    }
    for node in nodes {
        if !node.conditions.is_empty() || !node.health.is_empty() || node.gpus_bad > 0 {
            problems.push(problem_item(
                &nodes::state_label(node),
                html::node_link(&node.name),
                &nodes::condition_reasons(node),
            ));
        }
    }
    problems
}
