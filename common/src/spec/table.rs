//! Reads a CSV-like table into rows of parameters. The first line is the header, which names the
//! columns.
//!
//! A column name contains no separator, so the separator can be detected from the header. Ambiguous
//! input is rejected with its line number, because a wrong guess would run tasks with wrong
//! parameters.

use super::each::ParamName;
use super::problem::{Issue, Problem, Problems, escaped_excerpt};
use super::rows::{Rows, syntax_problem};
use super::text::Ident;
use super::tree::{Key, Node, Style, Value};
use super::walk::Scalar;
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
type FatalProblem = Box<Problem>;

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
    rows.notes.extend(header_like_row_note(header, &column_indexes, data_records));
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
        if let Some(Issue { code, message, suggestion, fix }) = name_issue {
            let message =
                format!("{} is not a valid parameter name: {message}", escaped_excerpt(text));
            let name_problem =
                syntax_problem(header_line, *column, &message, &format!("{fix} in this line"));
            problems.push(Problem { code, nearest: suggestion, ..name_problem });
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

/// Returns a note for the user if a row is probably part of a header: a row of units below the
/// names, or a repetition of the names, as in tables that were concatenated.
fn header_like_row_note(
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
    let ((line_number, first_row), other_rows) = data_records.split_first()?;
    let is_number = |field: &Field| field.text.parse::<f64>().is_ok();
    let is_keyword =
        |field: &Field| KEYWORDS_AMONG_NUMBERS.contains(&field.text.to_ascii_lowercase().as_str());
    let numeric_columns = column_indexes.iter().copied().filter(|index| {
        let other_values = || other_rows.iter().map(|(_, fields)| &fields[*index]);
        other_values().any(is_number)
            && other_values().all(|field| is_number(field) || is_keyword(field))
    });
    let numeric_columns: Vec<usize> = numeric_columns.collect();
    // A line that begins with `#` already gets a note.
    if numeric_columns.iter().any(|index| is_number(&first_row[*index]))
        || first_row[0].text.starts_with('#')
    {
        return None;
    }
    let index = *numeric_columns.iter().find(|index| !is_keyword(&first_row[**index]))?;
    Some(format!(
        "line {line_number} becomes a task, but looks like a row of units: {} is {}, and a \
         number in the other rows; remove the line unless you mean it",
        header[index].text,
        escaped_excerpt(&first_row[index].text)
    ))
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
