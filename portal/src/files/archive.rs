//! Streams a directory as a tar archive.

use super::body::{BodySender, send_bytes, send_file};
use super::{PAGE_SIZE, list_request};
use std::io;
use yard_client::Client;
use yard_proto::v1;
use yard_runtime::download::join_relative;

const TAR_BLOCK_BYTES: u64 = 512;

/// Sends the directory `root` as a tar archive, whose top-level directory is named `root_name`.
pub(super) async fn send_tar_archive(
    client: Client,
    root: v1::FilePlace,
    root_name: String,
    sender: BodySender,
) -> io::Result<()> {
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
            let size_bytes = entry.size_bytes;
            let path_in_archive = join_relative(&root_name, &path);
            send_bytes(&sender, tar_header_or_placeholder(&path_in_archive, &entry)?).await?;
            match entry.kind() {
                v1::FileKind::Directory if !entry.not_utf8 => {
                    pending_listings.push((path, String::new()))
                }
                v1::FileKind::File if !entry.not_utf8 => {
                    let request = v1::ReadFileRequest {
                        place: Some(location_of(&path)),
                        ..Default::default()
                    };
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

/// The tar header of an entry. For an entry that cannot be downloaded, returns the header and the
/// content of a short text file that replaces it.
fn tar_header_or_placeholder(path: &str, entry: &v1::FileEntry) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mtime(entry.modified_wall_ms / 1_000);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    let is_directory = entry.kind() == v1::FileKind::Directory;
    let default_mode = if entry.executable() || is_directory { 0o755 } else { 0o644 };
    // `tar` ignores the umask if it runs as root, so only the owner may write.
    let owner_mode = if is_directory { 0o700 } else { 0o400 };
    header.set_mode(entry.mode.unwrap_or(default_mode) & 0o755 | owner_mode);
    let has_utf8_name = !entry.not_utf8;
    match entry.kind() {
        v1::FileKind::File if has_utf8_name => {
            header.set_size(entry.size_bytes);
            archive.append_data(&mut header, path, io::empty())?;
        }
        v1::FileKind::Directory if has_utf8_name => {
            header.set_entry_type(tar::EntryType::Directory);
            archive.append_data(&mut header, path, io::empty())?;
        }
        v1::FileKind::Link if has_utf8_name && !entry.link_target.is_empty() => {
            header.set_entry_type(tar::EntryType::Symlink);
            archive.append_link(&mut header, path, &entry.link_target)?;
        }
        _ => {
            let note = "Not downloaded: this is no regular file, or its name is not UTF-8.\n";
            header.set_size(note.len() as u64);
            archive.append_data(&mut header, format!("{path}.MISSING.txt"), note.as_bytes())?;
        }
    }
    // Take the bytes before the builder is dropped, which would append the end of the archive.
    Ok(std::mem::take(archive.get_mut()))
}
