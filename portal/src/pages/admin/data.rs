//! `/data`: named data and its versions, and the space that the viewer's files take.

use super::parts::{self, command, truncated_table};
use super::pools::redirect_with_outcome;
use crate::access::Access;
use crate::actions::success_outcome;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, card, stat_card};
use crate::input::{self, Query, with_query};
use axum::response::Response;
use bytes::Bytes;
use maud::html;
use serde::Deserialize;
use yard_present::text;
use yard_present::view::data as view;
use yard_proto::v1::Role;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    workspace: String,
    /// `NAME`, or `NAME@VERSION`. Empty for the list of all names.
    name: String,
}

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(selection): Query<Selection>,
) -> Result<Response> {
    Access::USER.require(&user, "show named data")?;
    let page = if selection.name.is_empty() {
        list_page(&user).await?
    } else {
        versions_page(&user, &selection).await?
    };
    Ok(Page { refresh_interval: RefreshInterval::Slow, ..page }.respond(&user))
}

pub(super) async fn handle_delete(user: AuthenticatedUser, body: Bytes) -> Result<Response> {
    let Selection { workspace, name: reference } = input::parse_form(&body)?;
    let data = user.data(Some(&workspace)).await?;
    data.remove(&reference).await.map_err(|error| WebError::from(error).in_field("name"))?;
    let outcome = success_outcome(&user, format!("data {reference} deleted"));
    let (name, _version) = reference.split_once('@').unwrap_or((&reference, ""));
    let has_versions = data.versions(name).await.is_ok();
    let next_url = if has_versions { url(&workspace, name) } else { "data".into() };
    Ok(redirect_with_outcome(&user, outcome, &next_url))
}

fn url(workspace: &str, name: &str) -> String {
    with_query("data", &[("workspace", workspace), ("name", name)])
}

async fn list_page(user: &AuthenticatedUser) -> Result<Page> {
    let (newest_versions, usage) = tokio::try_join!(
        user.list_data(/* workspace */ None),
        user.storage_usage(/* user */ None)
    )?;
    let table =
        truncated_table(view::listing(&newest_versions), "There is no named data.", |row| {
            let [workspace, name] =
                ["workspace", "name"].map(|key| row.value[key].as_str().unwrap_or(""));
            html::link(&url(workspace, name), name)
        });
    let usage_card = |label, used_bytes: u64, quota_bytes: u64| {
        let ratio = html! { (text::bytes(used_bytes)) small { " / " (text::bytes(quota_bytes)) } };
        stat_card(label, ratio, html::meter(used_bytes as f64 / quota_bytes as f64))
    };
    let body = html! {
        div.stats {
            (usage_card("Your data and outputs", usage.used_bytes, usage.quota_bytes))
            @if usage.bucket_quota_bytes > 0 {
                (usage_card("In the bucket", usage.bucket_used_bytes, usage.bucket_quota_bytes))
            }
        }
        (card("Newest versions", table))
        (parts::operator_commands(&[&["yard data put NAME PATH"], &["yard data usage"]]))
    };
    Ok(Page::new("Data", body))
}

async fn versions_page(user: &AuthenticatedUser, selection: &Selection) -> Result<Page> {
    let Selection { workspace, name } = selection;
    let data = user.data(Some(workspace.as_str()).filter(|name| !name.is_empty())).await?;
    let mut versions = data.versions(name).await?;
    versions.reverse();
    let workspace = versions.first().map_or(workspace, |version| &version.workspace);
    let is_operator = user.has_role(Role::Operator, workspace);
    let own_versions = versions.iter().filter(|it| is_operator || it.owner == user.user.name);
    let references: Vec<String> = own_versions.rev().map(view::reference).collect();
    let mut options: Vec<(&str, &str)> = references.iter().map(|it| (&**it, &**it)).collect();
    if references.len() > 1 && references.len() == versions.len() {
        options.push((name, "All versions"));
    }
    let actions = html! {
        @if let Some((oldest, _)) = options.first() {
            @let fields = html! {
                (html::hidden_input("workspace", workspace))
                (html::select("Version", "name", oldest, &options))
            };
            (html::action_button("data", "data", "Delete", "Its files cannot be restored.", fields))
        }
    };
    let table = truncated_table(view::listing(&versions), "", |row| html! { (row.cells[0]) });
    let body = html! {
        (card("Versions", table))
        (card("Download", command(&["yard data get", name, "--workspace", workspace])))
    };
    let subtitle = html! { span.muted { "Data of workspace " (workspace) } };
    Ok(Page { subtitle, actions, ..Page::new(name, body) })
}
