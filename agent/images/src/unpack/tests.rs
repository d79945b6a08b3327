//! Archives as builders of images write them, and as nobody should.

use super::*;
use crate::Blame;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use tar::{Builder, Header};
use tempfile::TempDir;

/// An entry of a kind, with its content or its target. Its name is written as it is.
fn add(archive: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, text: &str) {
    let mut header = Header::new_ustar();
    let content = if kind == EntryType::Regular { text } else { "" };
    archive.append_pax_extensions([("path", name.as_bytes())]).unwrap();
    if matches!(kind, EntryType::Symlink | EntryType::Link) {
        header.set_link_name_literal(text).unwrap();
    }
    header.set_entry_type(kind);
    header.set_mode(if kind == EntryType::Directory { 0o1550 } else { 0o4750 });
    header.set_mtime(1_000_000);
    header.set_uid(70);
    header.set_gid(80);
    header.set_size(content.len() as u64);
    header.set_cksum();
    archive.append(&header, content.as_bytes()).unwrap();
}

fn unpacked(entries: &[(EntryType, &str, &str)]) -> (TempDir, PathBuf, Result<(), Failure>) {
    let mut archive = Builder::new(Vec::new());
    entries.iter().for_each(|(kind, name, text)| add(&mut archive, *kind, name, text));
    of_bytes(&archive.into_inner().unwrap())
}

fn of_bytes(archive: &[u8]) -> (TempDir, PathBuf, Result<(), Failure>) {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("root");
    fs::create_dir(&root).unwrap();
    let outcome = unpack(archive, &root);
    (folder, root, outcome)
}

fn attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    rustix::fs::getxattr(path, name, &mut value).ok().map(|len| value[..len].to_vec())
}

fn is_opaque(path: &Path) -> bool {
    ["trusted", "user"].iter().any(|of| attribute(path, &format!("{of}.overlay.opaque")).is_some())
}

#[test]
fn files_have_their_names_links_modes_and_times_as_root() {
    let long = format!("usr/{}/{}", "d".repeat(200), "f".repeat(250));
    let (_folder, root, outcome) = unpacked(&[
        (EntryType::Directory, "./usr/", ""),
        (EntryType::Regular, &long, "long"),
        (EntryType::Regular, "usr/a", "first"),
        (EntryType::Regular, "usr/a", "second"),
        (EntryType::Link, "usr/b", "./usr/a"),
        (EntryType::Symlink, "lib", "/usr"),
        (EntryType::Regular, "lib/c", "by a link"),
        (EntryType::Char, "dev/null", ""),
    ]);
    outcome.unwrap();
    let text = |path: &str| fs::read_to_string(root.join(path)).unwrap();
    assert_eq!([text(&long), text("usr/b"), text("usr/c")], ["long", "second", "by a link"]);
    let (file, directory) = (root.join("usr/a").metadata().unwrap(), root.join("usr").metadata());
    assert_eq!((file.mode() & 0o7777, file.nlink(), file.mtime()), (0o4750, 2, 1_000_000));
    let directory = directory.unwrap();
    assert_eq!((directory.mode() & 0o7077, directory.mtime()), (0o1050, 1_000_000));
    assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
    assert_eq!((file.uid(), file.gid(), directory.uid()), (70, 80, 70));
    assert!(!root.join("dev/null").exists());
}

#[test]
fn what_a_layer_removes_is_marked_as_overlayfs_reads_it() {
    let (_folder, root, outcome) = unpacked(&[
        (EntryType::Regular, "a/.wh.gone", ""),
        (EntryType::Regular, "b/.wh..wh..opq", ""),
        (EntryType::Regular, ".wh.c", ""),
        (EntryType::Regular, "c/new", ""),
        (EntryType::Directory, "d", ""),
        (EntryType::Regular, ".wh.d", ""),
    ]);
    outcome.unwrap();
    let gone = root.join("a/gone").symlink_metadata().unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    let opaque = ["a", "b", "c", "d"].map(|name| is_opaque(&root.join(name)));
    assert_eq!(opaque, [false, true, true, true]);
    assert_eq!(fs::read_dir(root.join("b")).unwrap().count(), 0);
}

#[test]
fn attributes_stay_but_for_those_that_overlayfs_obeys() {
    let mut archive = Builder::new(Vec::new());
    let names = ["user.kept", "user.overlay.redirect", "trusted.overlay.redirect"];
    let keys = names.map(|name| format!("SCHILY.xattr.{name}"));
    archive.append_pax_extensions(keys.iter().map(|key| (&**key, &b"/etc"[..]))).unwrap();
    let mut header = Header::new_ustar();
    header.set_size(0);
    header.set_mode(0o644);
    archive.append_data(&mut header, "file", io::empty()).unwrap();
    let (_folder, root, outcome) = of_bytes(&archive.into_inner().unwrap());
    outcome.unwrap();
    let found = names.map(|name| attribute(&root.join("file"), name));
    assert_eq!(found, [Some(b"/etc".to_vec()), None, None]);
}

#[test]
fn no_name_and_no_link_leads_out_of_the_layer() {
    let (folder, root, outcome) = unpacked(&[
        (EntryType::Regular, "../../a", ""),
        (EntryType::Symlink, "up", "../.."),
        (EntryType::Regular, "up/b", ""),
        (EntryType::Symlink, "c", "../c"),
        (EntryType::Regular, "c", "in place of the link"),
        (EntryType::Regular, ".wh...", ""),
    ]);
    assert_eq!(outcome.unwrap_err().blame, Blame::Job);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    assert!(["a", "b", "c"].iter().all(|name| root.join(name).symlink_metadata().is_ok()));

    let outside = tempfile::NamedTempFile::new().unwrap();
    let (_, _, outcome) = unpacked(&[(EntryType::Link, "a", outside.path().to_str().unwrap())]);
    assert_eq!(outcome.unwrap_err().blame, Blame::Job);
    assert_eq!(outside.path().metadata().unwrap().nlink(), 1);
}

#[test]
fn a_name_without_end_is_not_kept_in_memory() {
    let name = "a".repeat(2 * IMAGE_HEADER_BYTES_MAX as usize);
    let (_, _, outcome) = unpacked(&[(EntryType::Regular, &name, "")]);
    assert!(outcome.unwrap_err().why.contains("too long"));
}
