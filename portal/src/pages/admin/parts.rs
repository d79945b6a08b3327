//! Small parts that the pages for pools, quotas and the cluster share.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::{self, banner};
use crate::input::encode_segment;
use crate::quotas;
use axum::http::StatusCode;
use maud::{Markup, html};
use yard_present::output::{Listing, Row, Tone};
use yard_present::text;
use yard_present::view::{access, budget};
use yard_proto::v1;

/// The most rows that a table without pagination shows.
pub(super) const ROWS_SHOWN_MAX: usize = 200;

/// A shell command, which one click selects. `parts` alternate between literal text, which comes
/// first, and values, which are quoted for the shell.
pub(super) fn command(parts: &[&str]) -> Markup {
    let quote_value = |(index, part): (usize, &&str)| {
        if index % 2 == 1 { text::shell_quote(part) } else { part.to_string() }
    };
    let words: Vec<String> = parts.iter().enumerate().map(quote_value).collect();
    html! { pre.shell { (words.join(" ")) } }
}

/// A folded card with the commands that change the objects on a page.
pub(super) fn operator_commands(commands: &[&[&str]]) -> Markup {
    html! {
        details #commands .commands {
            summary { "Commands for changes" }
            @for parts in commands { (command(parts)) }
        }
    }
}

pub(super) fn finding_banner(problem: &str, fix: &str) -> Markup {
    banner(Tone::Plain, &format!("{problem}; {fix}"))
}

/// A label in the color that `class` selects: `good`, `busy`, `warn`, `bad` or `dim`.
pub(super) fn colored_badge(class: &str, label: &str) -> Markup {
    html! { span.badge.(class) { (label) } }
}

/// A note that a table shows only the first [`ROWS_SHOWN_MAX`] of `total` rows; empty otherwise.
pub(super) fn truncation_note(total: usize) -> Markup {
    html! {
        @if total > ROWS_SHOWN_MAX {
            p.muted { "Only the first " (ROWS_SHOWN_MAX) " of " (total) " rows are shown." }
        }
    }
}

/// The first [`ROWS_SHOWN_MAX`] rows of a table of the CLI, or `empty_text` if it has none.
pub(super) fn truncated_table(
    mut listing: Listing,
    empty_text: &str,
    render_first_cell: impl Fn(&Row) -> Markup,
) -> Markup {
    let total = listing.rows.len();
    listing.rows.truncate(ROWS_SHOWN_MAX);
    html! {
        @if total == 0 { (html::empty_state(empty_text)) }
        @else { (html::listing_table(&listing, render_first_cell)) }
        (truncation_note(total))
    }
}

pub(super) fn queue_link(name: &str) -> Markup {
    html::link(&format!("queues/{}", encode_segment(name)), name)
}

pub(super) fn workspace_link(name: &str) -> Markup {
    html::link(&quotas::url(name), name)
}

/// Links, separated by commas.
pub(super) fn link_list(names: &[String], to_link: fn(&str) -> Markup) -> Markup {
    html! {
        @for (index, name) in names.iter().enumerate() { @if index > 0 { ", " } (to_link(name)) }
    }
}

/// The budgets that the user may see, with their spending.
pub(super) async fn budgets(user: &AuthenticatedUser) -> Result<Vec<v1::Budget>> {
    Ok(user.client.budgets(v1::ListBudgetsRequest {}).await?.budgets)
}

/// The spending of a budget, with a meter.
pub(super) fn budget_meter(entry: &v1::Budget) -> Markup {
    let spent_micros = entry.spent.unwrap_or_default().cost_micros;
    let limit_micros = entry.settings.as_ref().map_or(0, |settings| settings.limit_micros);
    let stops_jobs = entry.settings.as_ref().is_some_and(|settings| settings.stops_jobs);
    html! {
        div.budget {
            div.row {
                span.grow { "Budget: " (budget::summary(entry)) }
                @match entry.level() {
                    v1::BudgetLevel::Exhausted => (colored_badge("bad", "Exhausted")),
                    v1::BudgetLevel::Warning => (colored_badge("warn", "Warning")),
                    v1::BudgetLevel::Ok | v1::BudgetLevel::Unspecified => {},
                }
            }
            (html::meter(spent_micros as f64 / limit_micros as f64))
            p.hint {
                "At the limit, running jobs " @if stops_jobs { "are requeued" } @else { "finish" }
                ". Resets " (html::timestamp(entry.period_end_wall_ms)) "."
            }
        }
    }
}

/// The workspace with this name. If `name` is empty, the first of these is chosen:
///
/// 1. the user's default workspace, unless it is the one named `default`;
/// 2. a workspace in which the user has an explicit role;
/// 3. the workspace named `default`;
/// 4. the first of `workspaces`.
pub(super) fn choose_workspace<'a>(
    workspaces: &'a [v1::Workspace],
    grants: &[v1::Grant],
    name: &str,
) -> Result<&'a v1::Workspace> {
    let find = |name: &str| workspaces.iter().find(|workspace| workspace.name == name);
    // For a user with a cluster-wide role, the default workspace is `default`. The workspace of the
    // user's own team is more useful.
    let own_workspace = || grants.iter().find_map(|grant| find(&grant.workspace));
    let workspace = match (name, access::default_workspace(grants)) {
        ("", Some(access::DEFAULT_WORKSPACE) | None) => {
            own_workspace().or(find(access::DEFAULT_WORKSPACE)).or(workspaces.first())
        }
        ("", Some(name)) | (name, _) => find(name),
    };
    workspace.ok_or_else(|| {
        let message = format!("there is no workspace {name:?} in which you have the needed role");
        let names = access::abbreviated_list(workspaces.iter().map(|workspace| &workspace.name));
        WebError::new(StatusCode::NOT_FOUND, message, &format!("choose one of: {names}"))
    })
}

/// A form that chooses the workspace of the page at `url`; empty if there is no choice.
pub(super) fn workspace_selector(url: &str, workspaces: &[v1::Workspace], current: &str) -> Markup {
    let options: Vec<_> =
        workspaces.iter().map(|workspace| (&*workspace.name, &*workspace.name)).collect();
    html! {
        @if options.len() > 1 {
            form #filters .filters action=(url) {
                (html::select("Workspace", "workspace", current, &options))
                button { "Show" }
            }
        }
    }
}

/// The GPUs in use, followed by the quota if there is one: `6 / 8`.
pub(super) fn gpus_of_quota(usage: Option<v1::Holding>, limit: Option<v1::HolderLimit>) -> Markup {
    html! {
        (text::gpus(usage.unwrap_or_default().gpu_parts))
        @if let Some(parts) = limit.and_then(|limit| limit.gpu_parts) { " / " (text::gpus(parts)) }
    }
}
