//! The layout that all pages share, and the response when an open page polls for an update.

use super::{banner, hidden_input, navigation, with_inline_code};
use crate::app::{AuthenticatedUser, PAGE_VERSION_HEADER};
use crate::assets;
use crate::error::WebError;
use crate::form_answers::{CONFIDENTIAL_FIELD, REQUEST_ID_FIELD};
use crate::sessions::{new_secret, sha256};
use crate::site::Site;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};
use yard_present::output::Tone;

/// How often an open page polls for an update. The discriminant is the interval in milliseconds.
#[derive(Clone, Copy, Default)]
pub(crate) enum RefreshInterval {
    #[default]
    Fast = 400,
    Slow = 3_000,
    Never = 0,
}

/// The parts of a page that differ between pages.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) title: String,
    /// Shown after the title, such as a state.
    pub(crate) subtitle: Markup,
    /// The buttons next to the title.
    pub(crate) actions: Markup,
    pub(crate) body: Markup,
    pub(crate) refresh_interval: RefreshInterval,
}

impl Page {
    pub(crate) fn new(title: impl Into<String>, body: Markup) -> Page {
        Page { title: title.into(), body, ..Default::default() }
    }

    /// Responds with the whole document. If an open page is polling, responds only with the content
    /// that can change, or with 204 if the page already shows that content.
    pub(crate) fn respond(self, viewer: &AuthenticatedUser) -> Response {
        let content = html! {
            div #live data-refresh=(self.refresh_interval as u32) {
                header #title { h1 { (self.title) } (self.subtitle) div.row { (self.actions) } }
                (navigation::section_tabs(viewer))
                div #warnings { @for text in viewer.warnings() { (banner(Tone::Plain, &text)) } }
                (self.body)
            }
        };
        // Only a poll has a page version: the hash of the content that the page shows.
        if let Some(shown_version) = &viewer.page_version {
            let content = content.into_string();
            let version = yard_runtime::digest::hex(&sha256(&content));
            return if version == *shown_version {
                StatusCode::NO_CONTENT.into_response()
            } else {
                ([(PAGE_VERSION_HEADER, version)], Html(content)).into_response()
            };
        }
        let mut flash_messages = std::mem::take(&mut *viewer.session.flash_messages.lock());
        // The warnings of an action may be ones that the page shows anyway.
        flash_messages.retain(|(tone, text)| {
            *tone != Tone::Plain || !content.0.contains(&with_inline_code(text).0)
        });
        let body = html! {
            a.skip href={ "./" (viewer.relative_url) "#main" } { "Skip to content" }
            (navigation::sidebar(viewer))
            main #main tabindex="-1" {
                div #status role="status" {
                    p #offline .banner.bad hidden {}
                    @for (tone, text) in flash_messages { (banner(tone, &text)) }
                }
                (content)
            }
        };
        document(&viewer.app.site, &self.title, body)
    }
}

pub(crate) fn page_without_navigation(site: &Site, title: &str, body: Markup) -> Response {
    let body = html! {
        main.bare.card.stack {
            img src=(assets::versioned_url("icon.svg")) alt="";
            h1 { (title) }
            (body)
        }
    };
    document(site, title, body)
}

pub(crate) fn error_page(site: &Site, error: &WebError) -> Response {
    let body = html! {
        (banner(Tone::Bad, &error.message))
        @if !error.fix.is_empty() { p { (with_inline_code(&error.fix)) } }
        a.button href="./" { "Go to the overview" }
    };
    page_without_navigation(site, error.status.canonical_reason().unwrap_or("Error"), body)
}

fn document(site: &Site, title: &str, body: Markup) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                base href=(site.base_path());
                title { (title) " · Trainyard" }
                link rel="icon" href=(assets::versioned_url("icon.svg"));
                link rel="stylesheet" href=(assets::versioned_url("portal.css"));
                script defer src=(assets::versioned_url("portal.js")) {}
            }
            body { (body) }
        }
    };
    Html(with_request_ids(&page.0)).into_response()
}

/// Gives each form that is posted a request id, unless it has one. The searched texts can only be
/// markup, because `maud` escapes `<` and `"` in values.
fn with_request_ids(page: &str) -> String {
    let id_input = hidden_input(REQUEST_ID_FIELD, &new_secret());
    let id_attribute = format!("name=\"{REQUEST_ID_FIELD}\"");
    let add_id = |part: &str| {
        let (attributes, content) = part.split_once('>').unwrap_or_default();
        if attributes.contains("method=\"post\"") && !content.contains(&id_attribute) {
            let is_confidential = content.contains("type=\"password\"");
            let marker =
                hidden_input(CONFIDENTIAL_FIELD, if is_confidential { "true" } else { "" });
            format!("{attributes}>{}{}{content}", id_input.0, marker.0)
        } else {
            part.into()
        }
    };
    page.split("<form ").map(add_id).collect::<Vec<_>>().join("<form ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_posted_form_gets_one_request_id_and_a_password_is_marked() {
        let page = html! {
            form action="jobs" { "<form method=\"post\">" }
            form method="post" { (hidden_input(REQUEST_ID_FIELD, "kept")) }
            form.stack method="post" {}
            form method="post" { input type="password"; }
        };
        let page = with_request_ids(&page.0);
        let counts = |name| page.split("</form>").map(|form| form.matches(name).count()).collect();
        let counts: [Vec<_>; 2] = [REQUEST_ID_FIELD, CONFIDENTIAL_FIELD].map(counts);
        assert_eq!(counts, [[0, 1, 1, 1, 0], [0, 0, 0, 1, 0]]);
    }
}
