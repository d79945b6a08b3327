//! `/users` and `/workspaces`: users with their roles, and workspaces with their usage.

use super::parts::{self, colored_badge, gpus_of_quota, workspace_link};
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, empty_state};
use crate::input::{Query, with_query};
use crate::queries;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use yard_present::text;
use yard_present::view::access::role_in;
use yard_proto::v1::{self, Role};
use yard_sdk::pages::all_pages;

const PAGE_SIZE: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct NameFilter {
    #[serde(rename = "q")]
    search_text: String,
    /// Selects the users who have a role in this workspace.
    workspace: String,
    /// The name in the final row of the previous page.
    after: String,
}

impl NameFilter {
    /// Reduces `rows` to the requested page, sorted by name. Returns the value of `after` for the
    /// next page, or an empty string if this page is the last.
    fn select_page<T>(&self, rows: &mut Vec<T>, name_of: fn(&T) -> &str) -> String {
        let search_text = self.search_text.trim().to_lowercase();
        rows.retain(|row| {
            name_of(row).contains(&search_text) && name_of(row) > self.after.as_str()
        });
        rows.sort_by(|left, right| name_of(left).cmp(name_of(right)));
        let next_key =
            if rows.len() > PAGE_SIZE { name_of(&rows[PAGE_SIZE - 1]) } else { "" }.into();
        rows.truncate(PAGE_SIZE);
        next_key
    }
}

pub(super) async fn users_page(
    viewer: AuthenticatedUser,
    Query(filter): Query<NameFilter>,
) -> Result<Response> {
    Access::OPERATOR.require(&viewer, "show users")?;
    let mut users = fetch_users(&viewer).await?;
    let workspace = filter.workspace.trim();
    users.retain(|user| workspace.is_empty() || role_in(&user.grants, workspace) >= Role::Viewer);
    let next_key = filter.select_page(&mut users, |user| &user.name);
    let titles =
        ["User", "State", "Roles", "Unix account", "Single sign-on", ">Unfinished jobs", ">GPUs"];
    let rows = html! { @for user in &users { (render_user(user)) } };
    let body = html! {
        form #filters .filters action="users" {
            (html::input("Search", "q", &filter.search_text, "Part of a name"))
            (html::input("With a role in", "workspace", workspace, "Any workspace"))
            button { "Apply" }
        }
        section.card {
            @if users.is_empty() { (empty_state("No users match.")) }
            @else { (html::table("Users", &titles, rows)) }
        }
        (html::pager(&viewer.relative_url, &next_key))
        @if is_admin(&viewer) {
            (parts::operator_commands(&[
                &["yard user add NAME --unix LOGIN --workspace WORKSPACE --role user"],
                &["yard user invite NAME"],
                &["yard user set NAME --workspace WORKSPACE --role ROLE"],
                &["yard user disable NAME"],
            ]))
        }
    };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { refresh_interval, ..Page::new("Users", body) }.respond(&viewer))
}

pub(super) async fn workspaces_page(
    viewer: AuthenticatedUser,
    Query(filter): Query<NameFilter>,
) -> Result<Response> {
    Access::VIEWER.require(&viewer, "show workspaces")?;
    let mut workspaces = queries::workspaces(&viewer).await?;
    let next_key = filter.select_page(&mut workspaces, |workspace| &workspace.name);
    let titles = ["Workspace", "Your role", ">Unfinished jobs", ">Running tasks", ">GPUs", "Pages"];
    let rows = html! { @for workspace in &workspaces { (render_workspace(&viewer, workspace)) } };
    let body = html! {
        form #filters .filters action="workspaces" {
            (html::input("Search", "q", &filter.search_text, "Part of a name"))
            button { "Apply" }
        }
        section.card {
            @if workspaces.is_empty() { (empty_state("No workspaces match.")) }
            @else { (html::table("Workspaces", &titles, rows)) }
        }
        (html::pager(&viewer.relative_url, &next_key))
        @if is_admin(&viewer) { (parts::operator_commands(&[&["yard workspace create NAME"]])) }
    };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { refresh_interval, ..Page::new("Workspaces", body) }.respond(&viewer))
}

async fn fetch_users(viewer: &AuthenticatedUser) -> Result<Vec<v1::User>> {
    let fetch_page = |page| async move {
        let request = v1::ListUsersRequest { page: Some(page) };
        viewer.client.users(request).await.map(|response| (response.users, response.page))
    };
    Ok(all_pages(queries::warning_callback(viewer), fetch_page).await?.rows)
}

fn is_admin(viewer: &AuthenticatedUser) -> bool {
    Access::Cluster(Role::Admin).allows(&viewer.user.grants)
}

fn render_user(user: &v1::User) -> Markup {
    let single_sign_on = match user.sso() {
        v1::Sso::Unspecified => text::NONE,
        _ if user.sso_needs_link => "Must be linked again",
        v1::Sso::Groups => "Yes, with roles from groups",
        v1::Sso::Local => "Yes",
    };
    let jobs_url = with_query("jobs", &[("owner", &user.name)]);
    html! {
        tr {
            td { (html::link(&with_query("audit", &[("user", &user.name)]), &user.name)) }
            td {
                @if user.disabled { (colored_badge("bad", "Disabled")) }
                @else { (colored_badge("good", "Enabled")) }
            }
            td.wrap {
                @if user.grants.is_empty() { "None" }
                @for grant in &user.grants { div {
                    (text::role(grant.role)) " in "
                    @if grant.workspace.is_empty() { "the whole cluster" }
                    @else { (workspace_link(&grant.workspace)) }
                } }
            }
            td { @if user.unix_login.is_empty() { (text::NONE) } @else { (user.unix_login) } }
            td { (single_sign_on) }
            td.num { (html::link(&jobs_url, user.held.unwrap_or_default().jobs)) }
            td.num { (gpus_of_quota(user.held, user.limit)) }
        }
    }
}

fn render_workspace(viewer: &AuthenticatedUser, workspace: &v1::Workspace) -> Markup {
    let name = &workspace.name;
    let usage = workspace.held.unwrap_or_default();
    let link = |page, label| html::link(&with_query(page, &[("workspace", name)]), label);
    html! {
        tr {
            td { (workspace_link(name)) }
            td { (text::role(role_in(&viewer.user.grants, name).into())) }
            td.num { (usage.jobs) }
            td.num { (usage.tasks) }
            td.num { (gpus_of_quota(workspace.held, workspace.limit)) }
            td.links {
                (link("jobs", "Jobs"))
                @if viewer.has_role(Role::User, name) { (link("volumes", "Volumes and secrets")) }
                @if viewer.is_operator() { (link("users", "Users")) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_continue_after_the_last_name() {
        let names = || Vec::from_iter((0..150).rev().map(|number| format!("user{number:03}")));
        let mut first_page = names();
        let after = NameFilter::default().select_page(&mut first_page, String::as_str);
        let mut last_page = names();
        let filter = NameFilter { after, ..Default::default() };
        assert_eq!(filter.select_page(&mut last_page, String::as_str), "");
        assert_eq!([first_page.len(), last_page.len()], [100, 50]);
        assert_eq!(last_page[0], "user100");
    }
}
