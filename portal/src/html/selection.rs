//! Checkboxes that select the rows of a table, and the toolbar that acts on the selection.
//!
//! `tables.js` keeps the selection, so that it survives the page's updates. A page has at most one
//! table with a selection.

use maud::{Markup, html};

/// The header cell, whose checkbox selects all rows of the page.
pub(crate) fn header_cell() -> Markup {
    html! {
        th.select {
            label {
                input #select-all type="checkbox" autocomplete="off";
                span.unseen { "Select all rows" }
            }
        }
    }
}

/// The cell with the checkbox of one row. `selector` names the row's job or task, such as `812` or
/// `812[3]`. `operations` are the names of the toolbar's buttons that apply to the row.
pub(crate) fn cell(selector: &str, label: &str, operations: &[&str]) -> Markup {
    html! {
        td.select {
            label {
                input id={ "select-" (selector) } type="checkbox" autocomplete="off"
                    aria-label={ "Select " (label) } data-selects=(selector) data-label=(label)
                    data-operations=(operations.join(" "));
            }
        }
    }
}

/// The toolbar, which is shown while rows are selected. Each of `buttons` has the attribute
/// `data-operation`, and is shown if that operation applies to a selected row.
pub(crate) fn toolbar(buttons: Markup) -> Markup {
    html! {
        div #selection .row role="group" aria-label="Selection" hidden {
            strong #selection-count aria-live="polite" {}
            (buttons)
            a #compare-selection .button href="compare" { "Compare" }
            span #compare-hint .muted { "Select 2 to 8 to compare" }
            button #clear-selection { "Clear" }
        }
    }
}
