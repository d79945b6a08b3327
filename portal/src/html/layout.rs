//! The layout that all pages share, and the response when an open page polls for an update.

use super::{banner, with_inline_code};
use crate::app::{AuthenticatedUser, PAGE_VERSION_HEADER};
use crate::assets;
use crate::error::WebError;
use crate::sessions::{lock, sha256};
use crate::site::Site;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};
use yard_present::output::Tone;

/// The navigation links, each as its relative URL, its label, and the SVG path of its icon.
const NAVIGATION_LINKS: [[&str; 3]; 6] = [
    ["", "Overview", "M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z"],
    ["jobs", "Jobs", "M7 5h10M7 10h10M7 15h10M3 5h.5M3 10h.5M3 15h.5"],
    ["experiments", "Experiments", "M7 3h6M8 3v5l-4.5 9h13L12 8V3M6 13h8"],
    ["nodes", "Nodes", "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.5M6 14h.5"],
    ["pools", "Pools", "M10 3l7 4-7 4-7-4zM3 10.5l7 4 7-4M3 14l7 4 7-4"],
    ["usage", "Usage", "M3 17h14M5.5 14V9M10 14V3M14.5 14V7"],
];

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
        let flash_messages = std::mem::take(&mut *lock(&viewer.session.flash_messages));
        let body = html! {
            a.skip href={ "./" (viewer.relative_url) "#main" } { "Skip to content" }
            (navigation(viewer))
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

fn navigation(viewer: &AuthenticatedUser) -> Markup {
    let current_section = viewer.relative_url.split(['/', '?']).next();
    html! {
        aside {
            a.brand href="./" { img src=(assets::versioned_url("icon.svg")) alt=""; "Trainyard" }
            nav aria-label="Main" {
                @for [url, label, icon] in NAVIGATION_LINKS {
                    @let aria_current = (current_section == Some(url)).then_some("page");
                    a href={ "./" (url) } aria-current=[aria_current] {
                        svg viewBox="0 0 20 20" aria-hidden="true" { path d=(icon) {} }
                        (label)
                    }
                }
            }
            @if viewer.can_submit() { a.button.primary href="submit" { "New job" } }
            form method="post" action="logout" { span { (viewer.user.name) } button { "Sign out" } }
        }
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
