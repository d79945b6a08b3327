//! Files in the directories of a job, on all nodes that it ran on, and on volumes.

use super::{download, follow, upload};
use crate::args::{FilesArgs, FilesCatArgs, FilesCommand};
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::output_writer::{OutputWriter, Pipe};
use crate::session::{Session, all_pages, on_stream_wait};
use std::collections::BTreeMap;
use yard_present::{text, view};
use yard_proto::v1;
use yard_runtime::download::{Kind, Remote};
use yard_sdk::files::{Place, RemoteFiles, TaskFiles};
use yard_sdk::pages::Rows;
use yard_sdk::select::resolve_one;

/// Does what the command line says.
pub(crate) async fn files(session: &Session, command: &FilesCommand) -> Result<u8, Failure> {
    match command {
        FilesCommand::Ls(args) => ls(session, args).await,
        FilesCommand::Get(args) => download::get(session, args).await,
        FilesCommand::Put(args) => upload::put(session, args).await,
        FilesCommand::Cat(args) => cat(session, args).await,
        FilesCommand::Follow(args) => follow::follow(session, args).await,
    }
}

async fn ls(session: &Session, args: &FilesArgs) -> Result<u8, Failure> {
    let place = Place::read_all(&args.place)?;
    if let Place::Job { job, .. } = &place
        && place.is_whole_job()
    {
        return ls_roots(session, job, args).await;
    }
    let tasks = place.tasks(session, &args.spot.scope(), false).await?;
    let mut all = Vec::new();
    let mut missing = Vec::new();
    for TaskFiles { index, is_alone, files } in &tasks {
        let listed = async { merged(session, files.as_ref().map_err(Clone::clone)?).await };
        match (listed.await, *is_alone) {
            (listed, true) => (all, missing) = listed?,
            (Ok((entries, lines)), _) => {
                let named = |entry: v1::FileEntry| v1::FileEntry {
                    name: format!("{index}/{}", entry.name),
                    ..entry
                };
                all.extend(entries.into_iter().map(named));
                missing.extend(lines.iter().map(|line| format!("task {index}: {line}")));
            }
            (Err(failure), _) => missing.push(format!("task {index}: {}", failure.message)),
        }
    }
    session.list(&view::file::listing(&all))?;
    Ok(print_missing(&missing))
}

/// Lists the directories of a job.
async fn ls_roots(session: &Session, job: &str, args: &FilesArgs) -> Result<u8, Failure> {
    let logs = Place::Job { job: job.into(), path: "logs".into() }
        .tasks(session, &args.spot.scope(), false)
        .await?;
    let mut roots = BTreeMap::new();
    // A task that has not run has no outputs.
    if let Some(TaskFiles { files: Ok(files), .. }) = logs.first() {
        for node in 0..files.nodes().len() {
            let place =
                v1::FilePlace { root: v1::FileRoot::Output.into(), ..files.place(node, "") };
            for entry in entries(session, &place).await.unwrap_or_default() {
                roots.entry(entry.name.clone()).or_insert(entry);
            }
        }
    }
    let job_id = resolve_one(session, job).await?.job;
    if session.client.job(v1::GetJobRequest { job_id }).await?.code.is_some() {
        let name = yard_sdk::files::CODE.to_string();
        let kind = v1::FileKind::Directory.into();
        roots.entry(name.clone()).or_insert(v1::FileEntry { name, kind, ..Default::default() });
    }
    session.list(&view::file::roots(&roots.into_values().collect::<Vec<_>>()))?;
    Ok(0)
}

/// The entries of a directory on all nodes, each name once, and what could not be listed.
async fn merged(
    session: &Session,
    files: &RemoteFiles<'_>,
) -> Result<(Vec<v1::FileEntry>, Vec<String>), Failure> {
    let found = files.locate().await?;
    let mut all = BTreeMap::new();
    for node in &found.nodes {
        for entry in entries(session, &files.place(*node, &found.path)).await? {
            all.entry(entry.name.clone()).or_insert(entry);
        }
    }
    Ok((all.into_values().collect(), found.missing))
}

/// The entries of a directory on one node.
async fn entries(session: &Session, place: &v1::FilePlace) -> Result<Vec<v1::FileEntry>, Failure> {
    let Rows { rows: entries, .. } = all_pages(|page| {
        let place = Some(place.clone());
        async move {
            let request = v1::ListFilesRequest { place, page: Some(page) };
            let answer = session.client.list_files(request).await?;
            Ok((answer.entries, answer.page))
        }
    })
    .await?;
    Ok(entries)
}

async fn cat(session: &Session, args: &FilesCatArgs) -> Result<u8, Failure> {
    if args.len == Some(0) {
        return Ok(0);
    }
    let tasks = Place::read_all(&args.place)?.tasks(session, &args.spot.scope(), false).await?;
    let mut writer = OutputWriter::open()?;
    let mut missing = Vec::new();
    for TaskFiles { index, files, .. } in &tasks {
        let printed = match files {
            _ if writer.is_closed(Pipe::Out) => break,
            Ok(files) => print(session, files, args, &mut writer).await,
            Err(error) => Err(error.clone().into()),
        };
        writer.flush().await?;
        match printed {
            Err(failure) if tasks.len() > 1 => {
                missing.push(format!("task {index}: {}", failure.message));
            }
            printed => printed?,
        }
    }
    Ok(print_missing(&missing))
}

/// Prints a file of the first node that has it.
async fn print(
    session: &Session,
    files: &RemoteFiles<'_>,
    args: &FilesCatArgs,
    writer: &mut OutputWriter,
) -> Result<(), Failure> {
    let found = files.locate().await?;
    if found.kind != Kind::Directory {
        files.note_other_versions(&found);
    }
    let place = Some(files.place(found.nodes[0], &found.path));
    let offset = args.offset;
    let len = args.len.unwrap_or(0);
    let request = v1::ReadFileRequest { place, offset, len, follow: false };
    let mut file = session.client.read_file(request).on_wait(on_stream_wait);
    // Until the reader closes the pipe.
    while !writer.is_closed(Pipe::Out) {
        writer.ready().await;
        writer.check()?;
        let Some(piece) = file.next().await? else { break };
        writer.push(Pipe::Out, piece.data);
    }
    Ok(())
}

/// Prints what is missing, and returns the exit code.
fn print_missing(missing: &[String]) -> u8 {
    missing.iter().for_each(|line| say(&format!("missing: {}", text::harmless(line))));
    if missing.is_empty() { 0 } else { exit::REFUSED }
}
