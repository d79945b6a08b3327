//! `/nodes` and `/nodes/NAME`. This file has the parts that several pages show.
//!
//! - `list`: the table of nodes; `grid`: a cell for each node
//! - `detail`: the page of one node; `inventory`: its hardware and software

mod detail;
mod grid;
mod inventory;
mod list;

pub(super) use detail::page as detail_page;
pub(super) use list::page as list_page;

use crate::html::{self, meter};
use crate::input::encode_segment;
use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1;

pub(super) fn state_label(node: &v1::Node) -> String {
    match node.conditions().next() {
        Some(v1::NodeCondition::Unwell) => "Unhealthy".into(),
        Some(v1::NodeCondition::Draining) if node.used.is_none_or(|used| used.cpu_milli == 0) => {
            "Drained".into()
        }
        Some(v1::NodeCondition::DrainPlanned) => "Drain planned".into(),
        Some(condition) => text::node_condition(condition.into()),
        // `gpus_bad` counts the GPUs that are unhealthy or drained, and `health` lists the node's
        // health problems.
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
        // `parts_used` is how much of the GPU is allocated.
        None if gpu.parts_used > 0 => "taken".into(),
        // The GPU accepts no new jobs: an operator has drained it, or its node accepts none.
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

/// An allocated amount and the node's capacity, such as `6 / 64`.
fn format_allocation(used: u64, total: u64, format: fn(u64) -> String) -> String {
    format!("{} / {}", format(used), format(total))
}
