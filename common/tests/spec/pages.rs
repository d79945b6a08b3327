//! Tests the two examples on each job-file error page in `docs/errors`: the first must cause the
//! page's error, and the second must be valid.

use std::path::Path;
use yard_common::ErrorCode;
use yard_common::spec::Draft;

/// The contents of the YAML code blocks of a page.
fn yaml_examples(page: &str) -> Vec<String> {
    let blocks = page.split("```yaml\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_string()).collect()
}

/// The error codes of an example's problems. An example may omit `command`.
fn error_codes(example: &str) -> Vec<ErrorCode> {
    // A job with `roles` has its commands there.
    let has_command = example.contains("command") || example.contains("roles:");
    let text = if has_command { example.to_string() } else { format!("command: a\n{example}") };
    match Draft::read(text.as_bytes(), None).validate() {
        Ok(_) => Vec::new(),
        Err(problems) => {
            problems.list().iter().filter_map(|problem| problem.error_code()).collect()
        }
    }
}

/// Codes below this number are errors in job files.
const JOB_FILE_CODES_END: u16 = 2000;

#[test]
fn each_page_has_an_invalid_and_a_fixed_example() {
    let pages_directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/errors");
    // `NotInThisVersion` is about a request, and not about a job file.
    let is_about_job_files = |code: &ErrorCode| {
        code.number() < JOB_FILE_CODES_END && *code != ErrorCode::NotInThisVersion
    };
    for code in ErrorCode::ALL.iter().copied().filter(is_about_job_files) {
        let page = std::fs::read_to_string(pages_directory.join(format!("{code}.md"))).unwrap();
        assert!(page.starts_with(&format!("# {code}: {}\n", code.title())), "{code}");
        let [invalid_example, fixed_example] = yaml_examples(&page).try_into().unwrap();
        // An example that causes `FileTooLarge` would be too long for a page.
        if code != ErrorCode::FileTooLarge {
            assert!(error_codes(&invalid_example).contains(&code), "{code}: {invalid_example}");
        }
        assert_eq!(error_codes(&fixed_example), [], "{code}: {fixed_example}");
    }
}
