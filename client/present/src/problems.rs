//! Formats the validation problems of a job file, each with its source line, a caret and the fix.

use std::fmt::Write;
use yard_common::spec::tree::Origin;
use yard_common::spec::{Problems, problem};
use yard_proto::v1;

/// A source line is truncated to this many characters.
const LINE_CHARS_MAX: usize = 120;

/// One problem of a job file, found by the local parser or by a coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// The stable code, such as `Y1002`.
    pub code: String,
    /// The line in the job file, from 1; 0 if there is none.
    pub line: usize,
    /// The column in that line, from 1.
    pub column: usize,
    /// Where the value comes from, if not from the job file: a command-line flag, or a location in
    /// a parameter file, such as `params.csv:3`.
    pub flag: Option<String>,
    /// The path of the field, such as `resources.memory`.
    pub field: String,
    /// The rejected value.
    pub value: String,
    /// What is wrong.
    pub message: String,
    /// The closest valid spelling.
    pub nearest: Option<String>,
    /// What to do.
    pub fix: String,
}

/// Converts the problems that the local parser found.
pub fn from_parser(problems: &Problems) -> Vec<Problem> {
    let convert = |problem: &problem::Problem| {
        let flag_or_parameter_location = match &problem.at.origin {
            Origin::Flag(flag) => Some(flag.to_string()),
            // A row of an array's parameter file.
            Origin::Rows(_) => Some(problem.at.to_string()),
            Origin::File | Origin::Directive => None,
        };
        Problem {
            code: problem.code.to_string(),
            // With a flag or a parameter file, the line number does not refer to the job file.
            line: if flag_or_parameter_location.is_some() { 0 } else { problem.at.line as usize },
            column: problem.at.column as usize,
            flag: flag_or_parameter_location,
            field: problem.field.clone(),
            value: problem.value.clone(),
            message: problem.message.clone(),
            nearest: problem.nearest.clone(),
            fix: problem.fix.clone(),
        }
    };
    problems.list().iter().map(convert).collect()
}

/// Converts the problems that a coordinator found. Their line numbers are dropped, because they
/// refer to the canonical spec that was sent, not to the user's file. The field's path locates each
/// problem instead.
pub fn from_coordinator(problem_list: &v1::ProblemList) -> Vec<Problem> {
    let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_string());
    let convert = |problem: &v1::Problem| Problem {
        code: problem.code.clone(),
        line: 0,
        column: 0,
        flag: none_if_empty(&problem.flag),
        field: problem.field.clone(),
        value: problem.value.clone(),
        message: problem.message.clone(),
        nearest: none_if_empty(&problem.nearest),
        fix: problem.fix.clone(),
    };
    problem_list.problems.iter().map(convert).collect()
}

/// Renders all problems. `file` is the job file's name. If its text is given as `source`, each
/// problem quotes its line.
pub fn render(problems: &[Problem], file: Option<&str>, source: Option<&str>) -> String {
    let mut out = String::new();
    for problem in problems {
        if !out.is_empty() {
            out.push('\n');
        }
        write_problem(&mut out, problem, file, source);
    }
    out
}

fn write_problem(out: &mut String, problem: &Problem, file: Option<&str>, source: Option<&str>) {
    let mut heading_parts = Vec::new();
    match (&problem.flag, file) {
        (Some(flag_or_location), _) => heading_parts.push(flag_or_location.clone()),
        (None, Some(file)) if problem.line > 0 => {
            heading_parts.push(format!("{file}:{}:{}", problem.line, problem.column));
        }
        (None, Some(file)) => heading_parts.push(file.to_string()),
        (None, None) => {}
    }
    if !problem.field.is_empty() {
        let value_suffix = match problem.value.as_str() {
            "" => String::new(),
            value => format!(" = {value}"),
        };
        heading_parts.push(format!("{}{value_suffix}", problem.field));
    }
    heading_parts.push(format!("[{}]", problem.code));
    // Writing to a String never fails.
    let _ = writeln!(out, "{}", heading_parts.join("  "));
    // Line 0 means "no line": it wraps to an index that no source has.
    if let Some(line) = source.and_then(|text| text.lines().nth(problem.line.wrapping_sub(1))) {
        write_line_with_caret(out, problem, line);
    }
    let _ = writeln!(out, "  {}", problem.message);
    if let Some(nearest) = &problem.nearest {
        let _ = writeln!(out, "  did you mean {nearest}?");
    }
    let _ = writeln!(out, "  fix: {}", problem.fix);
}

/// Writes the source line, and below it a caret at the problem's column.
fn write_line_with_caret(out: &mut String, problem: &Problem, line: &str) {
    // Control characters could move the cursor. Each becomes one space, so the caret stays aligned.
    let control_to_space = |c: char| if c.is_control() { ' ' } else { c };
    let text: String = line.chars().take(LINE_CHARS_MAX).map(control_to_space).collect();
    let line_number_width = problem.line.to_string().len();
    let _ = writeln!(out, "  {} | {}", problem.line, text.trim_end());
    if (1..=LINE_CHARS_MAX).contains(&problem.column) {
        let _ = writeln!(
            out,
            "  {:line_number_width$} | {:>column$}",
            "",
            "^",
            column = problem.column
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::Draft;

    #[test]
    fn every_problem_has_line_caret_and_fix() {
        let source = "name: a\nndoes: 4\nresources:\n  memory: 64\ncommand: x\n";
        let mut draft = Draft::read(source.as_bytes(), Some("job.yaml"));
        draft.set("priority", "urgent", "--priority");
        let problems = draft.validate().unwrap_err();
        let text = render(&from_parser(&problems), Some("job.yaml"), Some(source));
        assert!(text.contains("job.yaml:2:1  ndoes"), "{text}");
        assert!(text.contains("  2 | ndoes: 4\n    | ^\n"), "{text}");
        assert!(text.contains("  did you mean nodes?\n"), "{text}");
        assert!(text.contains("  4 |   memory: 64\n    |           ^\n"), "{text}");
        assert!(text.contains("\n--priority  priority = urgent  [Y10"), "{text}");
        assert_eq!(text.matches("  fix: ").count(), 3, "{text}");
    }

    #[test]
    fn control_characters_in_a_source_line_become_spaces() {
        let problem = Problem { line: 1, column: 2, ..Problem::default() };
        let text = render(&[problem], None, Some("a\x1b[2Jb"));
        assert!(text.contains("  1 | a [2Jb\n    |  ^\n"), "{text:?}");
    }

    #[test]
    fn coordinator_problems_have_no_line_numbers() {
        let problem = v1::Problem {
            code: "Y1014".into(),
            line: 1,
            field: "image".into(),
            message: "images are not in this version".into(),
            fix: "remove it".into(),
            ..v1::Problem::default()
        };
        let list = v1::ProblemList { problems: vec![problem], left_out: 0 };
        assert_eq!(
            render(&from_coordinator(&list), None, None),
            "image  [Y1014]\n  images are not in this version\n  fix: remove it\n"
        );
    }
}
