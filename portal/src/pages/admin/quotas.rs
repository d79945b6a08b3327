//! `/quotas`: how many GPUs a workspace and the viewer may still use, and which quota limits them.
//!
//! *Team quotas* are those that all members of the workspace share. *Own quotas* are the team
//! quotas plus the viewer's per-user quotas. A *route* is a pair of a queue and a GPU model.

use super::parts::{self, ROWS_SHOWN_MAX, budget_meter, queue_link, truncation_note};
use super::{fair_share, pool_link};
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, card, empty_state, stat_card};
use crate::input::Query;
use crate::queries;
use crate::quotas::{self, Allowance, GpuSupply, Quota, Resource, Resources, Route, Scope};
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use yard_present::text;
use yard_proto::v1;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WorkspaceQuery {
    pub(super) workspace: String,
}

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Query(query): Query<WorkspaceQuery>,
) -> Result<Response> {
    Access::VIEWER.require(&viewer, "show quotas")?;
    let (workspaces, resources, scheduling, mut budgets) = tokio::try_join!(
        queries::workspaces(&viewer),
        Resources::fetch(&viewer),
        queries::scheduling(&viewer),
        parts::budgets(&viewer),
    )?;
    let workspace = parts::choose_workspace(&workspaces, &viewer.user.grants, &query.workspace)?;
    let name = &workspace.name;
    budgets.retain(|budget| budget.key.as_ref().is_some_and(|key| key.workspace == *name));
    let allowance = Allowance::new(workspace, &viewer.user, resources, &scheduling.reservations);
    let body = html! {
        (render_summary(workspace, &allowance))
        @for budget in &budgets { div.card { (budget_meter(budget)) } }
        @if !allowance.routes.is_empty() { (render_routes(&allowance)) }
        (card("Quotas that apply", quota_table(allowance.all_quotas())))
        @if !allowance.supplies.is_empty() { (render_supplies(&allowance.supplies)) }
        (fair_share::render(&scheduling, name, &allowance.queues))
        @if viewer.is_operator() {
            (parts::operator_commands(&[
                &["yard workspace set", name, "--gpus-max N"],
                &["yard workspace set", name, "--gpus-max N --gpu-model MODEL"],
                &["yard user set USER --gpus-max N"],
                &["yard share set", name, "--gpus N --weight N"],
                &["yard budget set --workspace", name, "AMOUNT/month"],
            ]))
        }
    };
    let actions = parts::workspace_selector("quotas", &workspaces, name);
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { actions, refresh_interval, ..Page::new("Quotas", body) }.respond(&viewer))
}

/// A table of quotas with their usage.
pub(super) fn quota_table(quotas: &[Quota]) -> Markup {
    let rows = html! {
        @for quota in quotas.iter().take(ROWS_SHOWN_MAX) {
            @let format = |amount| format_amount(&quota.resource, amount);
            tr {
                td { (describe_scope(&quota.scope)) }
                td { (describe_resource(&quota.resource)) }
                td.num { (format(quota.limit)) }
                @if let Some(used) = quota.used {
                    td.num { (format(used)) }
                    td.num { (format(quota.remaining())) }
                    td.bar { (html::meter(used as f64 / quota.limit as f64)) }
                } @else {
                    td.num { (text::NONE) } td.num { (text::NONE) } td {}
                }
            }
        }
    };
    let titles = ["Jobs of", "Resource", ">Quota", ">In use", ">Left", "Used"];
    html! {
        @if quotas.is_empty() { (empty_state("No quota is set.")) }
        @else { (html::table("Quotas", &titles, rows)) (truncation_note(quotas.len())) }
    }
}

/// The top of the page: how many GPUs the workspace and the viewer may still use, and why.
fn render_summary(workspace: &v1::Workspace, allowance: &Allowance) -> Markup {
    let Allowance { team_quotas, team_and_user_quotas, routes, supplies, .. } = allowance;
    let team_left = quotas::gpus_left(team_quotas, routes);
    // `None` if the viewer cannot submit to the workspace, and `Some(None)` if there is no limit.
    let own_left = team_and_user_quotas
        .as_ref()
        .map(|team_and_user_quotas| quotas::gpus_left(team_and_user_quotas, routes));
    let free_count: u64 = supplies.iter().map(|supply| supply.free).sum();
    let in_use = text::gpus(workspace.held.unwrap_or_default().gpu_parts);
    let guarantee = workspace.guarantee.clone().unwrap_or_default();
    let guaranteed_parts =
        guarantee.gpu_parts + guarantee.models.iter().map(|model| model.gpu_parts).sum::<u64>();
    let team_refusal = allowance.refusing_quota(team_quotas);
    let refusal = team_refusal.or(allowance.refusing_quota(allowance.all_quotas()));
    let team_answer = html! {
        "Workspace " (workspace.name)
        @match team_left {
            Some(gpu_parts) => { " may still use " strong { (describe_gpus(gpu_parts)) } },
            None => { " has " strong { "no limit" } " on its total GPUs" },
        }
    };
    let own_detail =
        if refusal.is_some() { "only for submitted jobs" } else { "within all quotas" };
    html! {
        section #answer .card.answer {
            @if let Some(quota) = refusal {
                h2 {
                    @if team_refusal.is_some() { "Workspace " (workspace.name) } @else { "You" }
                    " can submit " strong { "no more jobs" }
                }
                p { "The limit is the " (describe_quota(quota)) ". For the submitted jobs:" }
                p { (team_answer) ". " (explain_limit(team_quotas, routes)) }
            } @else {
                h2 { (team_answer) }
                p { (explain_limit(team_quotas, routes)) }
            }
            @if let (Some(own_quotas), Some(Some(gpu_parts))) = (team_and_user_quotas, own_left) {
                @if team_left != Some(gpu_parts) {
                    p {
                        "You may still use " strong { (describe_gpus(gpu_parts)) } ". "
                        (explain_limit(own_quotas, routes))
                    }
                }
            }
        }
        div.stats {
            (stat_card("GPUs in use", in_use, "by the workspace's jobs"))
            @match own_left {
                Some(left) => (stat_card("Left for you", format_left(left), own_detail)),
                None => (stat_card("Left for you", text::NONE, "you cannot submit jobs here")),
            }
            (stat_card("Guaranteed GPUs", text::gpus(guaranteed_parts), "for this workspace"))
            (stat_card("Free GPUs now", free_count, "in the pools that it can use"))
        }
    }
}

/// The sentence that says which quota limits the total number of GPUs that are left.
fn explain_limit(quotas: &[Quota], routes: &[Route]) -> Markup {
    let has_limit = routes.iter().any(|route| quotas::tightest_quota(quotas, route).is_some());
    let total = quotas::gpus_left(quotas, routes);
    // A quota explains the total if the total would be the same without the other quotas.
    let explains_total =
        |quota: &&Quota| quotas::gpus_left(std::slice::from_ref(quota), routes) == total;
    html! {
        @if routes.is_empty() {
            "No queue with GPUs accepts and starts its jobs; see "
            (html::link("queues", "the queues")) "."
        } @else if !has_limit {
            "No quota limits its GPUs."
        } @else if total.is_none() {
            "Some queues or GPU models have a quota; see below."
        } @else if let Some(quota) = quotas.iter().find(explains_total) {
            "The limit is the " (describe_quota(quota)) "."
        } @else {
            "That is the sum of what the quotas on queues and GPU models allow; see below."
        }
    }
}

/// The GPUs that are left on each route.
fn render_routes(allowance: &Allowance) -> Markup {
    let Allowance { team_quotas, team_and_user_quotas, routes, .. } = allowance;
    // These are the own quotas, or only the team quotas if the viewer cannot submit.
    let all_quotas = allowance.all_quotas();
    let rows = html! {
        @for route in routes.iter().take(ROWS_SHOWN_MAX) { tr {
            td { (queue_link(&route.queue)) }
            td { @if route.model.is_empty() { "Any" } @else { (route.model) } }
            td.num { (format_left(quotas::gpus_left_on(team_quotas, route))) }
            td.num {
                @if team_and_user_quotas.is_some() {
                    (format_left(quotas::gpus_left_on(all_quotas, route)))
                } @else {
                    (text::NONE)
                }
            }
            @let tightest_quota = quotas::tightest_quota(all_quotas, route);
            td.sentence { (tightest_quota.map(describe_quota).unwrap_or_default()) }
        } }
    };
    let titles = ["Queue", "GPU model", ">Left for the team", ">Left for you", "Limited by"];
    let table = html::table("GPUs left", &titles, rows);
    card("GPUs left by queue and model", html! { (table) (truncation_note(routes.len())) })
}

fn render_supplies(supplies: &[GpuSupply]) -> Markup {
    let rows = html! {
        @for supply in supplies.iter().take(ROWS_SHOWN_MAX) { tr {
            td { (pool_link(&supply.pool)) }
            td { (supply.model) }
            td.num { (supply.total) }
            td.num { (supply.free) }
            td.num { (supply.orderable) }
        } }
    };
    let titles = ["Pool", "GPU model", ">GPUs", ">Free now", ">On new VMs, at most"];
    let table = html::table("GPUs by pool", &titles, rows);
    card("GPUs by pool", html! { (table) (truncation_note(supplies.len())) })
}

/// Such as `quota of the workspace: 6 of 8 GPUs in use`.
fn describe_quota(quota: &Quota) -> String {
    let owner = match &quota.scope {
        Scope::Workspace => "quota of the workspace".into(),
        Scope::Queue(name) => format!("quota of queue {name}"),
        Scope::User => "quota of your user".into(),
        Scope::UserInQueue(name) => format!("per-user quota of queue {name}"),
    };
    let used = format_amount(&quota.resource, quota.used.unwrap_or(0));
    let limit = format_amount(&quota.resource, quota.limit);
    format!("{owner}: {used} of {limit} {} in use", describe_resource(&quota.resource))
}

fn describe_scope(scope: &Scope) -> Markup {
    html! {
        @match scope {
            Scope::Workspace => "The workspace",
            Scope::Queue(name) => { "Queue " (queue_link(name)) },
            Scope::User => "You, in all workspaces",
            Scope::UserInQueue(name) => { "Each user in queue " (queue_link(name)) },
        }
    }
}

fn describe_resource(resource: &Resource) -> String {
    match resource {
        Resource::Gpus => "GPUs".into(),
        Resource::GpusOfModel(model) => format!("{model} GPUs"),
        Resource::RunningTasks => "running tasks".into(),
        Resource::UnfinishedJobs => "unfinished jobs".into(),
        Resource::JobBytes => "size of job specs".into(),
    }
}

fn format_amount(resource: &Resource, amount: u64) -> String {
    match resource {
        Resource::Gpus | Resource::GpusOfModel(_) => text::gpus(amount),
        Resource::RunningTasks | Resource::UnfinishedJobs => amount.to_string(),
        Resource::JobBytes => text::bytes(amount),
    }
}

fn format_left(gpu_parts: Option<u64>) -> String {
    gpu_parts.map_or("No limit".into(), text::gpus)
}

fn describe_gpus(gpu_parts: u64) -> String {
    let count = text::gpus(gpu_parts);
    format!("{count} {}", if count == "1" { "GPU" } else { "GPUs" })
}
