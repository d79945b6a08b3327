//! `/pools/NAME/delete`: the consequences of deleting a pool, and its two steps. First the pool is
//! stopped, which deletes its VMs. The page shows their progress, and once they are gone, it
//! enables the button that deletes the pool itself.

use super::parts::{command, finding_banner};
use super::pool_form::RUNNING_JOBS_OPTIONS;
use super::pools::redirect_with_outcome;
use crate::access::Access;
use crate::actions::Outcome;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, banner, card, layout::Page};
use crate::input::{self, with_query};
use crate::{pools, queries};
use axum::extract::Path;
use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::output::Tone;
use yard_present::text;
use yard_present::view::teardown::TeardownObstacles;
use yard_present::view::{budget, vm};
use yard_proto::v1;

const FINDINGS_SHOWN_MAX: usize = 10;

pub(super) async fn page(user: AuthenticatedUser, Path(name): Path<String>) -> Result<Response> {
    Access::OPERATOR.require(&user, "delete a pool")?;
    let (pool, machines, queues, scheduling) = tokio::try_join!(
        pools::get(&user, &name),
        async { Ok(yard_sdk::pools::existing_machines(&user, &name).await?) },
        queries::queues(&user),
        queries::scheduling(&user),
    )?;
    let blockers = blockers(&pool, &queues, &scheduling.reservations);
    let can_delete = machines.is_empty() && blockers.is_empty();
    let body = html! {
        @for blocker in &blockers { (banner(Tone::Bad, blocker)) }
        @if !machines.is_empty() {
            (card("First stop the pool", render_stop_step(&pool, &machines)))
        }
        @if pool.managed.is_none() && pool.nodes > 0 { (render_node_removal_instructions(&pool)) }
        (card("Delete the pool", render_delete_step(&pool, can_delete)))
    };
    Ok(Page::new(format!("Delete pool {name}"), body).respond(&user))
}

pub(super) async fn handle_stop(
    user: AuthenticatedUser,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Response> {
    let result = pools::stop(&user, &name, input::parse_form(&body)?).await;
    Ok(redirect(&user, &name, result, &deletion_url(&name)))
}

pub(super) async fn handle_delete(user: AuthenticatedUser, Path(name): Path<String>) -> Response {
    let result = pools::delete(&user, &name).await;
    redirect(&user, &name, result, "pools")
}

pub(super) fn deletion_url(name: &str) -> String {
    format!("{}/delete", pools::url(name))
}

/// Redirects to `next_url` after a success, and otherwise back to this page.
fn redirect(
    user: &AuthenticatedUser,
    name: &str,
    result: Result<Outcome>,
    next_url: &str,
) -> Response {
    match result {
        Ok(outcome) => redirect_with_outcome(user, outcome, next_url),
        Err(error) => {
            *user.session.flash_messages.lock() = vec![(Tone::Bad, error.message_with_fix())];
            user.app.site.redirect(&deletion_url(name))
        }
    }
}

/// Messages about the nodes, queues and reservations that prevent a pool's deletion. The pool's VMs
/// and jobs prevent it too, but get no message here.
fn blockers(
    pool: &v1::Pool,
    queues: &[v1::Queue],
    reservations: &[v1::Reservation],
) -> Vec<String> {
    let uses_pool = |queue: &&v1::Queue| {
        queue.settings.as_ref().is_some_and(|settings| settings.pools.contains(&pool.name))
    };
    let queues = queues.iter().filter(uses_pool).map(|v1::Queue { name, .. }| {
        format!("queue {name} uses this pool; first run `yard queue set {name} --pools POOL,...`")
    });
    let reservations = reservations.iter().filter(|reservation| reservation.pool == pool.name);
    let reservations = reservations.map(|v1::Reservation { name, .. }| {
        format!("reservation {name} uses this pool; first run `yard reservation rm {name}`")
    });
    let nodes = (pool.managed.is_none() && pool.nodes > 0)
        .then(|| format!("the pool still has {}", text::count(pool.nodes.into(), "node")));
    nodes.into_iter().chain(queues).chain(reservations).collect()
}

fn render_stop_step(pool: &v1::Pool, machines: &[v1::Machine]) -> Markup {
    let is_stopped = pools::provisioning(pool).is_some_and(|settings| settings.max == 0);
    let job_ids: BTreeSet<u64> =
        machines.iter().flat_map(|machine| &machine.job_ids).copied().collect();
    let obstacles = TeardownObstacles::from_pools(std::slice::from_ref(pool), machines);
    let unsaved_data_problems = machines.iter().filter_map(vm::unsaved_data_problem);
    let is_unhealthy = |machine: &v1::Machine| machine.state() == v1::MachineState::Unhealthy;
    html! {
        div #vms .stack {
            p.lead { (text::count(machines.len() as u64, "VM")) " must be deleted first" }
            @if !job_ids.is_empty() {
                p { "Running on them: " (vm::describe_jobs(&Vec::from_iter(job_ids))) "." }
            }
            @if is_stopped {
                p { "The pool is stopping: " (obstacles.summary()) "." }
                @for finding in obstacles.findings().iter().take(FINDINGS_SHOWN_MAX) {
                    p.muted { (html::with_inline_code(&finding.problem)) }
                }
                p.muted { "To delete the VMs immediately, with their jobs and unsaved data:" }
                (command(&["yard pool stop", &pool.name, "--force"]))
            }
            @for (problem, fix) in unsaved_data_problems.take(FINDINGS_SHOWN_MAX) {
                (finding_banner(&problem, &fix))
            }
            @if machines.iter().any(is_unhealthy) {
                (banner(Tone::Plain, "an unhealthy VM that stays unreachable after a reboot is \
                    deleted with its outputs and logs"))
            }
        }
        form #stop .stack method="post" action={ (pools::url(&pool.name)) "/stop" } {
            p {
                "Stopping sets the minimum and the maximum to 0. Each VM saves its outputs and \
                 logs first, and is kept if it cannot. Jobs that are requeued or canceled get a \
                 checkpoint request. Queued jobs stay queued, and get no new VMs in this pool."
            }
            div.filters {
                (html::select("Running jobs", "running", "requeue", &RUNNING_JOBS_OPTIONS))
                button.danger { "Stop pool" }
                // A stopped pool gets no Cancel button, because leaving the page does not undo the
                // stop.
                @if !is_stopped { a.button href=(pools::url(&pool.name)) { "Cancel" } }
            }
        }
    }
}

fn render_node_removal_instructions(pool: &v1::Pool) -> Markup {
    let body = html! {
        p {
            "Drain " (html::link(&with_query("nodes", &[("pool", &pool.name)]), "each node"))
            ", stop its agent, and remove it:"
        }
        (command(&["yard node rm NODE"]))
    };
    card("First remove its nodes", body)
}

fn render_delete_step(pool: &v1::Pool, can_delete: bool) -> Markup {
    let budgets = pool.managed.iter().flat_map(|managed| &managed.budgets);
    html! {
        ul.notes {
            li { "The pool's settings and unused join tokens are removed. This cannot be undone." }
            @for key in budgets.filter_map(|entry| entry.key.as_ref()) {
                li { "This also removes " (budget::describe_budget(key)) "." }
            }
            li { "Unfinished jobs that request this pool prevent its deletion: cancel them first." }
            li { "Its past usage and cost stay in the reports." }
        }
        form #delete .row method="post" action=(deletion_url(&pool.name)) {
            button.primary.danger disabled[!can_delete] { "Delete pool " (pool.name) }
            a.button href=(pools::url(&pool.name)) { "Cancel" }
        }
    }
}
