//! Tests of unpacking, with both ordinary and malicious archives. In a layer's archive, the file
//! `.wh.NAME` (a whiteout) deletes `NAME` of the lower layers. The file `.wh..wh..opq` makes its
//! directory opaque, which hides everything that the lower layers have in that directory.

use super::*;
use crate::Blame;
use crate::store::{LAYER_ROOT_DIRECTORY, Store};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use tar::{Builder, Header};
use tempfile::TempDir;
use yard_agent_base::paths::Paths;

/// Appends an entry. `text` is its content or its link target. The name is not normalized.
fn append_entry(archive: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, text: &str) {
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

/// Archive entries: the type, the name, and the content or link target.
type ArchiveEntries<'a> = &'a [(EntryType, &'a str, &'a str)];

fn archive_of(entries: ArchiveEntries<'_>) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    entries.iter().for_each(|(kind, name, text)| append_entry(&mut archive, *kind, name, text));
    archive.into_inner().unwrap()
}

/// Returns a temporary directory, the layer's directory in it, and the result of unpacking.
fn unpack_entries(entries: ArchiveEntries<'_>) -> (TempDir, PathBuf, Result<(), ImageFailure>) {
    unpack_bytes(&archive_of(entries))
}

/// Unpacks and patches the layers of an image, with the image store in `directory`. Equal layers
/// are unpacked only once.
fn build_image(
    directory: &TempDir,
    layers: &[ArchiveEntries<'_>],
) -> Result<LayerStack, ImageFailure> {
    let store = Store::new(&Paths::new(directory.path()));
    let mut keys = Vec::new();
    for entries in layers {
        let archive = archive_of(entries);
        let key = crc32fast::hash(&archive).to_string();
        let store_entry = store.lock_entry(&key)?;
        if !store_entry.is_complete() {
            let unpack_directory = store_entry.create_unpack_directory()?;
            unpack(&archive[..], &unpack_directory)?;
            let should_keep_blob = false;
            store_entry.mark_complete(Some(&unpack_directory), should_keep_blob)?;
        }
        keys.push(key);
    }
    let keys = create_patches(&store, &keys)?;
    Ok(LayerStack(
        keys.iter().map(|key| store.entry_path(key).join(LAYER_ROOT_DIRECTORY)).collect(),
    ))
}

fn read_image_text(image: &LayerStack, path: &str) -> Option<String> {
    let bytes_max = 100;
    image.read_text(Path::new(path), bytes_max)
}

fn image_metadata(image: &LayerStack, path: &str) -> fs::Metadata {
    image.find(Path::new(path)).unwrap().unwrap().metadata
}

fn unpack_bytes(archive: &[u8]) -> (TempDir, PathBuf, Result<(), ImageFailure>) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    fs::create_dir(&root).unwrap();
    let unpack_result = unpack(archive, &root);
    (directory, root, unpack_result)
}

fn read_xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    rustix::fs::getxattr(path, name, &mut value).ok().map(|len| value[..len].to_vec())
}

fn is_opaque(path: &Path) -> bool {
    ["trusted", "user"]
        .iter()
        .any(|namespace| read_xattr(path, &format!("{namespace}.overlay.opaque")).is_some())
}

#[yard_test::needs("root")]
#[test]
fn unpacking_preserves_names_links_modes_and_times_as_root() {
    let long_path = format!("usr/{}/{}", "d".repeat(200), "f".repeat(250));
    let (_directory, root, unpack_result) = unpack_entries(&[
        (EntryType::Directory, "./usr/", ""),
        (EntryType::Regular, &long_path, "long"),
        (EntryType::Regular, "usr/a", "first"),
        (EntryType::Regular, "usr/a", "second"),
        (EntryType::Link, "usr/b", "./usr/a"),
        (EntryType::Symlink, "lib", "/usr"),
        (EntryType::Regular, "lib/c", "by a link"),
        (EntryType::Char, "dev/null", ""),
    ]);
    unpack_result.unwrap();
    let read_text = |path: &str| fs::read_to_string(root.join(path)).unwrap();
    assert_eq!(
        [read_text(&long_path), read_text("usr/b"), read_text("usr/c")],
        ["long", "second", "by a link"]
    );
    let file_metadata = root.join("usr/a").metadata().unwrap();
    let directory_metadata = root.join("usr").metadata();
    assert_eq!(
        (file_metadata.mode() & 0o7777, file_metadata.nlink(), file_metadata.mtime()),
        (0o4750, 2, 1_000_000)
    );
    let directory_metadata = directory_metadata.unwrap();
    // The mask omits the owner's bits, which a non-root agent always sets.
    assert_eq!(
        (directory_metadata.mode() & 0o7077, directory_metadata.mtime()),
        (0o1050, 1_000_000)
    );
    assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
    assert_eq!((file_metadata.uid(), file_metadata.gid(), directory_metadata.uid()), (70, 80, 70));
    assert!(!root.join("dev/null").exists());
}

#[test]
fn deletions_become_overlayfs_whiteouts_and_opaque_marks() {
    let (_directory, root, unpack_result) = unpack_entries(&[
        (EntryType::Regular, "a/.wh.gone", ""),
        (EntryType::Regular, "b/.wh..wh..opq", ""),
        (EntryType::Regular, ".wh.c", ""),
        (EntryType::Regular, "c/new", ""),
        (EntryType::Directory, "d", ""),
        (EntryType::Regular, ".wh.d", ""),
    ]);
    unpack_result.unwrap();
    let whiteout = root.join("a/gone").symlink_metadata().unwrap();
    assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
    let opaque_flags = ["a", "b", "c", "d"].map(|name| is_opaque(&root.join(name)));
    assert_eq!(opaque_flags, [false, true, true, true]);
    assert_eq!(fs::read_dir(root.join("b")).unwrap().count(), 0);
}

#[test]
fn extended_attributes_are_kept_except_those_of_overlayfs() {
    let mut archive = Builder::new(Vec::new());
    let names = ["user.kept", "user.overlay.redirect", "trusted.overlay.redirect"];
    let keys = names.map(|name| format!("SCHILY.xattr.{name}"));
    archive.append_pax_extensions(keys.iter().map(|key| (&**key, &b"/etc"[..]))).unwrap();
    let mut header = Header::new_ustar();
    header.set_size(0);
    header.set_mode(0o644);
    archive.append_data(&mut header, "file", io::empty()).unwrap();
    let (_directory, root, unpack_result) = unpack_bytes(&archive.into_inner().unwrap());
    unpack_result.unwrap();
    let values = names.map(|name| read_xattr(&root.join("file"), name));
    assert_eq!(values, [Some(b"/etc".to_vec()), None, None]);
}

#[test]
fn names_and_links_cannot_escape_the_layer() {
    let (directory, root, unpack_result) = unpack_entries(&[
        (EntryType::Regular, "../../a", ""),
        (EntryType::Symlink, "up", "../.."),
        (EntryType::Regular, "up/b", ""),
        (EntryType::Symlink, "c", "../c"),
        (EntryType::Regular, "c", "in place of the link"),
        (EntryType::Regular, ".wh...", ""),
    ]);
    assert_eq!(unpack_result.unwrap_err().blame, Blame::Job);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    assert!(["a", "b", "c"].iter().all(|name| root.join(name).symlink_metadata().is_ok()));

    let outside_file = tempfile::NamedTempFile::new().unwrap();
    let path = outside_file.path().to_str().unwrap();
    let path_through_symlink = format!("host{path}");
    for target in [path, path_through_symlink.as_str()] {
        let layers: [ArchiveEntries<'_>; 2] =
            [&[(EntryType::Symlink, "host", "/")], &[(EntryType::Link, "a", target)]];
        assert_eq!(build_image(&directory, &layers).unwrap_err().blame, Blame::Job);
    }
    assert_eq!(outside_file.path().metadata().unwrap().nlink(), 1);
}

#[test]
fn an_overlong_name_is_rejected() {
    let name = "a".repeat(2 * LAYER_TAR_HEADER_BYTES_MAX as usize);
    let (_, _, unpack_result) = unpack_entries(&[(EntryType::Regular, &name, "")]);
    assert!(unpack_result.unwrap_err().message.contains("too long"));
}

#[test]
fn an_implicit_directory_keeps_the_attributes_of_the_lower_layer() {
    let store_dir = tempfile::tempdir().unwrap();
    let directories = ["a", "a/b", "emptied", "emptied/b", "removed"];
    let lower = directories.map(|name| (EntryType::Directory, name, ""));
    let files = ["a/b/x", "emptied/.wh..wh..opq", "emptied/b/x", ".wh.removed", "removed/x"];
    let upper = files.map(|name| (EntryType::Regular, name, "upper"));
    let highest = [(EntryType::Regular, "a/b/y", "highest")];
    let patched_image = build_image(&store_dir, &[&lower, &upper, &highest]).unwrap();
    // `append_entry` gives directories the mode 0o1550, and the default is 0o755. The mask omits
    // the owner's bits, which a non-root agent always sets.
    let modes = directories.map(|name| image_metadata(&patched_image, name).mode() & 0o7077);
    assert_eq!(modes, [0o1050, 0o1050, 0o1050, 0o055, 0o055]);
    let LayerStack(layer_directories) = &patched_image;
    let original = layer_directories[0].join("a/b").metadata().unwrap();
    assert_eq!(image_metadata(&patched_image, "a/b").uid(), original.uid());
    assert_eq!(read_image_text(&patched_image, "a/b/x").unwrap(), "upper");

    // In another image, the same layer inherits no attributes from the first image, and needs no
    // patch.
    let other_image =
        build_image(&store_dir, &[&[(EntryType::Regular, "other", "")], &upper]).unwrap();
    let LayerStack(other_layers) = &other_image;
    assert_eq!((image_metadata(&other_image, "a").mode() & 0o7777, other_layers.len()), (0o755, 2));
}

#[test]
fn files_follow_a_symlink_of_a_lower_layer_unless_a_directory_replaces_it() {
    let store_dir = tempfile::tempdir().unwrap();
    let lower = [
        (EntryType::Regular, "usr/bin/sh", "lower"),
        (EntryType::Regular, "usr/bin/gone", "lower"),
        (EntryType::Regular, "usr/lib/libc", "lower"),
        (EntryType::Symlink, "bin", "usr/bin"),
        (EntryType::Symlink, "lib", "/usr/lib"),
        (EntryType::Symlink, "lib64", "../../lib"),
        (EntryType::Symlink, "sbin", "usr/bin"),
    ];
    let upper = [
        (EntryType::Regular, "bin/tools/new", "upper"),
        (EntryType::Regular, "bin/.wh.gone", ""),
        (EntryType::Regular, "lib64/libm", "upper"),
        (EntryType::Directory, "sbin", ""),
        (EntryType::Symlink, "own", "usr/lib"),
        (EntryType::Regular, "own/libz", "upper"),
    ];
    let patched_image = build_image(&store_dir, &[&lower, &upper]).unwrap();
    for (path, text) in [
        ("bin/sh", Some("lower")),
        ("usr/bin/tools/new", Some("upper")),
        ("usr/bin/gone", None),
        ("usr/lib/libm", Some("upper")),
        ("usr/lib/libz", Some("upper")),
        ("own/libc", Some("lower")),
        ("sbin/sh", None),
    ] {
        assert_eq!(read_image_text(&patched_image, path).as_deref(), text, "{path}");
    }
}

#[test]
fn a_hard_link_resolves_its_target_in_the_lower_layers() {
    let store_dir = tempfile::tempdir().unwrap();
    let lower = [(EntryType::Regular, "usr/a", "old"), (EntryType::Symlink, "lib", "usr")];
    let links = [
        (EntryType::Link, "b", "lib/a"),
        (EntryType::Link, "opt/c", "b"),
        (EntryType::Link, "d", "usr/a"),
        (EntryType::Regular, "d", "own"),
    ];
    let highest = [(EntryType::Regular, "usr/a", "new")];
    let patched_image = build_image(&store_dir, &[&lower, &links, &highest]).unwrap();
    let texts =
        ["usr/a", "b", "opt/c", "d"].map(|path| read_image_text(&patched_image, path).unwrap());
    assert_eq!(texts, ["new", "old", "old", "own"]);
    assert_eq!(
        image_metadata(&patched_image, "b").ino(),
        image_metadata(&patched_image, "opt/c").ino()
    );
}

#[test]
fn an_entry_replaces_a_file_of_any_type() {
    let store_dir = tempfile::tempdir().unwrap();
    let lower = ["device", "tree/old", "kept"].map(|name| (EntryType::Regular, name, "lower"));
    let upper = [
        (EntryType::Char, "device", ""),
        (EntryType::Regular, "tree", ""),
        (EntryType::Directory, "tree", ""),
        (EntryType::Regular, "file/below", ""),
        (EntryType::Regular, "file", "upper"),
        (EntryType::Fifo, "fifo", ""),
    ];
    let patched_image = build_image(&store_dir, &[&lower, &upper]).unwrap();
    let texts =
        ["device", "tree/old", "kept", "file"].map(|path| read_image_text(&patched_image, path));
    assert_eq!(texts, [None, None, Some("lower".into()), Some("upper".into())]);
    assert_eq!(image_metadata(&patched_image, "fifo").mode() & 0o7777, 0o4750);
    let opaque_root = [(EntryType::Regular, ".wh..wh..opq", "")];
    let LayerStack(visible_layers) = build_image(&store_dir, &[&lower, &opaque_root]).unwrap();
    assert_eq!(visible_layers.len(), 1);
}
