//! The card with the fair shares and guarantees of workspaces.

use super::parts::{ROWS_SHOWN_MAX, link_list, queue_link, truncation_note, workspace_link};
use crate::html::{self, banner};
use maud::{Markup, html};
use yard_present::output::Tone;
use yard_present::text;
use yard_proto::v1;

/// Lists `workspace` and its users first, and then the other visible workspaces.
pub(super) fn render(
    scheduling: &v1::GetSchedulingResponse,
    workspace: &str,
    queues: &[v1::Queue],
) -> Markup {
    let mut shares: Vec<_> = scheduling
        .shares
        .iter()
        .filter(|share| share.user.is_empty() || share.workspace == workspace)
        .collect();
    shares.sort_by_key(|share| share.workspace != workspace);
    let rows = html! {
        @for share in shares.iter().take(ROWS_SHOWN_MAX) { tr {
            @if share.user.is_empty() {
                td { (workspace_link(&share.workspace)) }
                td.num { (share.weight) }
            } @else {
                td.member { (share.user) }
                td {}
            }
            td.num { (format_usage(share.running_milli)) }
            td.num { (format_usage(share.average_milli)) }
            td.wrap { (share.guarantee.as_ref().map(describe_guarantee).unwrap_or_default()) }
        } }
    };
    let uses_fair_share = |queue: &&v1::Queue| queue.policy.unwrap_or_default().fair_share();
    let queue_names: Vec<String> =
        queues.iter().filter(uses_fair_share).map(|queue| queue.name.clone()).collect();
    // A title that starts with `>` is right-aligned.
    let titles =
        ["Workspace or user", ">Weight", ">Usage now", ">Recent usage", "Guarantee in use"];
    let body = html! {
        @for warning in &scheduling.warnings { (banner(Tone::Plain, warning)) }
        (html::table("Fair share", &titles, rows))
        (truncation_note(shares.len()))
        p.muted {
            @if queue_names.is_empty() { "None of this workspace's queues uses fair share. " }
            @else {
                "The workspace with the least usage per weight goes first in: "
                (link_list(&queue_names, queue_link)) ". "
            }
            "Usage is in GPUs, where 16 CPUs count as one, and decays with a half-life of "
            (text::duration(scheduling.half_life_ms))
            ". A workspace's jobs go first while it is below its guarantee."
            @if scheduling.more { " Some users are not listed." }
        }
    };
    html::card("Fair share and guarantees", body)
}

fn format_usage(milli: u64) -> String {
    format!("{:.2}", milli as f64 / 1e3)
}

/// How much of a guarantee is in use, such as `2 of 8 GPUs, 0 of 4 h100 GPUs`.
fn describe_guarantee(guarantee: &v1::Guarantee) -> String {
    let describe = |used, guaranteed, format: fn(u64) -> String, noun: &str| {
        (guaranteed > 0).then(|| format!("{} of {} {noun}", format(used), format(guaranteed)))
    };
    let gpus = describe(guarantee.charged_gpu_parts, guarantee.gpu_parts, text::gpus, "GPUs");
    let cpus = describe(guarantee.charged_cpu_milli, guarantee.cpu_milli, text::cpus, "CPUs");
    let models = guarantee.models.iter().filter_map(|model| {
        let noun = format!("{} GPUs", model.gpu_model);
        describe(model.charged_gpu_parts, model.gpu_parts, text::gpus, &noun)
    });
    gpus.into_iter().chain(models).chain(cpus).collect::<Vec<_>>().join(", ")
}
