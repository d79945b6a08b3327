//! Reads a CSV-like table into rows of parameters. The first line is the header, which names the
//! columns.
//!
//! A column name contains no separator, so the separator can be detected from the header. Ambiguous
//! input is rejected with its line number, because a wrong guess would run tasks with wrong
//! parameters.

use super::each::ParamName;
use super::problem::{Issue, Problems, escaped_excerpt};
use super::rows::{Rows, syntax_problem};
use super::text::Ident;
use super::tree::{Key, Node, Style, Value};
use super::walk::Scalar;
use crate::Diagnostic;
use crate::csv::{Cursor, Field, Parser, Record, SEPARATORS, Unquoted};
use crate::decode::with_unix_line_breaks;
use crate::limits::ARRAY_EACH_ROWS_MAX;

/// Adds the rows of the table in `text` to `rows`. After a fatal problem, `rows` is empty.
pub(super) fn read(text: &str, rows: &mut Rows, problems: &mut Problems) {
    if let Err(problem) = try_read(&with_unix_line_breaks(text), rows, problems) {
        rows.list.clear();
        problems.push(*problem);
    }
}

/// A problem that stops the reading of the table.
type FatalProblem = Box<Diagnostic>;

/// The `column` of a problem that concerns a whole line.
const WHOLE_LINE: u32 = 0;

/// Builds a fatal problem. `column` is a character position in the line, not a column of the table.
/// Both `line` and `column` count from 1.
fn fatal_problem(line: u32, column: u32, message: &str, fix: &str) -> FatalProblem {
    Box::new(syntax_problem(line, column, message, fix))
}

fn try_read(text: &str, rows: &mut Rows, problems: &mut Problems) -> Result<(), FatalProblem> {
    let (separator, mut all_records) = read_records(text)?;
    let Some(((header_line, header), data_records)) = all_records.split_first_mut() else {
        return Ok(());
    };
    let column_indexes = validate_columns(*header_line, header, data_records, problems)?;
    if !problems.is_empty() {
        return Ok(());
    }
    if separator != ',' {
        convert_decimal_commas(data_records, separator, &mut rows.notes)?;
    }
    let looks_like_comment =
        |(_, fields): &&Record| fields[0].text.starts_with('#') && !fields[0].is_quoted;
    if let Some((line, _)) = data_records.iter().find(looks_like_comment) {
        rows.notes.push(format!("line {line} begins with #, but is read as a row, not a comment"));
    }
    rows.notes.extend(residue_note(header, &column_indexes, data_records));
    if let ([column_index], [_, ..]) = (column_indexes.as_slice(), &*data_records) {
        let task_count = data_records.len();
        let name = header[*column_index].text.to_ascii_uppercase();
        let note_start =
            if task_count == 1 { "1 task with" } else { &format!("{task_count} tasks, each with") };
        rows.single_column_note =
            Some(format!("{note_start} YARD_PARAM_{name}, as the first line names it"));
    }
    for (line, fields) in data_records {
        let column_entry = |column_index: &usize| {
            let name = &header[*column_index];
            let field = &fields[*column_index];
            let location = rows.location(*line, field.column);
            let value = Value::Scalar(field.text.clone(), Style::Quoted);
            (Key { text: name.text.clone(), at: location.clone() }, Node { value, at: location })
        };
        let value = Value::Map(column_indexes.iter().map(column_entry).collect());
        let row = Node { value, at: rows.location(*line, 1) };
        rows.list.push(row);
    }
    Ok(())
}

/// The separator, and the records from the header on.
fn read_records(text: &str) -> Result<(char, Vec<Record>), FatalProblem> {
    let mut cursor = Cursor { remaining: text, line: 1 };
    // Skip comments above the header. No column name starts with `#`.
    let is_comment_or_blank = |line: &str| line.starts_with('#') || line.trim().is_empty();
    while !cursor.remaining.is_empty() && is_comment_or_blank(cursor.rest_of_line()) {
        cursor.skip_line();
    }
    let mut parser = Parser::new(&mut cursor, None, Unquoted::Trimmed).map_err(|message| {
        fatal_problem(cursor.line, 1, &message, "separate all columns by commas")
    })?;
    // Read the header, the allowed rows and one more row, so that validation later rejects a table
    // that is too long.
    let records = std::iter::from_fn(|| parser.next_record(&mut cursor).transpose());
    let records: Result<_, _> = records.take(ARRAY_EACH_ROWS_MAX + 2).collect();
    let fix = "put a value with a separator, quote or line break in double quotes, and double any \
               quote inside it";
    let records =
        records.map_err(|message| fatal_problem(cursor.line, WHOLE_LINE, message, fix))?;
    Ok((parser.separator(), records))
}

/// Validates the header against the rows, and returns the indexes of the named columns. On success,
/// every row has a field at each of these indexes.
fn validate_columns(
    header_line: u32,
    header: &[Field],
    data_records: &mut [Record],
    problems: &mut Problems,
) -> Result<Vec<usize>, FatalProblem> {
    check_first_line(header_line, header, data_records)?;
    let named_indexes: Vec<usize> =
        (0..header.len()).filter(|index| !header[*index].is_blank()).collect();
    for (row_line, fields) in data_records.iter_mut() {
        // The number of fields up to the last one that is not blank.
        let used_len =
            fields.iter().rposition(|field| !field.is_blank()).map_or(0, |last| last + 1);
        let required_len = named_indexes.last().map_or(0, |last| last + 1);
        // Spreadsheets pad rows with empty fields, so a row may be longer than the header if the
        // extra fields are blank.
        if used_len > header.len() || fields.len() < required_len {
            let message =
                format!("the row has {} values, but the header has {required_len}", fields.len());
            let fix = "write a value for each column; quote values that contain a separator, and \
                 use a decimal point in numbers";
            return Err(fatal_problem(*row_line, WHOLE_LINE, &message, fix));
        }
        if let Some(index) =
            (0..used_len).find(|index| header[*index].is_blank() && !fields[*index].is_blank())
        {
            let value = escaped_excerpt(&fields[index].text);
            let message = format!(
                "column {} has no name, but contains {value} in line {row_line}",
                index + 1
            );
            let fix = "name it in the first line, or leave it out; in pandas: to_csv(..., \
                index=False)";
            return Err(fatal_problem(header_line, header[index].column, &message, fix));
        }
    }
    for (position, index) in named_indexes.iter().enumerate() {
        let Field { text, column, .. } = &header[*index];
        let has_same_name =
            |earlier_index: &&usize| header[**earlier_index].text.eq_ignore_ascii_case(text);
        // A plain list of files has no header, and its first line, such as `a.jpg`, would be a
        // valid `ParamName`. To reject such a list, a column whose first value looks like a file
        // name must be named by an `Ident`, which cannot contain a dot.
        let stem_and_extension =
            data_records.first().and_then(|(_, fields)| fields[*index].text.rsplit_once('.'));
        let looks_like_file_name = stem_and_extension
            .is_some_and(|(_, extension)| extension.starts_with(char::is_alphabetic));
        let name_issue = if looks_like_file_name {
            Ident::parse(text).err()
        } else {
            ParamName::parse(text).err()
        };
        if let Some(Issue { code, message, suggestion, fix, .. }) = name_issue {
            let message =
                format!("{} is not a valid parameter name: {message}", escaped_excerpt(text));
            let name_problem =
                syntax_problem(header_line, *column, &message, &format!("{fix} in this line"));
            problems.push(Diagnostic { nearest: suggestion, ..name_problem.with_code(code) });
        } else if let Some(earlier_index) = named_indexes[..position].iter().find(has_same_name) {
            let message = if header[*earlier_index].text == *text {
                format!("two columns are named {}", escaped_excerpt(text))
            } else {
                format!("{} and {text} would be one variable", header[*earlier_index].text)
            };
            problems.push(syntax_problem(header_line, *column, &message, "rename one"));
        }
    }
    Ok(named_indexes)
}

/// Rejects a first line that is not a header: a title, a row of values, or names that are separated
/// by spaces.
fn check_first_line(
    line: u32,
    header: &[Field],
    data_records: &[Record],
) -> Result<(), FatalProblem> {
    let count_non_blank =
        |fields: &[Field]| fields.iter().filter(|field| !field.is_blank()).count();
    let first_field = header.iter().find(|field| !field.is_blank());
    let Some(Field { text, column, .. }) = first_field else { return Ok(()) };
    let reject = |message: &str, fix: &str| Err(fatal_problem(line, *column, message, fix));
    let is_valid_name = Ident::parse(text).is_ok();
    let word_count = text.split_whitespace().count();
    let second_line = data_records.first().map(|(_, fields)| fields.as_slice()).unwrap_or_default();
    let second_line_contains = |c: char| second_line.iter().any(|field| field.text.contains(c));
    let may_be_title = count_non_blank(header) == 1
        && !header[0].is_blank()
        && (count_non_blank(second_line) > 1
            || !is_valid_name && SEPARATORS.into_iter().any(second_line_contains));
    if may_be_title && (header.len() > 1 || !is_valid_name) {
        let message = "the first line must name the parameters, and this looks like a title";
        return reject(message, "remove the lines above the header, or name every column here");
    }
    if text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '-' | '+' | '.' | '/')) {
        let message = format!(
            "the first line must name the parameters, and {} is a value",
            escaped_excerpt(text)
        );
        return reject(&message, "write a line with their names above it, such as lr,layers");
    }
    let has_same_word_count = |field: &Field| field.text.split_whitespace().count() == word_count;
    if header.len() == 1
        && word_count > 1
        && second_line.len() == 1
        && second_line.iter().all(has_same_word_count)
    {
        let fix = "separate columns by commas; a name has no spaces";
        return reject("spaces do not separate columns", fix);
    }
    Ok(())
}

/// Returns a note for the user if a row is probably no task: a repetition of the header, as in
/// tables that were concatenated, or a row with a text or a total in a numeric column.
fn residue_note(
    header: &[Field],
    column_indexes: &[usize],
    data_records: &[Record],
) -> Option<String> {
    /// Words that are valid values in a numeric column.
    const KEYWORDS_AMONG_NUMBERS: [&str; 7] =
        ["", "none", "null", "auto", "default", "true", "false"];
    let repeats_header = |(_, fields): &&Record| {
        column_indexes.iter().all(|index| fields[*index].text == header[*index].text)
    };
    if let Some((line_number, _)) = data_records.iter().find(repeats_header) {
        return Some(format!(
            "line {line_number} repeats the header, but becomes a task; remove it"
        ));
    }
    // A line that begins with `#` already gets a note.
    let rows = data_records.iter().filter(|(_, fields)| !fields[0].text.starts_with('#'));
    let rows = Vec::from_iter(rows);
    let is_text = |field: &Field| {
        number(field).is_none()
            && !KEYWORDS_AMONG_NUMBERS.contains(&field.text.to_ascii_lowercase().as_str())
    };
    // Each numeric column, and whether it has so many numbers that any text is suspect.
    let numeric_columns = Vec::from_iter(column_indexes.iter().filter_map(|&index| {
        let cells = rows.iter().map(|(_, fields)| &fields[index]);
        let number_count = cells.clone().filter_map(number).count();
        let text_count = cells.filter(|field| is_text(field)).count();
        (number_count >= text_count.max(1)).then_some((index, number_count >= 3 * text_count))
    }));
    let text_note = rows.iter().enumerate().find_map(|(position, (line, fields))| {
        let has_number = numeric_columns.iter().any(|(index, _)| number(&fields[*index]).is_some());
        // The errors of formulas begin with `#`, as in `#DIV/0!`.
        let (index, _) = numeric_columns.iter().find(|(index, is_suspect)| {
            is_text(&fields[*index])
                && (*is_suspect || !has_number || fields[*index].text.starts_with('#'))
        })?;
        let guess = if position == 0 && !has_number { "looks like a row of units: " } else { "" };
        Some(format!(
            "line {line} becomes a task, but {guess}{} is {}, and a number in other rows",
            header[*index].text,
            escaped_excerpt(&fields[*index].text)
        ))
    });
    let total_note = || {
        let indexes = Vec::from_iter(numeric_columns.iter().map(|(index, _)| *index));
        let line = find_total_row(&rows, &indexes)?;
        Some(format!("line {line} becomes a task, but has the sums or means of the rows above"))
    };
    Some(text_note.or_else(total_note)? + "; remove the line unless you mean it")
}

fn number(field: &Field) -> Option<f64> {
    field.text.parse().ok()
}

/// The line of the first row in which each number is the sum or the mean of those above it.
fn find_total_row(rows: &[&Record], numeric_indexes: &[usize]) -> Option<u32> {
    let mut columns = vec![(Vec::<f64>::new(), 0.0); numeric_indexes.len()];
    for (position, (line, fields)) in rows.iter().enumerate() {
        let mut is_total = position >= 2;
        // Columns such as `8, 8, 8` and `1, 2, 3` have totals by chance, and are not counted.
        let mut telling_count = 0;
        let mut number_count = 0;
        for (index, (above, sum)) in numeric_indexes.iter().zip(&mut columns) {
            let Some(value) = number(&fields[*index]) else { continue };
            let is_shown_as = |exact: f64| {
                let decimals = fields[*index].text.split_once('.').map(|(_, digits)| digits.len());
                let rounding = decimals.map_or(0.0, |count| 0.5 * 0.1_f64.powi(count as i32));
                (exact - value).abs() <= rounding + 1e-9 * value.abs()
            };
            is_total &= is_shown_as(*sum) || is_shown_as(*sum / above.len() as f64);
            if let (true, [.., a, b]) = (is_total, &above[..]) {
                telling_count += usize::from(!is_shown_as(2.0 * b - a) && !above.contains(&value));
            }
            above.push(value);
            *sum += value;
            number_count += 1;
        }
        // A total is the last row and has a label, or has more evidence in its numbers.
        let has_label = fields.iter().filter(|field| !field.is_blank()).count() > number_count;
        let is_last = position + 1 == rows.len();
        let evidence = telling_count * position + usize::from(has_label) + usize::from(is_last);
        if is_total && evidence >= if has_label { 4 } else { 6 } {
            return Some(*line);
        }
    }
    None
}

/// The notation of a decimal number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DecimalNotation {
    /// `0,5`
    Comma,
    /// `0.5`
    Point,
    /// `1.234,5` or `1 234,5`
    Grouped,
}

/// The notation of `text`, or `None` if it is not a number with a decimal separator.
fn decimal_notation(text: &str) -> Option<DecimalNotation> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let exponent = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
    let mut comma_count = 0;
    let mut point_count = 0;
    let mut space_count = 0;
    for c in digits.chars() {
        match c {
            '0'..='9' => {}
            ',' => comma_count += 1,
            '.' => point_count += 1,
            ' ' | '\u{a0}' | '\u{202f}' => space_count += 1,
            _ => return None,
        }
    }
    let is_valid_exponent =
        !exponent.is_empty() && exponent.bytes().all(|byte| byte.is_ascii_digit());
    match (comma_count, point_count, space_count) {
        _ if !is_valid_exponent || !digits.contains(|c: char| c.is_ascii_digit()) => None,
        (1, 0, 0) => Some(DecimalNotation::Comma),
        (0, 1, 0) => Some(DecimalNotation::Point),
        (1, 1.., _) | (1, _, 1..) | (1.., 1, _) => Some(DecimalNotation::Grouped),
        // An integer, a list, a version or an address.
        _ => None,
    }
}

/// Replaces decimal commas by points. Spreadsheets in locales with a decimal comma separate columns
/// by semicolons, but the tasks' programs expect points. Quoted values are not changed, and
/// ambiguous values are rejected.
fn convert_decimal_commas(
    data_records: &mut [Record],
    separator: char,
    notes: &mut Vec<String>,
) -> Result<(), FatalProblem> {
    let fields = data_records
        .iter()
        .flat_map(|(line, fields)| fields.iter().map(move |field| (line, field)));
    let unquoted_fields: Vec<_> = fields.filter(|(_, field)| !field.is_quoted).collect();
    let find_first = |notation| {
        unquoted_fields.iter().find(|(_, field)| decimal_notation(&field.text) == Some(notation))
    };
    let comma_field = find_first(DecimalNotation::Comma);
    let is_comma_ambiguous = separator != ';' || find_first(DecimalNotation::Point).is_some();
    let ambiguous_field =
        comma_field.filter(|_| is_comma_ambiguous).or(find_first(DecimalNotation::Grouped));
    if let Some((line, Field { text, column, .. })) = ambiguous_field {
        let message = format!("{text} may be a number or a text");
        let fix = format!("write the number with a decimal point alone, or the text as \"{text}\"");
        return Err(fatal_problem(**line, *column, &message, &fix));
    }
    let Some((line, Field { text, .. })) = comma_field else { return Ok(()) };
    let with_point = text.replace(',', ".");
    notes.push(format!("decimal commas are read as points: {text} in line {line} is {with_point}"));
    for field in data_records.iter_mut().flat_map(|(_, fields)| fields) {
        if !field.is_quoted && decimal_notation(&field.text) == Some(DecimalNotation::Comma) {
            field.text = field.text.replace(',', ".");
        }
    }
    Ok(())
}
