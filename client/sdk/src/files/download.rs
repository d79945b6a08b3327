//! `files get` and `run --fetch`: downloads from all nodes and all selected tasks. A download is
//! complete, or names what is missing and fails.

use super::places::{Place, stored_outputs};
use super::remote_files::{RemoteFiles, TaskFiles};
use crate::args::{FilesGetArgs, FilesSpot};
use crate::draft::Prepared;
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::select::choose_one;
use crate::session::Session;
use crate::text;
use std::path::{Component, Path, PathBuf};
use yard_runtime::download::{Kind, Located, Options, Remote, Report, download, download_file};

/// Notes, and missing files, that are printed for one directory. The rest is counted.
const LINES_MAX: usize = 100;

/// How a download is laid out.
#[derive(Clone, Copy, Debug, Default)]
struct Layout {
    /// One directory for each node that has files, instead of a merged tree.
    per_node: bool,
    /// No directory is created for an empty output.
    skips_empty: bool,
}

/// Runs `files get`.
pub(super) async fn get(session: &Session, args: &FilesGetArgs) -> Result<u8, Failure> {
    let (named, rest) = Place::read(&args.words)?;
    let to = match rest {
        [] => None,
        [to] => Some(Path::new(to)),
        [_, more, ..] => {
            return Err(Failure::usage(format!("{more:?} is one word too many"), "name one place"));
        }
    };
    if let Place::Job(job, _) = &named
        && named.is_whole_job()
    {
        let to = to.unwrap_or(Path::new("."));
        return outputs(session, job, &args.spot, to, args.per_node).await;
    }
    let layout = Layout { per_node: args.per_node, skips_empty: false };
    let (tasks, name) = (named.tasks(session, &args.spot, true).await?, named.name());
    let [TaskFiles { files, is_alone: true, .. }] = tasks.as_slice() else {
        return each_task(&tasks, name, &destination(to, name, true), layout).await;
    };
    let files = files.as_ref().map_err(Clone::clone)?;
    let found = files.locate().await?;
    copy(files, &found, &destination(to, name, found.kind == Kind::Directory), layout).await
}

/// Refuses `--fetch` for a job without outputs, and where it would overwrite files.
pub(super) fn check_fetch(prepared: &Prepared, to: &Path) -> Result<(), Failure> {
    if prepared.spec.outputs.0.is_empty() {
        let hint = "write outputs: [model] in the job file, and have the job write into \
                    $YARD_OUTPUT_MODEL";
        return Err(Failure::usage("--fetch: the job has no outputs", hint));
    }
    let is_taken = |at: &PathBuf| at.read_dir().is_ok_and(|mut found| found.next().is_some());
    let places = prepared.spec.outputs.0.keys().map(|name| to.join(name.as_str()));
    if let Some(taken) = places.into_iter().find(is_taken) {
        let message = format!("--fetch: {} is there already, with files in it", taken.display());
        return Err(Failure::usage(message, "move it away, or name another place: --fetch=DIR"));
    }
    Ok(())
}

/// Downloads every output that the cluster stores for a job into `to/NAME`.
pub(super) async fn outputs(
    session: &Session,
    job: &str,
    spot: &FilesSpot,
    to: &Path,
    per_node: bool,
) -> Result<u8, Failure> {
    let chosen = choose_one(session, job).await?;
    let (layout, mut worst) = (Layout { per_node, skips_empty: true }, 0);
    for name in stored_outputs(session, chosen.job).await? {
        let tasks = Place::Job(chosen.to_string(), name.clone()).tasks(session, spot, true).await?;
        worst = worst.max(each_task(&tasks, &name, &to.join(&name), layout).await?);
    }
    Ok(worst)
}

/// Where a download goes: `to` itself, or `name` within it.
fn destination(to: Option<&Path>, name: &str, is_directory: bool) -> PathBuf {
    match to {
        // An existing directory may be an interrupted download.
        Some(to) if is_directory && !goes_into(to) => to.into(),
        Some(to) if to.is_dir() || is_directory => to.join(name),
        Some(to) => to.into(),
        None => name.into(),
    }
}

/// Whether a directory is downloaded into this one: `copies/`, `.`, `..`.
fn goes_into(to: &Path) -> bool {
    let last = to.components().next_back();
    to.to_string_lossy().ends_with('/')
        || matches!(last, Some(Component::CurDir | Component::ParentDir))
}

/// Downloads each of several tasks into `to/INDEX`, and a single one into `to`. A task that fails
/// does not stop the others.
async fn each_task(
    tasks: &[TaskFiles<'_>],
    name: &str,
    to: &Path,
    layout: Layout,
) -> Result<u8, Failure> {
    let mut incomplete = Vec::new();
    for TaskFiles { index, is_alone, files } in tasks {
        let to = if *is_alone { to.into() } else { to.join(index.to_string()) };
        let copied = async {
            let files = files.as_ref().map_err(Clone::clone)?;
            let found = files.locate().await?;
            if found.kind == Kind::Directory {
                return copy(files, &found, &to, layout).await;
            }
            let hint = format!("can {} be written?", to.display());
            std::fs::create_dir_all(&to).map_err(|error| Failure::local(&error, hint))?;
            copy(files, &found, &to.join(name), layout).await
        };
        match copied.await {
            Ok(0) => continue,
            Ok(_) => {}
            Err(failure) if failure.exit == exit::UNREACHABLE && tasks.len() == 1 => {
                return Err(failure);
            }
            Err(failure) => {
                let cause = text::harmless(&failure.message);
                say(&format!("missing: {}: {cause}", to.display()));
            }
        }
        incomplete.push(index.to_string());
    }
    if tasks.len() > 1 && !incomplete.is_empty() {
        let (count, all) = (incomplete.len(), tasks.len());
        incomplete.truncate(LINES_MAX);
        let (to, which) = (to.display(), incomplete.join(", "));
        say(&format!("error: {to} is incomplete for {count} of {all} tasks: {which}"));
    }
    Ok(if incomplete.is_empty() { 0 } else { exit::REFUSED })
}

/// Downloads one file or directory, and prints the result.
async fn copy(
    files: &RemoteFiles<'_>,
    found: &Located,
    to: &Path,
    layout: Layout,
) -> Result<u8, Failure> {
    if found.kind != Kind::Directory {
        files.note_other_versions(found);
        let (len, resumed) = download_file(files, found, to, Options::default()).await?;
        if resumed > 0 {
            say(&format!("note: resumed after {} that were already here", text::bytes(resumed)));
        }
        say(&format!("{}: {}", to.display(), text::bytes(len)));
        return Ok(0);
    }
    let mut filled = found.nodes.clone();
    if layout.per_node || layout.skips_empty {
        filled.clear();
        for node in &found.nodes {
            let first = files.list(*node, &found.path, "", 1).await?;
            if first.more || !first.entries.is_empty() {
                filled.push(*node);
            }
        }
    }
    if filled.is_empty() && layout.skips_empty {
        return Ok(print(to, &Report { missing: found.missing.clone(), ..Report::default() }));
    }
    if !layout.per_node || filled.len() < 2 {
        return Ok(print(to, &download(files, found, to, Options::default()).await?));
    }
    let (mut worst, mut missing) = (0, found.missing.clone());
    for node in filled {
        let missing = std::mem::take(&mut missing);
        let one = Located { nodes: vec![node], missing, ..found.clone() };
        let to = to.join(&files.nodes()[node]);
        worst = worst.max(print(&to, &download(files, &one, &to, Options::default()).await?));
    }
    Ok(worst)
}

/// Prints the result of a download, and returns its exit code.
fn print(to: &Path, report: &Report) -> u8 {
    lines(to, report).iter().for_each(|line| say(&text::harmless(line)));
    if report.missing.is_empty() { 0 } else { exit::REFUSED }
}

fn lines(to: &Path, report: &Report) -> Vec<String> {
    let (to, files) = (to.display(), report.files);
    let noun = if files == 1 { "file" } else { "files" };
    let mut summary = format!("{to}: {files} {noun}, {}", text::bytes(report.bytes));
    let nodes = report.by_node.iter().filter(|(_, count)| *count > 0);
    let nodes: Vec<String> = nodes.map(|(node, count)| format!("{count} on {node}")).collect();
    if nodes.len() > 1 {
        summary.push_str(&format!(", merged from {}", nodes.join(", ")));
    }
    let mut lines = vec![summary];
    for (label, all) in [("note", &report.notes), ("missing", &report.missing)] {
        lines.extend(all.iter().take(LINES_MAX).map(|line| format!("{label}: {line}")));
        if all.len() > LINES_MAX {
            lines.push(format!("{label}: and {} more", all.len() - LINES_MAX));
        }
    }
    if !report.missing.is_empty() {
        lines.push(format!("error: {to} is incomplete"));
    }
    lines
}
