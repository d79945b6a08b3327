//! Tables as rows of parameters: the first line names the columns, as spreadsheets and scripts
//! write them.
//!
//! Names have letters, digits and `_` only, so the first line tells the separator. What a table
//! could mean in two ways is refused with its line, as each value is what a task works with.

use super::csv::{Field, Record, Records};
use super::each::ParamName;
use super::problem::{Issue, Problem, Problems, shown};
use super::rows::{Rows, problem};
use super::text::Ident;
use super::tree::{Key, Node, Style, Value};
use super::walk::Scalar;
use crate::limits::EACH_ROWS_MAX;

/// What separates columns where nobody says it.
const SEPARATORS: [char; 3] = [',', ';', '\t'];

/// Reads a table.
pub(super) fn read(text: &str, rows: &mut Rows, problems: &mut Problems) {
    if let Err(one) = read_table(text, rows, problems) {
        rows.list.clear();
        problems.push(*one);
    }
}

type Refused = Box<Problem>;

fn refusal(line: u32, column: u32, message: &str, fix: &str) -> Refused {
    Box::new(problem(line, column, message, fix))
}

fn read_table(text: &str, rows: &mut Rows, problems: &mut Problems) -> Result<(), Refused> {
    let mut records = begin(text)?;
    let separator = records.separator;
    let mut table: Vec<Record> = Vec::new();
    // The names, and one row too many stands for all that follow.
    for record in records.by_ref().take(EACH_ROWS_MAX + 2) {
        table.push(record.map_err(|(line, message)| {
            let fix = "put a value with a separator, quote or line break in double quotes, and \
                 double any quote inside it";
            refusal(line, 0, message, fix)
        })?);
    }
    let Some(((line, names), table)) = table.split_first_mut() else { return Ok(()) };
    let columns = columns(*line, names, table, problems)?;
    if !problems.is_empty() {
        return Ok(());
    }
    if separator != ',' {
        points_for_commas(table, separator, &mut rows.notes)?;
    }
    let is_remark = |(_, fields): &&Record| fields[0].text.starts_with('#') && !fields[0].quoted;
    if let Some((line, _)) = table.iter().find(is_remark) {
        rows.notes.push(format!("line {line} begins with #, but is read as a row, not a comment"));
    }
    rows.notes.extend(header_like(names, &columns, table));
    if let ([column], [_, ..]) = (columns.as_slice(), &*table) {
        let count = table.len();
        let name = names[*column].text.to_ascii_uppercase();
        let tasks = if count == 1 { "1 task with" } else { &format!("{count} tasks, each with") };
        rows.names_one = Some(format!("{tasks} YARD_PARAM_{name}, as the first line names it"));
    }
    for (line, fields) in table {
        let entry = |column: &usize| {
            let name = &names[*column];
            let field = &fields[*column];
            let at = rows.at(*line, field.column);
            let value = Value::Scalar(field.text.clone(), Style::Quoted);
            (Key { text: name.text.clone(), at: at.clone() }, Node { value, at })
        };
        let value = Value::Map(columns.iter().map(entry).collect());
        rows.add(Node { value, at: rows.at(*line, 1) });
    }
    Ok(())
}

/// Finds the names and the separator.
fn begin(text: &str) -> Result<Records<'_>, Refused> {
    let mut records = Records { text, line: 1, separator: ',' };
    // Remarks above the names: none of them begins so.
    let is_no_row = |line: &str| line.starts_with('#') || line.trim().is_empty();
    while !records.text.is_empty() && is_no_row(records.rest_of_line()) {
        records.skip_line();
    }
    // The line by which Excel is told.
    let first = records.rest_of_line().trim_matches('"');
    let told = first.get(..4).filter(|word| word.eq_ignore_ascii_case("sep="));
    if let Some(separator) = told.and_then(|_| first[4..].chars().next()) {
        records.separator = separator;
        records.skip_line();
        return Ok(records);
    }
    let mut quoted = false;
    let mut found: Vec<char> = Vec::new();
    for c in records.text.trim_start().chars() {
        match c {
            '"' => quoted = !quoted,
            '\n' | '\r' if !quoted => break,
            c if !quoted && SEPARATORS.contains(&c) && !found.contains(&c) => found.push(c),
            _ => {}
        }
    }
    match found.as_slice() {
        [] => {}
        [one] => records.separator = *one,
        [one, other, ..] => {
            let message = format!("the header uses both {one:?} and {other:?} as separators");
            let fix = "separate all columns by commas";
            return Err(refusal(records.line, 1, &message, fix));
        }
    }
    Ok(records)
}

/// The columns that have a name, by their position. All rows have them afterwards.
fn columns(
    line: u32,
    names: &[Field],
    table: &mut [Record],
    problems: &mut Problems,
) -> Result<Vec<usize>, Refused> {
    check_first_line(line, names, table)?;
    let named: Vec<usize> = (0..names.len()).filter(|at| !names[*at].is_blank()).collect();
    for (row, fields) in table.iter_mut() {
        let count = fields.iter().rposition(|field| !field.is_blank()).map_or(0, |last| last + 1);
        // Spreadsheets fill up what is empty, in all rows or in none.
        let wanted = named.last().map_or(0, |last| last + 1);
        if count > names.len() || fields.len() < wanted {
            let message =
                format!("the row has {} values, but the header has {wanted}", fields.len());
            let fix = "write a value for each column; quote values that contain a separator, and \
                 use a decimal point in numbers";
            return Err(refusal(*row, 0, &message, fix));
        }
        if let Some(at) = (0..count).find(|at| names[*at].is_blank() && !fields[*at].is_blank()) {
            let value = shown(&fields[at].text);
            let message =
                format!("column {} has no name, but contains {value} in line {row}", at + 1);
            let fix = "name it in the first line, or leave it out; in pandas: to_csv(..., \
                index=False)";
            return Err(refusal(line, names[at].column, &message, fix));
        }
    }
    for (position, at) in named.iter().enumerate() {
        let Field { text, column, .. } = &names[*at];
        let is_like = |before: &&usize| names[**before].text.eq_ignore_ascii_case(text);
        // Above `b.png`, `a.jpg` is the first of a list of files, not a name with a dot.
        let below = table.first().and_then(|(_, fields)| fields[*at].text.rsplit_once('.'));
        let is_value = below.is_some_and(|(_, end)| end.starts_with(char::is_alphabetic));
        let parsed = if is_value { Ident::parse(text).err() } else { ParamName::parse(text).err() };
        if let Some(Issue { code, message, nearest, fix }) = parsed {
            let message = format!("{} is not a valid parameter name: {message}", shown(text));
            let one = problem(line, *column, &message, &format!("{fix} in this line"));
            problems.push(Problem { code, nearest, ..one });
        } else if let Some(before) = named[..position].iter().find(is_like) {
            let message = if names[*before].text == *text {
                format!("two columns are named {}", shown(text))
            } else {
                format!("{} and {text} would be one variable", names[*before].text)
            };
            problems.push(problem(line, *column, &message, "rename one"));
        }
    }
    Ok(named)
}

/// Refuses a first line that names no columns.
fn check_first_line(line: u32, names: &[Field], table: &[Record]) -> Result<(), Refused> {
    let written = |fields: &[Field]| fields.iter().filter(|field| !field.is_blank()).count();
    let first = names.iter().find(|field| !field.is_blank());
    let Some(Field { text, column, .. }) = first else { return Ok(()) };
    let refused = |message: &str, fix: &str| Err(refusal(line, *column, message, fix));
    let is_name = Ident::parse(text).is_ok();
    let words = text.split_whitespace().count();
    let next = table.first().map(|(_, fields)| fields.as_slice()).unwrap_or_default();
    let separated = |c: char| next.iter().any(|field| field.text.contains(c));
    let is_title = written(names) == 1
        && !names[0].is_blank()
        && (written(next) > 1 || !is_name && SEPARATORS.into_iter().any(separated));
    if is_title && (names.len() > 1 || !is_name) {
        let message = "the first line must name the parameters, and this looks like a title";
        return refused(message, "remove the lines above the header, or name every column here");
    }
    if text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '-' | '+' | '.' | '/')) {
        let message =
            format!("the first line must name the parameters, and {} is a value", shown(text));
        return refused(&message, "write a line with their names above it, such as lr,layers");
    }
    let is_spaced = |field: &Field| field.text.split_whitespace().count() == words;
    if names.len() == 1 && words > 1 && next.len() == 1 && next.iter().all(is_spaced) {
        let fix = "separate columns by commas; a name has no spaces";
        return refused("spaces do not separate columns", fix);
    }
    Ok(())
}

/// A note for a row that is probably part of a header: a row of units below the names, or the
/// names again, as in tables that were concatenated.
fn header_like(names: &[Field], columns: &[usize], table: &[Record]) -> Option<String> {
    /// Values that stand for a number.
    const SPECIAL: [&str; 7] = ["", "none", "null", "auto", "default", "true", "false"];
    let repeats =
        |(_, fields): &&Record| columns.iter().all(|at| fields[*at].text == names[*at].text);
    if let Some((line, _)) = table.iter().find(repeats) {
        return Some(format!("line {line} repeats the header, but becomes a task; remove it"));
    }
    let ((line, first), rest) = table.split_first()?;
    let is_number = |field: &Field| field.text.parse::<f64>().is_ok();
    let is_word = |field: &Field| !SPECIAL.contains(&field.text.to_ascii_lowercase().as_str());
    let numeric = columns.iter().copied().filter(|at| {
        let below = || rest.iter().map(|(_, fields)| &fields[*at]);
        below().any(is_number) && below().all(|field| is_number(field) || !is_word(field))
    });
    let numeric: Vec<usize> = numeric.collect();
    // A line that begins with # has a note of its own.
    if numeric.iter().any(|at| is_number(&first[*at])) || first[0].text.starts_with('#') {
        return None;
    }
    let at = *numeric.iter().find(|at| is_word(&first[**at]))?;
    Some(format!(
        "line {line} becomes a task, but looks like a row of units: {} is {}, and a number in the \
         other rows; remove the line unless you mean it",
        names[at].text,
        shown(&first[at].text)
    ))
}

/// How a text may be a number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Numeral {
    /// `0,5`
    Comma,
    /// `0.5`
    Point,
    /// `1.234,5` or `1 234,5`
    Grouped,
}

fn numeral(text: &str) -> Option<Numeral> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let exponent = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
    let mut commas = 0;
    let mut points = 0;
    let mut spaces = 0;
    for c in digits.chars() {
        match c {
            '0'..='9' => {}
            ',' => commas += 1,
            '.' => points += 1,
            ' ' | '\u{a0}' | '\u{202f}' => spaces += 1,
            _ => return None,
        }
    }
    let is_exponent = !exponent.is_empty() && exponent.bytes().all(|byte| byte.is_ascii_digit());
    match (commas, points, spaces) {
        _ if !is_exponent || !digits.contains(|c: char| c.is_ascii_digit()) => None,
        (1, 0, 0) => Some(Numeral::Comma),
        (0, 1, 0) => Some(Numeral::Point),
        (1, 1.., _) | (1, _, 1..) | (1.., 1, _) => Some(Numeral::Grouped),
        // Lists, versions, addresses.
        _ => None,
    }
}

/// Where a comma is the decimal sign, spreadsheets separate by semicolons. The programs that tasks
/// run take points alone. In quotes a text stays as it is.
fn points_for_commas(
    table: &mut [Record],
    separator: char,
    notes: &mut Vec<String>,
) -> Result<(), Refused> {
    let fields = table.iter().flat_map(|(line, fields)| fields.iter().map(move |one| (line, one)));
    let plain: Vec<_> = fields.filter(|(_, field)| !field.quoted).collect();
    let first = |form| plain.iter().find(|(_, field)| numeral(&field.text) == Some(form));
    let with_comma = first(Numeral::Comma);
    let unclear = separator != ';' || first(Numeral::Point).is_some();
    let doubtful = with_comma.filter(|_| unclear).or(first(Numeral::Grouped));
    if let Some((line, Field { text, column, .. })) = doubtful {
        let message = format!("{text} may be a number or a text");
        let fix = format!("write the number with a decimal point alone, or the text as \"{text}\"");
        return Err(refusal(**line, *column, &message, &fix));
    }
    let Some((line, Field { text, .. })) = with_comma else { return Ok(()) };
    let point = text.replace(',', ".");
    notes.push(format!("decimal commas are read as points: {text} in line {line} is {point}"));
    for field in table.iter_mut().flat_map(|(_, fields)| fields) {
        if !field.quoted && numeral(&field.text) == Some(Numeral::Comma) {
            field.text = field.text.replace(',', ".");
        }
    }
    Ok(())
}
