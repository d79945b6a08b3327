//! The parts that pages are built from. `maud` escapes every value.
//!
//! The content security policy forbids `style` attributes, so sizes are attributes of SVG elements.

pub(crate) mod ansi;
pub(crate) mod chart;
pub(crate) mod layout;
mod navigation;
pub(crate) mod parallel_coordinates;
pub(crate) mod selection;
pub(crate) mod sorting;

use crate::input::{encode_segment, with_query};
use maud::{Markup, PreEscaped, Render, html};
use yard_common::spec::time::rfc3339_to_wall_ms;
use yard_present::output::{Listing, Row, Tone};
use yard_present::text::{self, NONE};

/// The number of colors in the style sheet's palette: the classes `c0` to `c7`.
pub(crate) const COLOR_COUNT: usize = 8;

pub(crate) fn color_class(index: usize) -> String {
    format!("c{}", index % COLOR_COUNT)
}

pub(crate) fn format_percent(fraction: f64) -> String {
    format!("{:.1}%", if fraction.is_nan() { 0.0 } else { 100.0 * fraction.clamp(0.0, 1.0) })
}

pub(crate) fn is_empty(PreEscaped(html): &Markup) -> bool {
    html.is_empty()
}

/// A colored label for the state of a job, task, trial, node or machine.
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

/// Renders a message in the CLI's style: text in backticks becomes `<code>`, and timestamps outside
/// backticks are shown in the browser's time zone.
pub(crate) fn with_inline_code(text: &str) -> Markup {
    html! {
        @for (index, part) in text::sanitize(text).split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (with_local_times(part)) }
        }
    }
}

/// Renders a text whose UTC timestamps, in the format of [`text::timestamp`], are shown in the
/// browser's time zone.
pub(crate) fn with_local_times(text: &str) -> Markup {
    html! {
        @for word in text.split_inclusive(char::is_whitespace) {
            @let candidate = word.split_at_checked("2027-01-31T09:00:00Z".len());
            @let parsed = candidate
                .filter(|(head, _)| head.ends_with('Z'))
                .and_then(|(head, tail)| Some((rfc3339_to_wall_ms(head)?, tail)));
            @if let Some((wall_ms, tail)) = parsed { (timestamp(wall_ms)) (tail) } @else { (word) }
        }
    }
}

/// A message box. Any tone other than `Good` and `Bad` is shown as a warning.
pub(crate) fn banner(tone: Tone, text: &str) -> Markup {
    let class = match tone {
        Tone::Good => "good",
        Tone::Bad => "bad",
        Tone::Plain | Tone::Busy | Tone::Dim => "warn",
    };
    // The style sheet capitalizes a banner, but must not change a name such as `time_limit:`.
    let starts_with_name =
        text.split(' ').next().is_some_and(|word| word.contains(['_', '.', ':', '`']));
    html! { p.banner.(class).verbatim[starts_with_name] { (with_inline_code(text)) } }
}

pub(crate) fn card(title: &str, body: impl Render) -> Markup {
    html! { section.card { h2 { (title) } (body) } }
}

/// A message that is shown in place of missing content.
pub(crate) fn empty_state(text: &str) -> Markup {
    html! { p.empty { (with_inline_code(text)) } }
}

/// A card with one prominent number, its label and a line of detail.
pub(crate) fn stat_card(label: &str, value: impl Render, detail: impl Render) -> Markup {
    html! { div.card.stat { span { (label) } strong { (value) } small { (detail) } } }
}

/// A bar that is filled to `fraction`. Screen readers skip it.
pub(crate) fn meter(fraction: f64) -> Markup {
    html! {
        svg.meter aria-hidden="true" { rect width=(format_percent(fraction)) height="100%" {} }
    }
}

/// A list of names and values. Entries without a value are omitted.
pub(crate) fn description_list(entries: &[(&str, &dyn Render)]) -> Markup {
    let shown_entries = entries
        .iter()
        .map(|(name, value)| (name, value.render()))
        .filter(|(_, PreEscaped(value))| !value.is_empty() && *value != NONE);
    html! {
        dl.facts { @for (name, value) in shown_entries { div { dt { (name) } dd { (value) } } } }
    }
}

/// A timestamp, which `portal.js` converts to the browser's time zone.
pub(crate) fn timestamp(wall_ms: u64) -> Markup {
    html! { time datetime=(text::timestamp(wall_ms)) { (text::timestamp(wall_ms)) } }
}

pub(crate) fn link(url: &str, text: impl Render) -> Markup {
    html! { a href=(url) { (text) } }
}

pub(crate) fn node_link(name: &str) -> Markup {
    link(&format!("nodes/{}", encode_segment(name)), name)
}

pub(crate) fn experiment_link(name: &str, workspace: &str) -> Markup {
    let url =
        with_query(&format!("experiments/{}", encode_segment(name)), &[("workspace", workspace)]);
    html! { @if !name.is_empty() { (link(&url, name)) } }
}

/// A table that scrolls sideways on a narrow screen. `label` names the table for screen readers.
/// Start a column title with `>` to right-align it.
pub(crate) fn table(label: &str, titles: &[impl AsRef<str>], rows: Markup) -> Markup {
    table_with_header(label, header_cells(titles), rows)
}

/// The `th` elements for these titles. Start a title with `>` to right-align it.
pub(crate) fn header_cells(titles: &[impl AsRef<str>]) -> Markup {
    html! {
        @for title in titles.iter().map(AsRef::as_ref) {
            th.num[title.starts_with('>')] { (title.trim_start_matches('>')) }
        }
    }
}

/// Like [`table`], for a header that has controls.
pub(crate) fn table_with_header(label: &str, header_cells: Markup, rows: Markup) -> Markup {
    html! {
        div.scroll tabindex="0" role="group" aria-label=(label) {
            table { thead { tr { (header_cells) } } tbody { (rows) } }
        }
    }
}

/// Renders a table of the CLI, without untitled columns and those that only `-o wide` shows.
/// `render_first_cell` renders the first cell of each row, usually as a link.
pub(crate) fn listing_table(
    listing: &Listing,
    render_first_cell: impl Fn(&Row) -> Markup,
) -> Markup {
    let shown_columns = || {
        listing
            .columns
            .iter()
            .enumerate()
            .filter(|(_, column)| !column.is_wide_only() && !column.title().is_empty())
    };
    let sentence_case_title = |(_, column): (_, &yard_present::output::Column)| {
        let (initial, rest) = column.title().split_at(1);
        let title =
            format!("{initial}{}", rest.to_lowercase()).replace("Gpu", "GPU").replace("Cpu", "CPU");
        let title = title.replace("Wait-mean", "Mean wait").replace("Wait-max", "Longest wait");
        if column.is_right_aligned() { format!(">{title}") } else { title }
    };
    let rows = html! {
        @for row in &listing.rows { tr {
            @for (index, column) in shown_columns() { td.num[column.is_right_aligned()] {
                @if index == 0 { (render_first_cell(row)) }
                @else if column.title() == "STATE" { (badge(&row.cells[index])) }
                @else { (with_local_times(&column.display(&row.cells[index]))) }
            } }
        } }
    };
    table(listing.kind, &shown_columns().map(sentence_case_title).collect::<Vec<_>>(), rows)
}

/// Links to the first and the next page of the list at `url`. `next_key` is empty on the last page.
pub(crate) fn pager(url: &str, next_key: &str) -> Markup {
    let page_url = |after_key| with_query(url, &[("after", after_key)]);
    // This is the first page if clearing the `after` parameter leaves `url` unchanged.
    let is_first_page = with_query(url, &[]) == page_url("");
    html! {
        @if !is_first_page || !next_key.is_empty() {
            div.row.pager {
                @if !is_first_page { a.button href=(page_url("")) { "First page" } }
                @if !next_key.is_empty() { a.button href=(page_url(next_key)) { "Next page" } }
            }
        }
    }
}

/// Returns up to `size` rows from index `offset` on, and the key of the next page for [`pager`].
pub(crate) fn page_at<T>(rows: &[T], offset: usize, size: usize) -> (&[T], String) {
    let end = offset.saturating_add(size).min(rows.len());
    let next_key = if end < rows.len() { end.to_string() } else { String::new() };
    (&rows[offset.min(end)..end], next_key)
}

/// A form field that keeps a query parameter. It is omitted if `value` is empty.
pub(crate) fn hidden_input(name: &str, value: &str) -> Markup {
    html! { @if !value.is_empty() { input type="hidden" name=(name) value=(value); } }
}

/// The options of a [`select`] that filters by name: "All", and then each of `names`.
pub(crate) fn options_with_all<'a>(
    names: impl IntoIterator<Item = &'a str>,
) -> Vec<(&'a str, &'a str)> {
    [("", "All")].into_iter().chain(names.into_iter().map(|name| (name, name))).collect()
}

pub(crate) fn input(label: &str, name: &str, value: &str, placeholder: &str) -> Markup {
    html! { label { span { (label) } input name=(name) value=(value) placeholder=(placeholder); } }
}

/// A drop-down list. Each option is a value and its label. If `selected_value` is not among them,
/// it is added.
pub(crate) fn select(
    label: &str,
    name: &str,
    selected_value: &str,
    options: &[(&str, &str)],
) -> Markup {
    html! {
        label {
            span { (label) }
            select name=(name) {
                @for (value, text) in options {
                    option value=(value) selected[*value == selected_value] { (text) }
                }
                @if options.iter().all(|(value, _)| *value != selected_value) {
                    option selected { (selected_value) }
                }
            }
        }
    }
}

/// A choice whose options are all visible. Each option is a value and its label.
pub(crate) fn radios(
    label: &str,
    name: &str,
    selected_value: &str,
    options: &[(&str, &str)],
) -> Markup {
    html! {
        fieldset {
            legend { (label) }
            @for (value, text) in options {
                label {
                    input type="radio" name=(name) value=(value) checked[*value == selected_value];
                    div.capitalized { (with_inline_code(text)) }
                }
            }
        }
    }
}

/// A dialog that asks for a confirmation, and then posts the inputs in its content to `url`.
pub(crate) struct Dialog<'a> {
    pub(crate) id: &'a str,
    pub(crate) url: &'a str,
    /// Also the label of the button that confirms.
    pub(crate) title: &'a str,
    pub(crate) is_dangerous: bool,
}

impl Dialog<'_> {
    pub(crate) fn render(&self, content: Markup) -> Markup {
        html! {
            dialog id=(self.id) aria-label=(self.title) {
                form.stack method="post" action=(self.url) {
                    h2 { (self.title) "?" }
                    (content)
                    div.row {
                        button.primary.danger[self.is_dangerous] { (self.title) }
                        button formmethod="dialog" formnovalidate { "Close" }
                    }
                }
            }
        }
    }

    /// The dialog, and a button that opens it.
    pub(crate) fn with_button(&self, label: &str, content: Markup) -> Markup {
        html! {
            button.danger[self.is_dangerous] id={ "open-" (self.id) } data-opens=(self.id) {
                (label)
            }
            (self.render(content))
        }
    }
}

/// A button labeled `action` that opens a confirmation dialog, which posts `fields` to
/// `{object_url}/{action}`, with the action in lower case. `effect` explains the action to the
/// user.
pub(crate) fn action_button(
    object_url: &str,
    object_name: &str,
    action: &str,
    effect: &str,
    fields: Markup,
) -> Markup {
    let url = format!("{object_url}/{}", action.to_lowercase());
    let is_dangerous = matches!(action, "Cancel" | "Delete");
    let dialog =
        Dialog { id: &url, url: &url, title: &format!("{action} {object_name}"), is_dangerous };
    dialog.with_button(action, html! { p { (effect) } (fields) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_timestamps_outside_code_become_local_times() {
        let time = "2027-01-31T09:00:00Z";
        let element = format!("<time datetime=\"{time}\">{time}</time>");
        let text = format!("<from> {time}, `--at {time}` 2027-99-31T09:00:00Z");
        let expected =
            format!("&lt;from&gt; {element}, <code>--at {time}</code> 2027-99-31T09:00:00Z");
        assert_eq!(with_inline_code(&text).into_string(), expected);
    }

    #[test]
    fn a_page_beyond_the_last_row_is_empty() {
        assert_eq!(page_at(&[1, 2, 3], 0, 2), (&[1, 2][..], "2".into()));
        assert_eq!(page_at(&[1, 2, 3], 2, 2), (&[3][..], String::new()));
        assert_eq!(page_at(&[1, 2, 3], usize::MAX, 2), (&[][..], String::new()));
    }
}
