//! `/token`: creates a bearer token for the REST API, and shows it once.
//!
//! **Invariant:** a token expires with the session that created it, and signing out revokes
//! it. It is not a certificate, and is not valid at the coordinators. Only
//! `yard portal token`, with a renewable login, creates a token with a lifetime of its own.

use super::parts::command;
use crate::app::{AuthenticatedUser, Mode};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, banner, card};
use crate::sessions::{SessionSecret, new_secret};
use axum::response::Response;
use maud::{Markup, html};
use std::sync::Arc;
use yard_present::output::Tone;

/// The prefix by which people and secret scanners can recognize a token.
const TOKEN_PREFIX: &str = "yard-session-";

pub(super) async fn page(viewer: AuthenticatedUser) -> Response {
    let form =
        html! { form.row method="post" action="token" { button.primary { "Create token" } } };
    render(&viewer, form)
}

pub(super) async fn handle_post(viewer: AuthenticatedUser) -> Response {
    let token = format!("{TOKEN_PREFIX}{}", new_secret());
    viewer.app.sessions.insert(SessionSecret::Bearer(&token), Arc::clone(&viewer.session));
    tracing::info!(user = viewer.user.name, "user created an API token");
    let jobs_url = format!("{}api/v1/jobs", viewer.app.site.url);
    let result = html! {
        (banner(Tone::Good, "copy the token now: it is shown only once"))
        pre #token-text .shell { (token) }
        p { "With the token in the variable " code { "TOKEN" } ", this lists your jobs:" }
        (command(&["curl -H \"Authorization: Bearer $TOKEN\"", &jobs_url]))
    };
    render(&viewer, result)
}

fn render(viewer: &AuthenticatedUser, form_or_token: Markup) -> Response {
    let session_token_section = html! {
        p {
            "Anyone with this token can use the " (html::link("api/v1/openapi.json", "REST API"))
            " as " (viewer.user.name) ". "
            @match viewer.app.mode {
                Mode::Local { .. } => { "The token expires when " code { "yard ui" } " exits." },
                Mode::MultiUser(_) => {
                    "The token expires with your sign-in, on "
                    (html::timestamp(viewer.session.expires_wall_ms))
                    ", or when the portal restarts."
                },
            }
            " Signing out revokes it."
            " Only your 16 most recently used sign-ins and tokens stay valid."
        }
        (form_or_token)
    };
    let lasting_token_section = html! {
        p { "A token for the shared portal that lasts up to 30 days needs your CLI login:" }
        (command(&["yard portal token --life 7d"]))
        p { "For CI, an admin creates the credential of a service account:" }
        (command(&["yard user credential NAME"]))
    };
    let body = html! {
        (card("For this sign-in", session_token_section))
        (card("For scripts that run longer", lasting_token_section))
    };
    let refresh_interval = RefreshInterval::Never;
    Page { refresh_interval, ..Page::new("API token", body) }.respond(viewer)
}
