//! `/reservations`: the nodes that are reserved for workspaces, now or later.

use super::parts::{self, ROWS_SHOWN_MAX, colored_badge, link_list, truncation_note};
use super::pool_link;
use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, banner, description_list, empty_state};
use crate::queries;
use axum::response::Response;
use maud::{Markup, html};
use yard_present::output::Tone;
use yard_present::text;
use yard_present::view::scheduling;
use yard_proto::v1;

const NODES_SHOWN_MAX: usize = 32;

pub(super) async fn page(viewer: AuthenticatedUser) -> Result<Response> {
    Access::VIEWER.require(&viewer, "show reservations")?;
    let mut reservations = queries::scheduling(&viewer).await?.reservations;
    reservations.sort_by_key(|reservation| reservation.from_wall_ms);
    let body = html! {
        @if reservations.is_empty() { div.card { (empty_state("No nodes are reserved.")) } }
        @for reservation in reservations.iter().take(ROWS_SHOWN_MAX) { (render(reservation)) }
        (truncation_note(reservations.len()))
        @if viewer.is_operator() {
            (parts::operator_commands(&[
                &["yard reserve --name NAME --workspace WORKSPACE --nodes N --from TIME --for 4h"],
                &["yard reservation rm NAME"],
            ]))
        }
    };
    let refresh_interval = RefreshInterval::Slow;
    Ok(Page { refresh_interval, ..Page::new("Reservations", body) }.respond(&viewer))
}

fn render(reservation: &v1::Reservation) -> Markup {
    let v1::Reservation { name, workspace, nodes, .. } = reservation;
    let later_starts_wall_ms = &reservation.later_from_wall_ms;
    let shown_nodes = &nodes[..nodes.len().min(NODES_SHOWN_MAX)];
    let node_links = html! {
        (link_list(shown_nodes, html::node_link))
        @if nodes.len() > shown_nodes.len() { " and " (nodes.len() - shown_nodes.len()) " more" }
    };
    // The name and the workspace are empty if the viewer may not see the workspace.
    let workspace_link = html! { @if !workspace.is_empty() { (parts::workspace_link(workspace)) } };
    html! {
        section.card {
            div.row {
                h2 { @if name.is_empty() { "Reserved for another workspace" } @else { (name) } }
                @if reservation.active { (colored_badge("busy", "Active")) }
                @else { (colored_badge("dim", "Planned")) }
            }
            @for warning in scheduling::reservation_warnings(reservation) {
                (banner(Tone::Plain, &warning))
            }
            (description_list(&[
                ("Workspace", &workspace_link),
                ("From", &html::timestamp(reservation.from_wall_ms)),
                ("Until", &html::timestamp(reservation.until_wall_ms)),
                ("Pool", &pool_link(&reservation.pool)),
                ("Nodes", &node_links),
            ]))
            @if !later_starts_wall_ms.is_empty() {
                details {
                    @let count = later_starts_wall_ms.len() as u64;
                    summary { "Repeats " (text::count(count, "more time")) }
                    @for wall_ms in later_starts_wall_ms { p { (html::timestamp(*wall_ms)) } }
                }
            }
        }
    }
}
