//! `/queues` and `/queues/NAME`: each queue's load, quotas, limits, scheduling policy and rules.

use super::parts::{self, ROWS_SHOWN_MAX, colored_badge, link_list, queue_link, truncation_note};
use super::{pool_link, quotas::quota_table};
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, card, description_list, stat_card};
use crate::input::with_query;
use crate::{queries, quotas};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_common::format_duration;
use yard_present::text;
use yard_present::view::{queue, scheduling};
use yard_proto::v1;

pub(super) async fn list_page(viewer: AuthenticatedUser) -> Result<Response> {
    Access::VIEWER.require(&viewer, "show queues")?;
    let mut queues = queries::queues(&viewer).await?;
    queues.sort_by_key(|queue| {
        std::cmp::Reverse(queue.settings.as_ref().map(|settings| settings.priority))
    });
    let rows = html! {
        @for queue in queues.iter().take(ROWS_SHOWN_MAX) {
            @let settings = queue.settings.clone().unwrap_or_default();
            @let usage = queue.held.unwrap_or_default();
            tr {
                td { (queue_link(&queue.name)) }
                td { (state_badge(&settings)) }
                td.num { (settings.priority) }
                td.num { (html::link(&queued_jobs_url(&queue.name), queue.jobs_pending)) }
                td.num { (usage.tasks) }
                td.num { (parts::gpus_of_quota(queue.held, queue.limit)) }
                td { (format_limit(settings.time_limit_max_ms)) }
                td.wrap { (render_pools(&settings)) }
                td.wrap { (queue::describe_access(&queue.rules.clone().unwrap_or_default())) }
            }
        }
    };
    let titles = [
        "Queue",
        "State",
        ">Priority",
        ">Queued jobs",
        ">Running tasks",
        ">GPUs",
        "Maximum time",
        "Pools",
        "Access",
    ];
    let body = html! {
        section.card { (html::table("Queues", &titles, rows)) (truncation_note(queues.len())) }
        @if viewer.is_operator() {
            (parts::operator_commands(&[&["yard queue create NAME --priority N"]]))
        }
    };
    Ok(Page::new("Queues", body).respond(&viewer))
}

pub(super) async fn detail_page(
    viewer: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    let response = viewer.client.queue(v1::GetQueueRequest { queue: name.clone() }).await?;
    let queue = response.queue.unwrap_or_default();
    let settings = queue.settings.clone().unwrap_or_default();
    let usage = queue.held.unwrap_or_default();
    let no_user_usage = None;
    let quotas =
        [quotas::quotas_of_queue(&queue), quotas::quotas_of_user_in_queue(&queue, no_user_usage)]
            .concat();
    let amounts = usage.amounts.unwrap_or_default();
    let cpus_and_memory = format!(
        "{} CPUs, {} memory",
        text::cpus(amounts.cpu_milli),
        text::bytes(amounts.memory_bytes)
    );
    let unfinished_jobs = text::count(usage.jobs, "unfinished job");
    let body = html! {
        div.stats {
            (stat_card("Priority", settings.priority, "higher queues are scheduled first"))
            @let jobs_link = html::link(&queued_jobs_url(&name), "Show them");
            (stat_card("Queued jobs", queue.jobs_pending, jobs_link))
            (stat_card("Running tasks", usage.tasks, unfinished_jobs))
            (stat_card("GPUs in use", text::gpus(usage.gpu_parts), cpus_and_memory))
        }
        (card("Quotas", quota_table(&quotas)))
        (card("Limits", render_limits(&queue, &settings)))
        @if let Some(policy) = &queue.policy {
            (card("Scheduling", render_policy(policy, &settings)))
        }
        @if let Some(rules) = &queue.rules { (card("Rules", render_rules(rules, &settings))) }
        @if viewer.is_operator() {
            (parts::operator_commands(&[
                &["yard queue set", &name, "--gpus-max N"],
                &["yard queue set", &name, "--each-user --gpus-max N"],
                &["yard queue set", &name, "--priority N --time-limit-max DURATION"],
                &["yard queue set --help"],
            ]))
        }
    };
    let subtitle = html! { span.muted { "Queue" } (state_badge(&settings)) };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { subtitle, refresh_interval, ..Page::new(name, body) }.respond(&viewer))
}

fn queued_jobs_url(queue: &str) -> String {
    with_query("jobs", &[("queue", queue), ("state", "queued")])
}

fn state_badge(settings: &v1::QueueSettings) -> Markup {
    match (settings.accepts, settings.starts) {
        (true, true) => colored_badge("good", "Open"),
        (true, false) => colored_badge("warn", "Starts no tasks"),
        (false, true) => colored_badge("warn", "Accepts no jobs"),
        (false, false) => colored_badge("bad", "Accepts and starts no jobs"),
    }
}

fn render_pools(settings: &v1::QueueSettings) -> Markup {
    html! {
        @if settings.pools.is_empty() { "Any" } @else { (link_list(&settings.pools, pool_link)) }
    }
}

fn render_limits(queue: &v1::Queue, settings: &v1::QueueSettings) -> Markup {
    let pool_order = match queue.capacity_order() {
        v1::CapacityOrder::SpotFirst => "Spot, reserved, on demand",
        v1::CapacityOrder::DedicatedFirst | v1::CapacityOrder::Unspecified => {
            "Reserved, on demand, spot"
        }
    };
    description_list(&[
        ("Maximum job priority", &settings.job_priority_max),
        ("Default time limit", &format_limit(settings.time_limit_default_ms)),
        ("Maximum time limit", &format_limit(settings.time_limit_max_ms)),
        ("Pools", &render_pools(settings)),
        ("Order of pools", &pool_order),
    ])
}

fn render_policy(policy: &v1::QueuePolicy, settings: &v1::QueueSettings) -> Markup {
    let delay = |delay_ms| match delay_ms {
        0 => "never".into(),
        _ => format!("after {}", format_duration(delay_ms)),
    };
    let backfill =
        format!("{}, depth {}", scheduling::backfill_name(policy), policy.backfill_depth());
    let preemptible = format!(
        "{}, after running {}",
        if settings.preemptible { "By default" } else { "On request" },
        text::duration(policy.min_run_ms())
    );
    let idle_gpus = match (policy.idle_gpu_warn_ms(), policy.idle_gpu_stop_ms()) {
        (0, 0) => "No warning or stop".into(),
        (warn_ms, stop_ms) => format!(
            "Below {}%: warn {}, stop {}",
            policy.idle_gpu_below_percent(),
            delay(warn_ms),
            delay(stop_ms)
        ),
    };
    description_list(&[
        ("Backfill", &backfill),
        ("Fair share", &on_off(policy.fair_share())),
        ("Aging", &delay(policy.aging_ms())),
        ("Preemption", &on_off(policy.preemption())),
        ("Jobs are preemptible", &preemptible),
        ("Idle GPUs", &idle_gpus),
        ("Automatic resume by default", &on_off(policy.auto_resume())),
    ])
}

fn render_rules(rules: &v1::QueueRules, settings: &v1::QueueSettings) -> Markup {
    let describe_limit = |limit| queue::describe_limit(limit, settings.time_limit_max_ms);
    let forced_preemption = match rules.force_preemptible() {
        v1::ForcedPreemption::Never | v1::ForcedPreemption::Unspecified => "Never",
        v1::ForcedPreemption::BeyondGuarantee => "Beyond the guarantee",
        v1::ForcedPreemption::Always => "Always",
    };
    description_list(&[
        ("Access", &queue::describe_access(rules)),
        ("Force preemptible", &forced_preemption),
        ("Maximum stop time", &describe_limit(rules.stop_max)),
        ("Maximum preparation time", &describe_limit(rules.prepare_max)),
        ("Default output retention", &queue::describe_limit(rules.keep_default, None)),
        ("Restrict owners", &on_off(rules.restrict_owners())),
        ("Charge largest share", &on_off(rules.charge_largest_share())),
        ("Fractional GPUs", &on_off(rules.fractional_gpus())),
    ])
}

fn format_limit(limit_ms: Option<u64>) -> String {
    limit_ms.map_or("None".into(), format_duration)
}

fn on_off(is_on: bool) -> &'static str {
    if is_on { "On" } else { "Off" }
}
