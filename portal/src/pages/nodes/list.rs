//! `/nodes`: a grid of all nodes, and a table with a row for each.

use super::grid::{self, Status};
use super::{condition_reasons, format_allocation, gpu_model, state_label};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::sorting::{Column, Order, Sorting, natural_sort_key};
use crate::html::{self, badge, meter};
use crate::input::{Query, with_query};
use crate::pages::{admin, jobs};
use crate::queries::{self, DEFAULT_PAGE_SIZE};
use crate::row_details::{self, jobs::JobSummary};
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::{BTreeSet, HashMap};
use yard_present::text;
use yard_proto::v1;

/// The most jobs that a node's row names. Further jobs are only counted.
const JOBS_PER_NODE_MAX: usize = 3;
/// With more nodes than this, the page updates less often.
const FAST_REFRESH_NODES_MAX: usize = 200;

/// A title that starts with `>` is right-aligned.
const COLUMNS: [Column<v1::Node>; 8] = [
    Column { title: "Node", order: Order::Text(|node| &node.name) },
    Column { title: "State", order: Order::SmallestFirst(|node| Status::of(node) as u64) },
    Column { title: "Pool", order: Order::Text(|node| &node.pool) },
    Column { title: "GPUs", order: Order::LargestFirst(used_gpu_parts) },
    Column { title: "CPUs", order: Order::LargestFirst(|node| used(node).cpu_milli) },
    Column { title: "Memory", order: Order::LargestFirst(|node| used(node).memory_bytes) },
    Column { title: "Jobs", order: Order::LargestFirst(|node| node.job_ids.len() as u64) },
    Column { title: ">Incidents", order: Order::LargestFirst(|node| node.incidents.len() as u64) },
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::pages) struct NodeFilter {
    #[serde(rename = "q")]
    search_text: String,
    pool: String,
    status: Option<Status>,
    /// The number of nodes on earlier pages.
    #[serde(rename = "after")]
    offset: usize,
}

pub(in crate::pages) async fn page(
    viewer: AuthenticatedUser,
    Query(filter): Query<NodeFilter>,
    Query(sorting): Query<Sorting>,
) -> Result<Response> {
    // Only the leader has all health conditions.
    viewer.client.prefer_leader().await?;
    let mut nodes = queries::nodes(&viewer).await?;
    let is_large_cluster = nodes.len() > FAST_REFRESH_NODES_MAX;
    let filter_form = filter.form(&nodes, &sorting);
    nodes.retain(|node| filter.matches_text_and_pool(node));
    let status_links = status_links(&viewer.relative_url, &nodes, filter.status);
    nodes.retain(|node| filter.status.is_none_or(|status| Status::of(node) == status));
    nodes.sort_by_cached_key(|node| natural_sort_key(&node.name));
    // Render the grid before the table is sorted, so that its cells are always ordered by name.
    let grid = grid::render(&nodes);
    sorting.apply(&COLUMNS, &mut nodes)?;
    let (shown_nodes, next_key) = html::page_at(&nodes, filter.offset, DEFAULT_PAGE_SIZE as usize);
    let job_ids: BTreeSet<u64> = shown_nodes.iter().flat_map(shown_job_ids).collect();
    let jobs = row_details::jobs::summaries(
        &viewer.session.row_details,
        &viewer.client,
        &Vec::from_iter(job_ids),
    )
    .await;
    let header = sorting.header_cells(&COLUMNS, &viewer.relative_url);
    let rows = html! { @for node in shown_nodes { (row(node, &jobs)) } };
    let body = html! {
        (filter_form)
        section #node-grid .card { (status_links) (grid) }
        section #node-table .card.compact {
            @if nodes.is_empty() { (html::empty_state("No nodes match.")) } @else {
                (html::table_with_header("Nodes", header, rows))
                p.footnote { "Amounts are allocated / total. Incidents cover 28 days." }
            }
            (html::pager(&viewer.relative_url, &next_key))
        }
    };
    let refresh_interval =
        if is_large_cluster { RefreshInterval::Slow } else { RefreshInterval::Fast };
    Ok(Page { refresh_interval, ..Page::new("Nodes", body) }.respond(&viewer))
}

impl NodeFilter {
    fn matches_text_and_pool(&self, node: &v1::Node) -> bool {
        let search_text = self.search_text.trim().to_lowercase();
        let contains_text = |field: &str| field.to_lowercase().contains(&search_text);
        let has_label =
            |label: &v1::Label| contains_text(&format!("{}={}", label.key, label.value));
        (self.pool.is_empty() || node.pool == self.pool)
            && ([&node.name, &node.pool, gpu_model(node)].into_iter().any(contains_text)
                || contains_text(&state_label(node))
                || node.labels.iter().any(has_label))
    }

    fn form(&self, all_nodes: &[v1::Node], sorting: &Sorting) -> Markup {
        let pools: BTreeSet<&str> = all_nodes.iter().map(|node| node.pool.as_str()).collect();
        let placeholder = "Name, pool, state, GPU model or label=value";
        html! {
            form #filters .filters action="nodes" role="search" {
                (html::input("Search", "q", &self.search_text, placeholder))
                (html::select("Pool", "pool", &self.pool, &html::options_with_all(pools)))
                (html::hidden_input("status", self.status.map_or("", Status::name)))
                (sorting.hidden_inputs())
                button { "Apply" }
            }
        }
    }
}

/// The legend of the grid, whose entries filter by status.
fn status_links(url: &str, nodes: &[v1::Node], chosen_status: Option<Status>) -> Markup {
    // An empty value removes a query parameter, so each link leads to the first page.
    let url_for = |name| with_query(url, &[("status", name), ("after", "")]);
    let aria_current = |status: Option<Status>| (status == chosen_status).then_some("true");
    html! {
        nav.chips aria-label="Status filter" {
            a href=(url_for("")) aria-current=[aria_current(None)] {
                "All " span.muted { (nodes.len()) }
            }
            @for status in Status::ALL {
                @let count = nodes.iter().filter(|node| Status::of(node) == status).count();
                a href=(url_for(status.name())) aria-current=[aria_current(Some(status))] {
                    span data-status=(status.name()) {}
                    (status.label()) " " span.muted { (count) }
                }
            }
        }
    }
}

fn row(node: &v1::Node, jobs: &HashMap<u64, JobSummary>) -> Markup {
    let used = used(node);
    let capacity = node.amounts.unwrap_or_default();
    let total_gpu_parts = node.gpus.len() as u64 * u64::from(yard_common::gpu::WHOLE_GPU_PARTS);
    let reasons = condition_reasons(node);
    let other_job_count = node.job_ids.len().saturating_sub(JOBS_PER_NODE_MAX);
    html! {
        tr id={ "node-" (node.name) } {
            td { (html::node_link(&node.name)) }
            td {
                (badge(&state_label(node)))
                @if !reasons.is_empty() { p.muted.wrap { (reasons) } }
            }
            td { (admin::pool_link(&node.pool)) }
            @if node.gpus.is_empty() { td { (text::NONE) } } @else {
                (allocation_cell(
                    used_gpu_parts(node), total_gpu_parts, text::gpus, gpu_model(node),
                ))
            }
            (allocation_cell(used.cpu_milli, capacity.cpu_milli, text::cpus, ""))
            (allocation_cell(used.memory_bytes, capacity.memory_bytes, text::bytes, ""))
            td.wrap.node-jobs {
                @for job_id in shown_job_ids(node) {
                    @let job = jobs.get(&job_id);
                    span {
                        (jobs::link_with_name(job_id, job.map_or("", |job| &job.name)))
                        " " (job.map_or("", |job| &job.owner))
                    }
                }
                @if other_job_count > 0 { span.muted { "and " (other_job_count) " more" } }
            }
            td.num {
                @if node.incidents.is_empty() { (text::NONE) } @else { (node.incidents.len()) }
            }
        }
    }
}

/// The allocated and the total amount of a resource. `model` is empty, except for GPUs.
fn allocation_cell(used: u64, total: u64, format: fn(u64) -> String, model: &str) -> Markup {
    html! {
        td {
            (format_allocation(used, total, format)) " " span.muted { (model) }
            (meter(used as f64 / total as f64))
        }
    }
}

fn shown_job_ids(node: &v1::Node) -> Vec<u64> {
    node.job_ids.iter().copied().take(JOBS_PER_NODE_MAX).collect()
}

fn used(node: &v1::Node) -> v1::ResourceAmounts {
    node.used.unwrap_or_default()
}

/// The node's allocated GPUs, in *parts*: ten-thousandths of a GPU.
fn used_gpu_parts(node: &v1::Node) -> u64 {
    node.gpus.iter().map(|gpu| u64::from(gpu.parts_used)).sum()
}
