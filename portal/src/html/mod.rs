//! The parts that pages are built from. `maud` escapes every value.
//!
//! The content security policy forbids `style` attributes, so sizes are attributes of SVG elements.

pub(crate) mod ansi;
pub(crate) mod chart;
pub(crate) mod layout;
pub(crate) mod parallel;

use crate::input::{segment, with_query};
use maud::{Markup, Render, html};
use yard_present::output::{Listing, Row, Tone};
use yard_present::text::{self, NONE};

/// The classes `c0` and up in the style sheet.
pub(crate) const COLORS: usize = 8;

pub(crate) fn color(index: usize) -> String {
    format!("c{}", index % COLORS)
}

pub(crate) fn percent(fraction: f64) -> String {
    format!("{:.1}%", if fraction.is_nan() { 0.0 } else { 100.0 * fraction.clamp(0.0, 1.0) })
}

/// The state of a job, task, trial, node or machine.
pub(crate) fn badge(state: &str) -> Markup {
    let class = match state {
        "Succeeded" | "Up" | "Idle" | "Healthy" => "good",
        "Running" | "Preparing" | "Busy" => "busy",
        "Failed" | "Lost" | "Unhealthy" => "bad",
        "Cancelled" | "Stopped" | "Ended" | "Removed" | "Deleted" => "dim",
        _ => "warn",
    };
    html! { span.badge.(class) { (state) } }
}

/// A message of the CLI, whose commands are in backticks.
pub(crate) fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text::harmless(text).split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// A success, an error, or else a warning.
pub(crate) fn banner(tone: Tone, text: &str) -> Markup {
    let class = match tone {
        Tone::Good => "good",
        Tone::Bad => "bad",
        Tone::Plain | Tone::Busy | Tone::Dim => "warn",
    };
    html! { p.banner.(class) { (prose(text)) } }
}

pub(crate) fn card(title: &str, body: impl Render) -> Markup {
    html! { section.card { h2 { (title) } (body) } }
}

pub(crate) fn empty(text: &str) -> Markup {
    html! { p.empty { (prose(text)) } }
}

/// A large number with its label.
pub(crate) fn stat(label: &str, value: impl Render, detail: impl Render) -> Markup {
    html! { div.card.stat { span { (label) } strong { (value) } small { (detail) } } }
}

/// A bar that illustrates a number next to it.
pub(crate) fn meter(fraction: f64) -> Markup {
    html! { svg.meter aria-hidden="true" { rect width=(percent(fraction)) height="100%" {} } }
}

/// Names and values, without the empty ones.
pub(crate) fn facts(list: &[(&str, &dyn Render)]) -> Markup {
    let all = list.iter().map(|(name, value)| (name, value.render()));
    let shown = all.filter(|(_, value)| !value.0.is_empty() && value.0 != NONE);
    html! { dl.facts { @for (name, value) in shown { div { dt { (name) } dd { (value) } } } } }
}

/// A moment, which the script shows in the browser's time zone.
pub(crate) fn time(wall_ms: u64) -> Markup {
    html! { time datetime=(text::moment(wall_ms)) { (text::moment(wall_ms)) } }
}

pub(crate) fn link(address: &str, text: impl Render) -> Markup {
    html! { a href=(address) { (text) } }
}

pub(crate) fn node_link(name: &str) -> Markup {
    link(&format!("nodes/{}", segment(name)), name)
}

pub(crate) fn experiment_link(name: &str, workspace: &str) -> Markup {
    let address =
        with_query(&format!("experiments/{}", segment(name)), &[("workspace", workspace)]);
    html! { @if !name.is_empty() { (link(&address, name)) } }
}

/// A table that scrolls sideways on a narrow screen. A title that starts with `>` is right-aligned.
pub(crate) fn table(label: &str, titles: &[impl AsRef<str>], rows: Markup) -> Markup {
    html! {
        div.scroll tabindex="0" role="group" aria-label=(label) {
            table {
                thead { tr {
                    @for title in titles.iter().map(AsRef::as_ref) {
                        th.num[title.starts_with('>')] { (title.trim_start_matches('>')) }
                    }
                } }
                tbody { (rows) }
            }
        }
    }
}

/// A table of the CLI. `name` renders the first cell of a row.
pub(crate) fn listing(listing: &Listing, name: impl Fn(&Row) -> Markup) -> Markup {
    let columns = || {
        listing.columns.iter().enumerate().filter(|(_, it)| !it.is_wide() && !it.title().is_empty())
    };
    let title = |(_, column): (_, &yard_present::output::Column)| {
        let (first, rest) = column.title().split_at(1);
        let words =
            format!("{first}{}", rest.to_lowercase()).replace("Gpu", "GPU").replace("Cpu", "CPU");
        if column.is_right() { format!(">{words}") } else { words }
    };
    let rows = html! {
        @for row in &listing.rows { tr {
            @for (at, column) in columns() { td.num[column.is_right()] {
                @if at == 0 { (name(row)) }
                @else if column.title() == "STATE" { (badge(&row.cells[at])) }
                @else { (column.display(&row.cells[at])) }
            } }
        } }
    };
    table(listing.kind, &columns().map(title).collect::<Vec<_>>(), rows)
}

/// Links to the first and the next page of a list. `next` is empty on the last page.
pub(crate) fn pager(address: &str, next: &str) -> Markup {
    let page = |after| with_query(address, &[("after", after)]);
    let is_first = with_query(address, &[]) == page("");
    html! {
        @if !is_first || !next.is_empty() {
            div.row.pager {
                @if !is_first { a.button href=(page("")) { "First page" } }
                @if !next.is_empty() { a.button href=(page(next)) { "Next page" } }
            }
        }
    }
}

pub(crate) fn input(label: &str, name: &str, value: &str, placeholder: &str) -> Markup {
    html! { label { span { (label) } input name=(name) value=(value) placeholder=(placeholder); } }
}

/// A choice among values and their labels.
pub(crate) fn select(label: &str, name: &str, chosen: &str, options: &[(&str, &str)]) -> Markup {
    html! {
        label {
            span { (label) }
            select name=(name) {
                @for (value, text) in options {
                    option value=(value) selected[*value == chosen] { (text) }
                }
                @if options.iter().all(|it| it.0 != chosen) { option selected { (chosen) } }
            }
        }
    }
}

/// A button that asks for confirmation, and then posts `fields` to `OBJECT/VERB`.
pub(crate) fn action(object: &str, name: &str, verb: &str, effect: &str, fields: Markup) -> Markup {
    let address = format!("{object}/{}", verb.to_lowercase());
    let is_dangerous = verb == "Cancel";
    html! {
        button.danger[is_dangerous] id={ "open-" (address) } data-opens=(address) { (verb) }
        dialog id=(address) aria-label={ (verb) " " (name) } {
            form.stack method="post" action=(address) {
                h2 { (verb) " " (name) "?" }
                p { (effect) }
                (fields)
                div.row {
                    button.primary.danger[is_dangerous] { (verb) " " (name) }
                    button formmethod="dialog" formnovalidate { "Close" }
                }
            }
        }
    }
}
