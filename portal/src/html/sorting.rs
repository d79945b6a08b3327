//! Tables that are sorted by a click on a column's title.

use crate::error::{Result, WebError};
use crate::input::with_query;
use maud::{Markup, html};
use serde::Deserialize;
use std::cmp::Reverse;

/// A column of a table whose rows have the type `T`.
pub(crate) struct Column<T> {
    /// A leading `>` right-aligns the column. The query parameter `sort` names the column by the
    /// rest of its title, in lower case.
    pub(crate) title: &'static str,
    pub(crate) order: Order<T>,
}

pub(crate) enum Order<T> {
    Unsortable,
    /// Alphabetical, but with numbers by their value: `n2` precedes `n10`.
    Text(fn(&T) -> &str),
    SmallestFirst(fn(&T) -> u64),
    LargestFirst(fn(&T) -> u64),
}

/// The query parameters that choose the order of a table.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Sorting {
    /// The name of the column to sort by. If it is empty, the rows keep their order.
    sort: String,
    reverse: bool,
}

impl<T> Column<T> {
    fn label(&self) -> &'static str {
        self.title.trim_start_matches('>')
    }

    fn sort_name(&self) -> Option<String> {
        (!matches!(self.order, Order::Unsortable)).then(|| self.label().to_lowercase())
    }
}

impl Sorting {
    pub(crate) fn is_default(&self) -> bool {
        self.sort.is_empty()
    }

    /// Sorts the rows, and keeps the order of equal ones. Fails if no column has the chosen name.
    pub(crate) fn apply<T>(&self, columns: &[Column<T>], rows: &mut [T]) -> Result<()> {
        if self.is_default() {
            return Ok(());
        }
        let Some(column) = columns.iter().find(|column| self.has_chosen(column)) else {
            let names: Vec<String> = columns.iter().filter_map(Column::sort_name).collect();
            let fix = format!("sort by one of: {}", names.join(", "));
            return Err(WebError::invalid(format!("cannot sort by {:?}", self.sort), &fix));
        };
        match column.order {
            Order::Unsortable => {}
            Order::Text(text_of) => self.sort_by(rows, |row| natural_sort_key(text_of(row))),
            Order::SmallestFirst(number_of) => self.sort_by(rows, number_of),
            Order::LargestFirst(number_of) => self.sort_by(rows, |row| Reverse(number_of(row))),
        }
        Ok(())
    }

    /// The `th` elements of the table at `url`. The link of the chosen column reverses the order.
    pub(crate) fn header_cells<T>(&self, columns: &[Column<T>], url: &str) -> Markup {
        html! {
            @for column in columns {
                @let is_chosen = self.has_chosen(column);
                @let is_descending = matches!(column.order, Order::LargestFirst(_)) != self.reverse;
                @let direction = if is_descending { "descending" } else { "ascending" };
                th.num[column.title.starts_with('>')] aria-sort=[is_chosen.then_some(direction)] {
                    @if let Some(name) = column.sort_name() {
                        @let reverse = if is_chosen && !self.reverse { "true" } else { "" };
                        @let changes = [("sort", &*name), ("reverse", reverse), ("after", "")];
                        a.sort href=(with_query(url, &changes)) { (column.label()) }
                    } @else { (column.label()) }
                }
            }
        }
    }

    /// The fields with which a filter form keeps the order.
    pub(crate) fn hidden_inputs(&self) -> Markup {
        html! {
            (super::hidden_input("sort", &self.sort))
            @if self.reverse { (super::hidden_input("reverse", "true")) }
        }
    }

    fn has_chosen<T>(&self, column: &Column<T>) -> bool {
        column.sort_name().is_some_and(|name| name == self.sort)
    }

    fn sort_by<T, K: Ord>(&self, rows: &mut [T], key_of: impl Fn(&T) -> K) {
        if self.reverse {
            rows.sort_by_cached_key(|row| Reverse(key_of(row)));
        } else {
            rows.sort_by_cached_key(key_of);
        }
    }
}

/// A key that sorts text alphabetically, ignoring case, and the numbers in it by their value.
pub(crate) fn natural_sort_key(text: &str) -> Vec<u8> {
    let mut key = Vec::new();
    for part in text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if part[0].is_ascii_digit() {
            // Put the count of digits before a number, so that a longer number sorts later.
            key.extend([b'0', u8::try_from(part.len()).unwrap_or(u8::MAX)]);
        }
        key.extend(part.iter().map(u8::to_ascii_lowercase));
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column<String>; 2] = [
        Column { title: "Name", order: Order::Text(String::as_str) },
        Column { title: ">Length", order: Order::LargestFirst(|name| name.len() as u64) },
    ];

    fn sorted(sort: &str, reverse: bool) -> Result<String> {
        let mut rows = ["n10", "N9", "a", "n2"].map(String::from);
        Sorting { sort: sort.into(), reverse }.apply(&COLUMNS, &mut rows)?;
        Ok(rows.join(" "))
    }

    #[test]
    fn names_are_sorted_naturally_and_equal_rows_keep_their_order() {
        let unreversed = false;
        let reversed = true;
        assert_eq!(sorted("name", unreversed).unwrap(), "a n2 N9 n10");
        assert_eq!(sorted("length", unreversed).unwrap(), "n10 N9 n2 a");
        assert_eq!(sorted("length", reversed).unwrap(), "a N9 n2 n10");
        assert_eq!(sorted("size", unreversed).unwrap_err().fix, "sort by one of: name, length");
    }
}
