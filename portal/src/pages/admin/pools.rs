//! `/pools` and `/pools/NAME`: each pool's nodes or VMs, its cost, and its settings.

use super::parts::{self, ROWS_SHOWN_MAX, budget_meter, command, link_list, truncation_note};
use super::pool_form::{NEW_POOL_URL, RUNNING_JOBS_OPTIONS};
use super::{pool_deletion, pool_vms};
use crate::access::Access;
use crate::actions::Outcome;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::{self, banner, card, description_list, layout::Page, stat_card};
use crate::input::with_query;
use crate::pages::nodes;
use crate::{pools, queries};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::output::Tone;
use yard_present::text;
use yard_present::view::{self, managed_pool};
use yard_proto::v1;
use yard_sdk::pages::all_pages;

/// The pool that every cluster has, and that cannot be deleted.
const DEFAULT_POOL: &str = "default";

pub(in crate::pages) fn pool_link(name: &str) -> Markup {
    html::link(&pools::url(name), name)
}

/// Redirects to a page, which shows the outcome of an action.
pub(super) fn redirect_with_outcome(
    user: &AuthenticatedUser,
    outcome: Outcome,
    url: &str,
) -> Response {
    // Ignore the outcome's own next page, since the caller has chosen `url`.
    outcome.flash_and_get_next_page_url(&user.session);
    user.app.site.redirect(url)
}

pub(super) async fn list_page(user: AuthenticatedUser) -> Result<Response> {
    Access::VIEWER.require(&user, "show pools")?;
    let (mut pools, budgets) = tokio::try_join!(queries::pools(&user), parts::budgets(&user))?;
    // Managed pools come first.
    pools.sort_by_key(|pool| pool.managed.is_none());
    let body = html! {
        @for pool in pools.iter().take(ROWS_SHOWN_MAX) { (render_card(&user, pool, &budgets)) }
        (truncation_note(pools.len()))
    };
    let actions = html! { @if user.is_operator() { a.button href=(NEW_POOL_URL) { "New pool" } } };
    Ok(Page { actions, ..Page::new("Pools", body) }.respond(&user))
}

pub(super) async fn detail_page(
    user: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    let (pool, queues) = tokio::try_join!(pools::get(&user, &name), queries::queues(&user))?;
    let contents = match &pool.managed {
        Some(managed) => pool_vms::render(&name, managed, &machines(&user, &name).await?),
        None => render_nodes(&user, &name, &pool_nodes(&user, &name).await?),
    };
    let body = html! {
        @for warning in view::images::pool_warnings(&pool) { (banner(Tone::Plain, &warning)) }
        (contents)
        (card("Settings", render_settings(&pool, &queues)))
    };
    let subtitle = html! { span.muted { "Pool" } };
    let actions = html! {
        @if user.is_operator() {
            (resize_button(&pool))
            a.button href={ (pools::url(&name)) "/edit" } { "Edit" }
            @if name != DEFAULT_POOL {
                a.button.danger href=(pool_deletion::deletion_url(&name)) { "Delete" }
            }
        }
    };
    Ok(Page { subtitle, actions, ..Page::new(name, body) }.respond(&user))
}

/// The machines of a pool, including recently deleted ones.
async fn machines(
    user: &AuthenticatedUser,
    pool: &str,
) -> Result<yard_sdk::pages::Rows<v1::Machine>> {
    let fetch_page = |page| async move {
        let request =
            v1::ListMachinesRequest { page: Some(page), pool: pool.into(), deleted: true };
        user.client.machines(request).await.map(|response| (response.machines, response.page))
    };
    Ok(all_pages(queries::warning_callback(user), fetch_page).await?)
}

async fn pool_nodes(user: &AuthenticatedUser, pool: &str) -> Result<Vec<v1::Node>> {
    let fetch_page = |page| async move {
        let request =
            v1::ListNodesRequest { page: Some(page), pool: pool.into(), ..Default::default() };
        user.client.nodes(request).await.map(|response| (response.nodes, response.page))
    };
    Ok(all_pages(queries::warning_callback(user), fetch_page).await?.rows)
}

/// Empty unless the pool is managed.
fn resize_button(pool: &v1::Pool) -> Markup {
    let Some(settings) = pools::provisioning(pool) else { return html! {} };
    let limits = [("Minimum VMs", "min", settings.min), ("Maximum VMs", "max", settings.max)];
    let fields = html! {
        @for (label, name, value) in limits {
            label {
                span { (label) }
                input type="number" name=(name) value=(value) min="0" max=(u32::MAX) required;
            }
        }
        (html::select("Jobs on VMs above the maximum", "running", "requeue", &RUNNING_JOBS_OPTIONS))
    };
    let effect = "The pool scales with demand between these limits.";
    let object_name = format!("pool {}", pool.name);
    html::action_button(&pools::url(&pool.name), &object_name, "Resize", effect, fields)
}

/// A pool's entry in the list. `budgets` are those of all pools and workspaces.
fn render_card(user: &AuthenticatedUser, pool: &v1::Pool, budgets: &[v1::Budget]) -> Markup {
    let is_of_pool =
        |budget: &&v1::Budget| budget.key.as_ref().is_some_and(|key| key.pool == pool.name);
    let description = pool.settings.as_ref().map_or("", |settings| &settings.description);
    let nodes = html::link(
        &with_query("nodes", &[("pool", &pool.name)]),
        text::count(pool.nodes.into(), "node"),
    );
    html! {
        section.card.pool id={ "pool-" (pool.name) } {
            div.row {
                h2 { (pool_link(&pool.name)) }
                span.muted.grow { (description) }
                @if user.is_operator() { (resize_button(pool)) }
            }
            @if let (Some(managed), Some(settings)) = (&pool.managed, pools::provisioning(pool)) {
                @let shapes: Vec<&str> = settings.shapes.iter().map(|shape| &*shape.name).collect();
                @let max_vms = text::count(settings.max.into(), "VM");
                @let total_micros = managed.time.unwrap_or_default().cost_micros;
                (pool_vms::render_problems(&pool.name, managed))
                (description_list(&[
                    ("Provider", &settings.provider),
                    ("Shapes", &shapes.join(", ")),
                    ("Capacity", &describe_capacity(settings)),
                    ("Size", &format!("{} to {max_vms}", settings.min)),
                    ("VMs", &managed_pool::describe_machines(managed)),
                    ("Cost per hour", &pool_vms::format_cost(managed, managed.hourly_micros)),
                    ("Total cost", &pool_vms::format_cost(managed, total_micros)),
                ]))
            } @else {
                (description_list(&[
                    ("Provider", &"None: an operator adds the nodes"),
                    ("Size", &nodes),
                    ("Each node has at least", &describe_node_minimums(pool)),
                ]))
            }
            @for budget in budgets.iter().filter(is_of_pool) { (budget_meter(budget)) }
        }
    }
}

/// The capacity and the nodes of a pool without a provider.
fn render_nodes(user: &AuthenticatedUser, name: &str, nodes: &[v1::Node]) -> Markup {
    let is_schedulable =
        |node: &v1::Node| node.state() == v1::NodeState::Up && node.conditions.is_empty();
    let mut sorted_nodes = Vec::from_iter(nodes);
    // Nodes that accept no jobs come first.
    sorted_nodes.sort_by_key(|node| is_schedulable(node));
    let rows = html! {
        @for node in sorted_nodes.iter().take(ROWS_SHOWN_MAX) {
            @let used = node.used.unwrap_or_default();
            @let total = node.amounts.unwrap_or_default();
            tr {
                td { (html::node_link(&node.name)) }
                td { (html::badge(&nodes::state_label(node))) }
                td.num { (used_gpu_count(node)) " / " (node.gpus.len()) }
                td.num { (text::cpus(used.cpu_milli)) " / " (text::cpus(total.cpu_milli)) }
                td.num { (text::bytes(used.memory_bytes)) " / " (text::bytes(total.memory_bytes)) }
                td.wrap { (nodes::condition_reasons(node)) }
            }
        }
    };
    let titles = ["Node", "State", ">GPUs", ">CPUs", ">Memory", "Problem"];
    let body = html! {
        @if nodes.is_empty() { (html::empty_state("This pool has no nodes.")) }
        @else { (html::table("Nodes", &titles, rows)) (truncation_note(nodes.len())) }
        @if user.is_operator() {
            p.muted { "This pool has no provider, and does not scale. To add a node:" }
            (command(&["yard node invite --pool", name]))
        }
    };
    let sum = |amount_of: fn(&v1::Node) -> u64| nodes.iter().map(amount_of).sum::<u64>();
    let usage_card = |label, used: u64, total: u64, format: fn(u64) -> String| {
        let ratio = html! { (format(used)) small { " / " (format(total)) } };
        stat_card(label, ratio, html::meter(used as f64 / total as f64))
    };
    let schedulable_count = nodes.iter().filter(|node| is_schedulable(node)).count();
    let used_gpus = sum(|node| used_gpu_count(node) as u64);
    let gpus = sum(|node| node.gpus.len() as u64);
    let used_cpus = sum(|node| node.used.unwrap_or_default().cpu_milli);
    let cpus = sum(|node| node.amounts.unwrap_or_default().cpu_milli);
    let used_memory = sum(|node| node.used.unwrap_or_default().memory_bytes);
    let memory = sum(|node| node.amounts.unwrap_or_default().memory_bytes);
    html! {
        div.stats {
            @let ratio = html! { (schedulable_count) small { " / " (nodes.len()) } };
            (stat_card("Nodes", ratio, "accept new jobs"))
            (usage_card("GPUs in use", used_gpus, gpus, |count| count.to_string()))
            (usage_card("CPUs in use", used_cpus, cpus, text::cpus))
            (usage_card("Memory in use", used_memory, memory, text::bytes))
        }
        (card("Nodes", body))
    }
}

fn render_settings(pool: &v1::Pool, queues: &[v1::Queue]) -> Markup {
    let settings = pool.settings.clone().unwrap_or_default();
    let queue_names: Vec<String> = queues
        .iter()
        .filter(|queue| crate::quotas::queue_uses_pool(queue, &pool.name))
        .map(|queue| queue.name.clone())
        .collect();
    let describe_mount = |mount: &v1::PoolMount| match mount.name.as_str() {
        "" => mount.path.clone(),
        name => format!("{}/{name} at {}", mount.workspace, mount.path),
    };
    let mounts: Vec<_> =
        settings.mounts.iter().flat_map(|list| &list.mounts).map(describe_mount).collect();
    let configured_lease_ms = (settings.lease_ms > 0).then_some(settings.lease_ms);
    let lease = pool.effective_lease_ms.or(configured_lease_ms).map(text::duration);
    let setup = view::setup::describe(pool);
    html! {
        @if let Some(managed) = &pool.managed { (render_provisioning(managed)) }
        (description_list(&[
            ("Description", &settings.description),
            ("Queues", &link_list(&queue_names, parts::queue_link)),
            ("Default image", &settings.image.unwrap_or_default()),
            ("Preloaded images", &settings.preload.unwrap_or_default().references.join(", ")),
            ("Volumes", &mounts.join(", ")),
            ("Required mounts", &settings.needs.unwrap_or_default().paths.join(", ")),
            ("Lease", &lease.unwrap_or_default()),
            ("Isolation", &view::isolation::pool_lines(pool).trim_end().replace('\n', "; ")),
            ("Nodes that ran the setup", &view::setup::cell(pool)),
        ]))
        @if !setup.is_empty() {
            details #setup { summary { "Setup script" } pre { (setup.trim()) } }
        }
    }
}

fn render_provisioning(managed: &v1::ManagedPool) -> Markup {
    let settings = managed.settings.clone().unwrap_or_default();
    let shapes = html! {
        @for line in managed_pool::shape_lines(managed) { div { (html::with_local_times(&line)) } }
    };
    description_list(&[
        ("Provider", &settings.provider),
        ("Capacity", &describe_capacity(&settings)),
        ("Size", &managed_pool::describe_size(&settings)),
        ("Zones", &settings.zones.join(", ")),
        ("VM image", &settings.vm_image),
        ("Boot timeout", &text::duration(settings.boot_timeout_ms)),
        ("Shapes", &shapes),
    ])
}

fn describe_capacity(settings: &v1::Provisioning) -> String {
    match (settings.capacity(), settings.on_demand_fallback) {
        (v1::Capacity::Dedicated | v1::Capacity::Unspecified, _) => "On demand".into(),
        (_, false) => text::capacity(settings.capacity),
        (_, true) => format!("{}, or else on demand", text::capacity(settings.capacity)),
    }
}

fn describe_node_minimums(pool: &v1::Pool) -> String {
    let Some(amounts) = pool.floor else { return String::new() };
    format!("{} CPUs, {} memory", text::cpus(amounts.cpu_milli), text::bytes(amounts.memory_bytes))
}

fn used_gpu_count(node: &v1::Node) -> usize {
    node.gpus.iter().filter(|gpu| gpu.parts_used > 0).count()
}
