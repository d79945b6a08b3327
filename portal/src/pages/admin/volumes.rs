//! `/volumes`: the volumes of a workspace, and the names of its secrets. No API returns a secret's
//! value.

use super::parts::{self, truncated_table};
use super::quotas::WorkspaceQuery;
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, card};
use crate::input::Query;
use crate::queries;
use axum::response::Response;
use maud::html;
use yard_present::output::Row;
use yard_present::view::admin;
use yard_proto::v1::{self, Role};
use yard_sdk::pages::all_pages;

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Query(query): Query<WorkspaceQuery>,
) -> Result<Response> {
    Access::USER.require(&viewer, "show volumes and secrets")?;
    let mut workspaces = queries::workspaces(&viewer).await?;
    workspaces.retain(|workspace| viewer.has_role(Role::User, &workspace.name));
    let workspace_name =
        &parts::choose_workspace(&workspaces, &viewer.user.grants, &query.workspace)?.name;
    let client = &viewer.client;
    let fetch_volumes = |page| async move {
        let request =
            v1::ListVolumesRequest { page: Some(page), workspace: workspace_name.clone() };
        client.volumes(request).await.map(|response| (response.volumes, response.page))
    };
    let fetch_secrets = |page| async move {
        let request =
            v1::ListSecretsRequest { page: Some(page), workspace: workspace_name.clone() };
        client.secrets(request).await.map(|response| (response.secrets, response.page))
    };
    let (volumes, secrets) = tokio::try_join!(
        all_pages(queries::warning_callback(&viewer), fetch_volumes),
        all_pages(queries::warning_callback(&viewer), fetch_secrets),
    )?;
    let name_cell = |row: &Row| html! { (row.name) };
    let volume_table = truncated_table(
        admin::volume_listing(&volumes.rows),
        "This workspace has no volumes.",
        name_cell,
    );
    let secret_table = truncated_table(
        admin::secret_listing(&secrets.rows),
        "This workspace has no secrets.",
        name_cell,
    );
    let volume_command = ["yard mount create NAME KIND SOURCE --workspace", workspace_name];
    let secret_command = ["yard secret set NAME --workspace", workspace_name];
    let mut commands: Vec<&[&str]> = Vec::new();
    commands.extend(viewer.is_operator().then_some(&volume_command[..]));
    commands.extend(viewer.has_role(Role::Admin, workspace_name).then_some(&secret_command[..]));
    let secret_note = html! {
        p.muted.hint {
            "Only jobs receive the values. Your jobs get your "
            (html::link("secrets", "personal secret")) " instead, if it has the same name."
        }
    };
    let body = html! {
        (card("Volumes", volume_table))
        (card("Secrets", html! { (secret_table) (secret_note) }))
        @if !commands.is_empty() { (parts::operator_commands(&commands)) }
    };
    let page = Page {
        subtitle: html! { span.muted { "Workspace " (workspace_name) } },
        actions: parts::workspace_selector("volumes", &workspaces, workspace_name),
        refresh_interval: RefreshInterval::Slow,
        ..Page::new("Volumes and secrets", body)
    };
    Ok(page.respond(&viewer))
}
