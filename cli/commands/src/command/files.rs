//! `yard files`: accesses the files of a volume, or of a job on all nodes that it ran on.

use super::{download, follow_file, upload};
use crate::args::{FilesCatArgs, FilesCommand, FilesLsArgs};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::output_writer::{OutputWriter, StdStream};
use crate::session::{Session, fetch_all_pages, note_stream_wait};
use std::collections::BTreeMap;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_present::{text, view};
use yard_proto::v1;
use yard_runtime::download::{RemoteDirectory, RemoteEntryKind};
use yard_sdk::files::checkpoint::names_checkpoint;
use yard_sdk::files::{FileLocation, RemoteFiles, TaskFiles};
use yard_sdk::pages::Rows;
use yard_sdk::select::resolve_one;

/// Runs a subcommand of `yard files`.
pub(crate) async fn files(session: &Session, command: &FilesCommand) -> Result<u8, Failure> {
    match command {
        FilesCommand::Ls(args) => ls(session, args).await,
        FilesCommand::Get(args) => download::get(session, args).await,
        FilesCommand::Put(args) => upload::put(session, args).await,
        FilesCommand::Cat(args) => cat(session, args).await,
        FilesCommand::Follow(args) => follow_file::follow(session, args).await,
    }
}

async fn ls(session: &Session, args: &FilesLsArgs) -> Result<u8, Failure> {
    let remote_path = FileLocation::parse(&args.remote_path)?;
    if let FileLocation::Job { job, .. } = &remote_path
        && remote_path.is_whole_job()
    {
        return ls_top_level(session, job, args).await;
    }
    let all_tasks_by_default = false;
    let scope = args.scope.to_file_scope();
    let tasks = remote_path.files_by_task(session, &scope, all_tasks_by_default).await?;
    let mut all_entries = Vec::new();
    let mut unreadable_file_notes = Vec::new();
    for TaskFiles { index: task_index, is_alone: is_only_task, files } in &tasks {
        let list_task = async { list_merged(session, files.as_ref().map_err(Clone::clone)?).await };
        match list_task.await {
            result if *is_only_task => (all_entries, unreadable_file_notes) = result?,
            Ok((task_entries, task_notes)) => {
                let with_task_prefix = |entry: v1::FileEntry| v1::FileEntry {
                    name: format!("{task_index}/{}", entry.name),
                    ..entry
                };
                all_entries.extend(task_entries.into_iter().map(with_task_prefix));
                unreadable_file_notes
                    .extend(task_notes.iter().map(|note| format!("task {task_index}: {note}")));
            }
            Err(failure) => {
                unreadable_file_notes.push(format!("task {task_index}: {}", failure.message))
            }
        }
    }
    session.print_list(&view::file::listing(&all_entries))?;
    Ok(report_unreadable_files(&unreadable_file_notes))
}

/// Lists the top-level directories of a job: `logs`, `scratch`, the outputs of its first selected
/// task, `code` if it has uploaded code, and `checkpoint` if it has managed checkpoints.
async fn ls_top_level(session: &Session, job: &str, args: &FilesLsArgs) -> Result<u8, Failure> {
    // The outputs are listed on each of the task's nodes. To find those nodes, resolve the path
    // `logs`, which exists for any task that has run. The loop below replaces it with the root of
    // the outputs.
    let logs_path = FileLocation::Job { job: job.into(), path: "logs".into() };
    let all_tasks_by_default = false;
    let scope = args.scope.to_file_scope();
    let tasks = logs_path.files_by_task(session, &scope, all_tasks_by_default).await?;
    let mut directories = BTreeMap::new();
    // A task that has not run has no outputs.
    if let Some(TaskFiles { files: Ok(files), .. }) = tasks.first() {
        for node_index in 0..files.nodes().len() {
            let top_level_path = "";
            let outputs_directory = v1::FilePlace {
                root: v1::FileRoot::Output.into(),
                ..files.location_on_node(node_index, top_level_path)
            };
            for entry in list_on_node(session, &outputs_directory).await.unwrap_or_default() {
                directories.entry(entry.name.clone()).or_insert(entry);
            }
        }
    }
    let job_id = resolve_one(session, job).await?.job;
    let details = session.client.job(v1::GetJobRequest { job_id }).await?;
    let has_managed_checkpoints = JobSpec::from_json(&details.spec)
        .is_ok_and(|spec| names_checkpoint(&spec, CheckpointName::NEWEST));
    let code_name = details.code.is_some().then_some(yard_sdk::files::CODE_DIRECTORY_NAME);
    let checkpoint_name = has_managed_checkpoints.then_some(CheckpointName::NEWEST);
    for name in code_name.into_iter().chain(checkpoint_name) {
        let name = name.to_string();
        let kind = v1::FileKind::Directory.into();
        directories.entry(name.clone()).or_insert(v1::FileEntry {
            name,
            kind,
            ..Default::default()
        });
    }
    session
        .print_list(&view::file::root_listing(&directories.into_values().collect::<Vec<_>>()))?;
    Ok(0)
}

/// Lists a directory on all nodes. Returns the entries, with each name once, and notes about the
/// files that could not be listed.
async fn list_merged(
    session: &Session,
    files: &RemoteFiles<'_>,
) -> Result<(Vec<v1::FileEntry>, Vec<String>), Failure> {
    let located_entry = files.locate().await?;
    let mut entries_by_name = BTreeMap::new();
    for node_index in &located_entry.nodes {
        for entry in
            list_on_node(session, &files.location_on_node(*node_index, &located_entry.path)).await?
        {
            entries_by_name.entry(entry.name.clone()).or_insert(entry);
        }
    }
    Ok((entries_by_name.into_values().collect(), located_entry.missing))
}

/// Lists a directory on one node.
async fn list_on_node(
    session: &Session,
    directory: &v1::FilePlace,
) -> Result<Vec<v1::FileEntry>, Failure> {
    let Rows { rows: entries, .. } = fetch_all_pages(|page| {
        let directory = Some(directory.clone());
        async move {
            let request = v1::ListFilesRequest { place: directory, page: Some(page) };
            let response = session.client.list_files(request).await?;
            Ok((response.entries, response.page))
        }
    })
    .await?;
    Ok(entries)
}

async fn cat(session: &Session, args: &FilesCatArgs) -> Result<u8, Failure> {
    if args.len == Some(0) {
        return Ok(0);
    }
    let remote_path = FileLocation::parse(&args.remote_path)?;
    let all_tasks_by_default = false;
    let scope = args.scope.to_file_scope();
    let tasks = remote_path.files_by_task(session, &scope, all_tasks_by_default).await?;
    let mut writer = OutputWriter::open()?;
    let mut unreadable_file_notes = Vec::new();
    for TaskFiles { index: task_index, files, .. } in &tasks {
        let result = match files {
            _ if writer.is_closed(StdStream::Out) => break,
            Ok(files) => print_file(session, files, args, &mut writer).await,
            Err(error) => Err(error.clone().into()),
        };
        writer.flush().await?;
        match result {
            Err(failure) if tasks.len() > 1 => {
                unreadable_file_notes.push(format!("task {task_index}: {}", failure.message));
            }
            result => result?,
        }
    }
    Ok(report_unreadable_files(&unreadable_file_notes))
}

/// Prints a file from the first node that has it.
async fn print_file(
    session: &Session,
    files: &RemoteFiles<'_>,
    args: &FilesCatArgs,
    writer: &mut OutputWriter,
) -> Result<(), Failure> {
    let located_entry = files.locate().await?;
    if located_entry.kind != RemoteEntryKind::Directory {
        files.note_other_versions(&located_entry);
    }
    let remote_file = Some(files.location_on_node(located_entry.nodes[0], &located_entry.path));
    let offset = args.offset;
    // A length of 0 reads to the end of the file.
    let len = args.len.unwrap_or(0);
    let request = v1::ReadFileRequest { place: remote_file, offset, len, follow: false };
    let mut file = session.client.read_file(request).on_wait(note_stream_wait);
    // Stop early if the reader of stdout closes the pipe.
    while !writer.is_closed(StdStream::Out) {
        writer.wait_for_space().await;
        writer.check_write_errors()?;
        let Some(chunk) = file.next().await? else { break };
        writer.push(StdStream::Out, chunk.data);
    }
    Ok(())
}

/// Prints the notes about files that could not be read. Returns the exit code, which is 0 only if
/// there are none.
fn report_unreadable_files(unreadable_file_notes: &[String]) -> u8 {
    unreadable_file_notes
        .iter()
        .for_each(|note| print_message(&format!("missing: {}", text::sanitize(note))));
    if unreadable_file_notes.is_empty() { 0 } else { exit::FAILED }
}
