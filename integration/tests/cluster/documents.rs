//! Checks that the job files in the documentation and the examples are valid.

use crate::exit_code;
use crate::world::Home;
use std::fs;
use std::path::{Path, PathBuf};

/// A YAML block that begins with this comment is a complete job file.
const JOB_FILE_MARKER: &str = "# job";
/// The fewest job files that the test must find, so that broken extraction cannot pass by finding
/// none.
const JOB_FILE_COUNT_MIN: usize = 12;

/// The root of the repository.
pub(crate) fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the repository")
}

/// The README, and the Markdown pages directly in `docs/`.
fn documentation_pages() -> Vec<PathBuf> {
    let entries = fs::read_dir(repository_root().join("docs")).expect("there is documentation");
    let mut pages: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.push(repository_root().join("README.md"));
    pages.sort();
    pages
}

/// The YAML blocks of a page, each with the line number of its first line.
pub(crate) fn yaml_blocks(text: &str) -> Vec<(usize, String)> {
    let mut complete_blocks = Vec::new();
    let mut open_block: Option<(usize, String)> = None;
    for (line_index, line) in text.lines().enumerate() {
        let line_number = line_index + 1;
        match (&mut open_block, line.trim()) {
            (None, "```yaml") => open_block = Some((line_number + 1, String::new())),
            (Some(_), "```") => complete_blocks.extend(open_block.take()),
            (Some((_, block)), _) => {
                block.push_str(line);
                block.push('\n');
            }
            (None, _) => {}
        }
    }
    complete_blocks
}

#[test]
fn example_job_files_are_valid() {
    let home = Home::new();
    for name in ["job.yaml", "job-torch.yaml", "job-checkpoints.yaml"] {
        let path = repository_root().join("examples/digits").join(name).display().to_string();
        home.yard(&["submit", "--dry-run", &path]).run_ok();
    }
    for name in ["huggingface", "lightning"] {
        let path =
            repository_root().join("examples").join(name).join("job.yaml").display().to_string();
        home.yard(&["submit", "--dry-run", "--strict", &path]).run_ok();
    }
}

#[test]
fn the_readme_shows_the_whole_job_file_of_the_pool_demonstration() {
    let read = |path| fs::read_to_string(repository_root().join(path)).expect("a file can be read");
    let job_file = read("examples/pool/job.yaml");
    assert!(job_file.lines().count() <= 10, "{job_file}");
    assert!(yaml_blocks(&read("README.md")).iter().any(|(_, block)| *block == job_file));
}

#[test]
fn every_job_file_in_the_documentation_is_valid() {
    let home = Home::new();
    let mut failures = Vec::new();
    let mut job_file_count = 0;
    for page in documentation_pages() {
        let text = fs::read_to_string(&page).expect("a page can be read");
        for (line_number, block) in
            yaml_blocks(&text).into_iter().filter(|(_, block)| block.starts_with(JOB_FILE_MARKER))
        {
            job_file_count += 1;
            fs::write(home.work_dir().join("job.yaml"), &block).expect("a file can be written");
            let result = home.yard(&["submit", "--dry-run", "job.yaml"]).run();
            if result.exit_code != 0 {
                failures.push(format!("{}:{line_number}: {result}", page.display()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(job_file_count >= JOB_FILE_COUNT_MIN, "only {job_file_count} job files were found");
}

#[test]
fn invalid_block_is_extracted_and_rejected() {
    let text = "a\n```yaml\n# job: x\nndoes: 1\n```\n```\n# job\n```\n```yaml\nb: 1\n```\n";
    let extracted_blocks = yaml_blocks(text);
    assert_eq!(
        extracted_blocks,
        [(3, "# job: x\nndoes: 1\n".to_string()), (10, "b: 1\n".to_string())]
    );
    let home = Home::new();
    let (_, invalid_job_file) = &extracted_blocks[0];
    fs::write(home.work_dir().join("job.yaml"), invalid_job_file).expect("a file can be written");
    home.yard(&["submit", "--dry-run", "job.yaml"]).run_expecting(exit_code::USAGE);
}
