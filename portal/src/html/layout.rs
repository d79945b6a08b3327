//! The layout that all pages share, and the response when an open page polls for an update.

use super::{banner, navigation, with_inline_code};
use crate::app::{AuthenticatedUser, PAGE_VERSION_HEADER};
use crate::assets;
use crate::error::WebError;
use crate::sessions::sha256;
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
    Html(page.into_string()).into_response()
}
