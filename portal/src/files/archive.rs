//! Streams a directory as a tar archive.

use super::body::{BodySender, send_bytes, send_file};
use super::{PAGE_SIZE, list_request};
use std::io;
use std::path::Path;
use yard_proto::v1;
use yard_runtime::download::{RemoteEntryKind, join_relative, make_target_relative};
use yard_sdk::files::follow_symlinks;
use yard_sdk::{Cluster, ErrorKind};

const TAR_BLOCK_BYTES: u64 = 512;

/// Sends the directory `root` as a tar archive, whose top-level directory is named `root_name`.
pub(super) async fn send_tar_archive(
    cluster: Cluster,
    root: v1::FilePlace,
    root_name: String,
    sender: BodySender,
) -> io::Result<()> {
    let client = &cluster.client;
    let location_of =
        |path: &str| v1::FilePlace { path: join_relative(&root.path, path), ..root.clone() };
    // Each entry is a directory relative to `root`, and the key after which its listing continues.
    let mut pending_listings = vec![(String::new(), String::new())];
    while let Some((directory, after_key)) = pending_listings.pop() {
        let request = list_request(location_of(&directory), after_key, PAGE_SIZE);
        let response = client.list_files(request).await.map_err(io::Error::other)?;
        if let Some(page) = response.page.filter(|page| !page.next_key.is_empty()) {
            pending_listings.push((directory.clone(), page.next_key));
        }
        for entry in response.entries {
            let path = join_relative(&directory, &entry.name);
            let path_in_archive = join_relative(&root_name, &path);
            let (source, entry) = match resolve(&cluster, &root, location_of(&path), entry).await? {
                Ok(resolved) => resolved,
                Err(reason) => {
                    send_bytes(&sender, placeholder(&path_in_archive, &reason)?).await?;
                    continue;
                }
            };
            let size_bytes = entry.size_bytes;
            send_bytes(&sender, tar_header(&path_in_archive, &entry)?).await?;
            match entry.kind() {
                v1::FileKind::Directory => pending_listings.push((path, String::new())),
                v1::FileKind::File => {
                    let request = v1::ReadFileRequest { place: Some(source), ..Default::default() };
                    send_file(client.read_file(request), /* offset */ 0, size_bytes, &sender)
                        .await?;
                    let padding_bytes = size_bytes.next_multiple_of(TAR_BLOCK_BYTES) - size_bytes;
                    send_bytes(&sender, vec![0; padding_bytes as usize]).await?;
                }
                _ => {}
            }
        }
    }
    // Two zero blocks end a tar archive.
    send_bytes(&sender, vec![0; 2 * TAR_BLOCK_BYTES as usize]).await
}

/// The entry that stands for the one at `location` in an archive of `root`, and the location of its
/// content. As in `yard files get`, a symlink stays one if its target is in the archive, and
/// becomes a copy if its target is a file elsewhere in the output. The inner error says why there
/// is none.
async fn resolve(
    cluster: &Cluster,
    root: &v1::FilePlace,
    location: v1::FilePlace,
    entry: v1::FileEntry,
) -> io::Result<Result<(v1::FilePlace, v1::FileEntry), String>> {
    let target = &entry.link_target;
    let may_leave_directory = target.starts_with('/') || target.split('/').any(|it| it == "..");
    match entry.kind() {
        _ if entry.not_utf8 => return Ok(Err("its name or symlink target is not UTF-8".into())),
        v1::FileKind::Link if may_leave_directory => {}
        v1::FileKind::Link if target.is_empty() => return Ok(Err("its target is unknown".into())),
        v1::FileKind::File | v1::FileKind::Directory | v1::FileKind::Link => {
            return Ok(Ok((location, entry)));
        }
        v1::FileKind::Other | v1::FileKind::Unspecified => {
            return Ok(Err("it is a socket, pipe or device".into()));
        }
    }
    let (source, located) = match follow_symlinks(cluster, location.clone()).await {
        Ok(found) => found,
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => {
            return Ok(Err(format!("it is a symlink to {target}: {}", error.message)));
        }
        Err(error) => return Err(io::Error::other(error.message)),
    };
    let top = Path::new("/");
    let directory = Path::new(&location.path).parent().unwrap_or(top);
    let relative_target = make_target_relative(top, directory, &top.join(&source.path))
        .filter(|_| Path::new(&source.path).starts_with(&root.path));
    Ok(match (relative_target, located.kind) {
        (Some(path), _) => {
            Ok((location, v1::FileEntry { link_target: path.to_string_lossy().into(), ..entry }))
        }
        (None, RemoteEntryKind::File { len: size_bytes, executable }) => {
            let kind = v1::FileKind::File.into();
            let (mode, modified_wall_ms) =
                (located.attributes.mode, located.attributes.modified_wall_ms);
            Ok((
                source,
                v1::FileEntry { kind, size_bytes, executable, mode, modified_wall_ms, ..entry },
            ))
        }
        (None, _) => Err(format!(
            "it is a symlink to the directory {target}; download a directory that contains both"
        )),
    })
}

/// The tar header of a file, a directory or a symlink.
fn tar_header(path: &str, entry: &v1::FileEntry) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mtime(entry.modified_wall_ms / 1_000);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(if entry.kind() == v1::FileKind::File { entry.size_bytes } else { 0 });
    let is_directory = entry.kind() == v1::FileKind::Directory;
    let default_mode = if entry.executable() || is_directory { 0o755 } else { 0o644 };
    // `tar` ignores the umask if it runs as root, so only the owner may write.
    let owner_mode = if is_directory { 0o700 } else { 0o400 };
    header.set_mode(entry.mode.unwrap_or(default_mode) & 0o755 | owner_mode);
    if is_directory {
        header.set_entry_type(tar::EntryType::Directory);
    }
    if entry.kind() == v1::FileKind::Link {
        header.set_entry_type(tar::EntryType::Symlink);
        archive.append_link(&mut header, path, &entry.link_target)?;
    } else {
        archive.append_data(&mut header, path, io::empty())?;
    }
    // Take the bytes before the builder is dropped, which would append the end of the archive.
    Ok(std::mem::take(archive.get_mut()))
}

/// The header and the content of a text file that replaces an entry that cannot be downloaded.
fn placeholder(path: &str, reason: &str) -> io::Result<Vec<u8>> {
    let note = format!("Not downloaded: {reason}.\n");
    let kind = v1::FileKind::File.into();
    let entry = v1::FileEntry { kind, size_bytes: note.len() as u64, ..Default::default() };
    let mut bytes = tar_header(&format!("{path}.MISSING.txt"), &entry)?;
    bytes.extend(note.as_bytes());
    bytes.resize(bytes.len().next_multiple_of(TAR_BLOCK_BYTES as usize), 0);
    Ok(bytes)
}
