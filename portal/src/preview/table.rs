//! The rows and columns that a preview shows, within its limits.

const ROWS_MAX: usize = 500;
const COLUMNS_MAX: usize = 50;
const CELL_CHARACTERS_MAX: usize = 500;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) titles: Vec<String>,
    /// A row may have fewer cells than there are titles.
    pub(crate) rows: Vec<Vec<String>>,
    has_more_rows: bool,
    has_more_columns: bool,
    has_shortened_cells: bool,
}

impl Table {
    /// Whether a column has at least one number, and all its other cells are numbers or empty. Such
    /// a column is aligned to the right.
    pub(crate) fn is_numeric(&self, column: usize) -> bool {
        let cells = || self.rows.iter().filter_map(|row| row.get(column));
        let is_number = |cell: &String| cell.trim().parse::<f64>().is_ok();
        cells().any(is_number) && cells().all(|cell| cell.is_empty() || is_number(cell))
    }

    /// Adds a column. Returns its index, or `None` at the limit.
    pub(super) fn add_column(&mut self, title: &str) -> Option<usize> {
        if self.titles.len() == COLUMNS_MAX {
            self.has_more_columns = true;
            return None;
        }
        let title = self.shorten(title);
        self.titles.push(title);
        Some(self.titles.len() - 1)
    }

    /// Adds an empty row. Returns false at the limit.
    pub(super) fn add_row(&mut self) -> bool {
        self.has_more_rows = self.rows.len() == ROWS_MAX;
        if !self.has_more_rows {
            self.rows.push(Vec::new());
        }
        !self.has_more_rows
    }

    /// Sets a cell of the last row.
    pub(super) fn set_cell(&mut self, column: usize, text: &str) {
        let text = self.shorten(text);
        let row = self.rows.last_mut().expect("a row was added");
        row.resize(row.len().max(column + 1), String::new());
        row[column] = text;
    }

    /// A sentence for each limit that was reached.
    pub(super) fn omissions(&self) -> Vec<String> {
        let sentences = [
            (self.has_more_rows, format!("Only the first {ROWS_MAX} rows are shown.")),
            (self.has_more_columns, format!("Only the first {COLUMNS_MAX} columns are shown.")),
            (
                self.has_shortened_cells,
                format!("Cells are shortened to {CELL_CHARACTERS_MAX} characters."),
            ),
        ];
        sentences.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
    }

    fn shorten(&mut self, text: &str) -> String {
        let Some((end, _)) = text.char_indices().nth(CELL_CHARACTERS_MAX) else {
            return text.into();
        };
        self.has_shortened_cells = true;
        format!("{}…", &text[..end])
    }
}
