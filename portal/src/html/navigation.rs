//! The main navigation, and the tabs of its sections. Both omit the pages that a user may not see.

use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::assets;
use maud::{Markup, html};

/// An entry of the main navigation. It links to the first of its pages that the user may see, and
/// has that page's label.
struct Section {
    /// An SVG path.
    icon: &'static str,
    pages: &'static [PageLink],
}

struct PageLink {
    /// The first path segment of the page, and of the pages below it.
    url: &'static str,
    label: &'static str,
    access: Access,
}

const fn page(url: &'static str, label: &'static str, access: Access) -> PageLink {
    PageLink { url, label, access }
}

static SECTIONS: [Section; 8] = [
    Section {
        icon: "M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z",
        pages: &[page("", "Overview", Access::SignedIn)],
    },
    Section {
        icon: "M7 5h10M7 10h10M7 15h10M3 5h.5M3 10h.5M3 15h.5",
        pages: &[page("jobs", "Jobs", Access::VIEWER)],
    },
    Section {
        icon: "M7 3h6M8 3v5l-4.5 9h13L12 8V3M6 13h8",
        pages: &[page("experiments", "Experiments", Access::VIEWER)],
    },
    Section {
        icon: "M4 5c0-2.7 12-2.7 12 0s-12 2.7-12 0v10c0 2.7 12 2.7 12 0V5M4 10c0 2.7 12 2.7 12 0",
        pages: &[
            page("data", "Data", Access::USER),
            page("secrets", "Personal secrets", Access::USER),
            page("volumes", "Volumes and secrets", Access::USER),
        ],
    },
    Section {
        icon: "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.5M6 14h.5",
        pages: &[page("nodes", "Nodes", Access::VIEWER)],
    },
    Section {
        icon: "M10 3l7 4-7 4-7-4zM3 10.5l7 4 7-4M3 14l7 4 7-4",
        pages: &[page("pools", "Pools", Access::VIEWER)],
    },
    Section {
        icon: "M3 17h14M5.5 14V9M10 14V3M14.5 14V7",
        pages: &[
            page("quotas", "Quotas", Access::VIEWER),
            page("usage", "Usage", Access::VIEWER),
            page("costs", "Costs", Access::VIEWER),
            page("queues", "Queues", Access::VIEWER),
            page("reservations", "Reservations", Access::VIEWER),
        ],
    },
    Section {
        icon: "M2.5 10H6l2.5-6 3 12 2.5-6h3.5",
        pages: &[
            page("cluster", "Cluster", Access::SignedIn),
            page("events", "Events", Access::CLUSTER_VIEWER),
            page("audit", "Audit log", Access::VIEWER),
            page("users", "Users", Access::OPERATOR),
            page("workspaces", "Workspaces", Access::VIEWER),
            page("token", "API token", Access::SignedIn),
        ],
    },
];

impl Section {
    fn is_current(&self, user: &AuthenticatedUser) -> bool {
        self.pages.iter().any(|page| page.is_current(user))
    }

    fn visible_pages(&self, user: &AuthenticatedUser) -> Vec<&PageLink> {
        self.pages.iter().filter(|page| page.access.allows(&user.user.grants)).collect()
    }
}

impl PageLink {
    fn is_current(&self, user: &AuthenticatedUser) -> bool {
        user.relative_url.split(['/', '?']).next() == Some(self.url)
    }
}

pub(super) fn sidebar(user: &AuthenticatedUser) -> Markup {
    html! {
        aside data-user=(user.user.id) {
            a.brand href="./" { img src=(assets::versioned_url("icon.svg")) alt=""; "Trainyard" }
            nav aria-label="Main" {
                @for section in &SECTIONS {
                    @if let Some(page) = section.visible_pages(user).first() {
                        @let aria_current = section.is_current(user).then_some("page");
                        a href={ "./" (page.url) } aria-current=[aria_current] {
                            svg viewBox="0 0 20 20" aria-hidden="true" { path d=(section.icon) {} }
                            (page.label)
                        }
                    }
                }
            }
            @if user.can_submit() { a.button.primary href="submit" { "New job" } }
            form method="post" action="logout" { span { (user.user.name) } button { "Sign out" } }
        }
    }
}

/// The tabs of the current section; empty unless the user may see at least two of its pages.
pub(super) fn section_tabs(user: &AuthenticatedUser) -> Markup {
    let section = SECTIONS.iter().find(|section| section.is_current(user));
    let pages = section.map(|section| section.visible_pages(user)).unwrap_or_default();
    html! {
        @if pages.len() > 1 {
            nav #section .tabs aria-label="Section" {
                @for page in pages {
                    a href=(page.url) aria-current=[page.is_current(user).then_some("page")] {
                        (page.label)
                    }
                }
            }
        }
    }
}
