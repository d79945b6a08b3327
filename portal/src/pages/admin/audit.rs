//! `/audit`: the audit log, newest first. Operators see all records, and other users their own.

use super::parts::{colored_badge, queue_link, workspace_link};
use super::pool_link;
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, empty_state};
use crate::input::{Query, with_query};
use crate::queries::DEFAULT_PAGE_SIZE;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use yard_common::spec::time::{Direction, Time};
use yard_present::output::Tone;
use yard_proto::v1;
use yard_sdk::usage::Zone;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct AuditFilter {
    user: String,
    /// The kind and the name of one object, such as `job 812`.
    object: String,
    since: String,
    until: String,
    /// The key after which this page of records begins; empty for the first page.
    after: String,
}

impl AuditFilter {
    fn to_request(&self, now_wall_ms: u64) -> Result<v1::AuditRequest> {
        let resolve = |field: &str, text: &str| -> Result<Option<u64>> {
            if text.is_empty() {
                return Ok(None);
            }
            let time = Time::parse(text.trim(), Direction::Past)
                .map_err(|fix| WebError::invalid(format!("invalid {field} {text:?}"), &fix))?;
            Ok(Some(Zone::default().resolve(time, now_wall_ms)?))
        };
        let since_wall_ms = resolve("since", &self.since)?.unwrap_or(0);
        let until_wall_ms = resolve("until", &self.until)?;
        if until_wall_ms.is_some_and(|until_wall_ms| until_wall_ms <= since_wall_ms) {
            let message = format!("until ({:?}) is not after since ({:?})", self.until, self.since);
            return Err(WebError::invalid(message, "give an earlier since"));
        }
        let after_key = self.after.clone();
        Ok(v1::AuditRequest {
            page: Some(v1::Page { size: DEFAULT_PAGE_SIZE, after_key, applied_index: 0 }),
            user: self.user.trim().into(),
            object: self.object.split_whitespace().collect::<Vec<_>>().join(" "),
            since_wall_ms,
            until_wall_ms,
        })
    }
}

pub(super) async fn page(
    user: AuthenticatedUser,
    Query(filter): Query<AuditFilter>,
) -> Result<Response> {
    Access::VIEWER.require(&user, "show the audit log")?;
    // An invalid filter is reported below the form, which keeps what was typed.
    let records = match filter.to_request(yard_sdk::now_wall_ms()) {
        Ok(request) => render_records(&user, user.client.audit(request).await?),
        Err(error) => html::banner(Tone::Bad, &error.message_with_fix()),
    };
    let body = html! {
        form #filters .filters action="audit" {
            @if user.is_operator() { (html::input("User", "user", &filter.user, "All")) }
            (html::input("Object", "object", &filter.object, "job 812, pool gpu"))
            (html::input("Since", "since", &filter.since, "7d, or a UTC date"))
            (html::input("Until", "until", &filter.until, "now"))
            button { "Apply" }
        }
        (records)
    };
    let subtitle = html! {
        @if !user.is_operator() { span.muted { "Your own actions; operators see all" } }
    };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { subtitle, refresh_interval, ..Page::new("Audit log", body) }.respond(&user))
}

fn render_records(user: &AuthenticatedUser, response: v1::AuditResponse) -> Markup {
    user.add_warnings(response.warnings);
    let rows = html! {
        @for record in &response.records { tr {
            td { (html::timestamp(record.wall_ms)) }
            td { (html::link(&with_query("audit", &[("user", &record.user)]), &record.user)) }
            td { (record.action) }
            td { (render_object(&record.object)) }
            td.sentence {
                (record.detail)
                @if !record.error.is_empty() {
                    p { (colored_badge("bad", "Rejected")) " " (record.error) }
                }
            }
        } }
    };
    html! {
        section.card {
            @if response.records.is_empty() {
                (empty_state("No records match. Write an object as in `job 812`."))
            } @else {
                (html::table("Audit log", &["Time", "User", "Action", "Object", "Detail"], rows))
            }
        }
        (html::pager(&user.relative_url, &response.page.unwrap_or_default().next_key))
    }
}

/// An object's kind and name, with a link if the portal has a page for it.
fn render_object(object: &str) -> Markup {
    let (kind, name) = object.split_once(' ').unwrap_or((object, ""));
    let link = match kind {
        _ if !yard_common::name::is_name(name) => return html! { (object) },
        "job" => html::link(&format!("jobs/{name}"), name),
        "node" => html::node_link(name),
        "pool" => pool_link(name),
        "queue" => queue_link(name),
        "workspace" => workspace_link(name),
        _ => html! { (name) },
    };
    html! { (kind) " " (link) }
}
