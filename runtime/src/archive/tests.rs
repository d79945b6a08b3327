//! Tests of building, verifying and unpacking archives. An archive is a directory encoded as one
//! byte *stream*: a manifest that lists the entries, followed by the contents of the files.

use super::*;
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

const MANIFEST_BYTES_MAX: usize = 1 << 20;
const ENTRIES_MAX: usize = 100;

/// Creates a directory with the files `paths`, in that order, an empty directory and a symlink. The
/// content of each file is its base name. `paths` must include `run.sh` and a file in `lib/`.
fn create_tree(paths: &[&str]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for relative_path in paths {
        let path = root.path().join(relative_path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, relative_path.rsplit('/').next().unwrap()).unwrap();
    }
    std::fs::set_permissions(root.path().join("run.sh"), Permissions::from_mode(0o755)).unwrap();
    std::fs::create_dir(root.path().join("empty")).unwrap();
    symlink("../../etc/passwd", root.path().join("lib/link-to-outside")).unwrap();
    root
}

/// Includes two files with the same content (`a.py`), and names that are awkward to sort or print.
const FILE_PATHS: [&str; 6] = ["run.sh", "lib/a.py", "lib/b/a.py", "lib-2", "new\nline", "plain"];

fn archive_bytes(root: &Path) -> Vec<u8> {
    let manifest = build_manifest(root, ENTRIES_MAX, hash_file).unwrap();
    let mut bytes = Manifest::stream_prefix(&manifest.to_bytes());
    write_contents(root, &manifest, |_| true, &mut bytes).unwrap();
    bytes
}

#[test]
fn the_stream_does_not_depend_on_creation_order() {
    let mut reversed_paths = FILE_PATHS;
    reversed_paths.reverse();
    let tree_in_order = create_tree(&FILE_PATHS);
    let tree_in_reverse = create_tree(&reversed_paths);
    assert_eq!(archive_bytes(tree_in_order.path()), archive_bytes(tree_in_reverse.path()));
}

#[test]
fn unpacking_reproduces_the_directory() {
    let source = create_tree(&FILE_PATHS);
    let bytes = archive_bytes(source.path());
    let parent = tempfile::tempdir().unwrap();
    let destination = parent.path().join("code");
    let manifest = unpack(&bytes[..], &destination, MANIFEST_BYTES_MAX).unwrap();
    // Six files, the directories `lib`, `lib/b` and `empty`, and the symlink.
    assert_eq!(manifest.entries().len(), 10);
    // The two files named `a.py` have the same content, which the stream holds once.
    assert_eq!(manifest.contents().len(), 5);
    assert_eq!(archive_bytes(&destination), bytes);
    let script_mode = std::fs::metadata(destination.join("run.sh")).unwrap().permissions().mode();
    assert_eq!(script_mode & 0o100, 0o100, "the script stays executable");
    // Unpacking a second time fails, since existing files are never overwritten.
    assert!(matches!(
        unpack(&bytes[..], &destination, MANIFEST_BYTES_MAX),
        Err(ArchiveError::File(..))
    ));
}

#[test]
fn a_truncated_or_corrupt_stream_is_rejected() {
    let bytes = archive_bytes(create_tree(&["run.sh", "lib/a.py"]).path());
    let verify = |bytes: &[u8]| StreamReader::open(bytes, MANIFEST_BYTES_MAX)?.verify_remaining();
    verify(&bytes).unwrap();
    for offset in 0..bytes.len() {
        assert!(verify(&bytes[..offset]).is_err(), "truncated at {offset}");
        let mut corrupt_bytes = bytes.clone();
        corrupt_bytes[offset] ^= 1;
        // A corrupt manifest may still pass verification, but then its hash differs.
        let corrupt_hash = StreamReader::open(&corrupt_bytes[..], MANIFEST_BYTES_MAX)
            .map(|stream| stream.manifest_hash());
        let original_hash =
            StreamReader::open(&bytes[..], MANIFEST_BYTES_MAX).unwrap().manifest_hash();
        assert!(
            verify(&corrupt_bytes).is_err() || corrupt_hash.is_ok_and(|hash| hash != original_hash),
            "{offset}"
        );
    }
}

#[test]
fn a_stream_is_verified_incrementally() {
    let bytes = archive_bytes(create_tree(&FILE_PATHS).path());
    let manifest_hash = StreamReader::open(&bytes[..], MANIFEST_BYTES_MAX).unwrap().manifest_hash();
    // Returns whether the stream is complete.
    let verify_in_chunks = |bytes: &[u8], chunk_len: usize| {
        let mut checker = StreamChecker::new(manifest_hash, MANIFEST_BYTES_MAX);
        bytes
            .chunks(chunk_len)
            .try_for_each(|chunk| checker.update(chunk))
            .map(|()| checker.is_complete())
    };
    for chunk_len in [1, 2, 7, 13, bytes.len()] {
        assert!(verify_in_chunks(&bytes, chunk_len).unwrap(), "in chunks of {chunk_len}");
    }
    let chunk_len = 5;
    for offset in 0..bytes.len() {
        assert!(!verify_in_chunks(&bytes[..offset], chunk_len).unwrap(), "truncated at {offset}");
        let mut corrupt_bytes = bytes.clone();
        corrupt_bytes[offset] ^= 1;
        assert!(
            !verify_in_chunks(&corrupt_bytes, chunk_len).is_ok_and(|is_complete| is_complete),
            "changed at {offset}"
        );
    }
    // The stream has more data than its manifest lists.
    let with_trailing_byte = [&bytes[..], b"x"].concat();
    assert!(matches!(
        verify_in_chunks(&with_trailing_byte, chunk_len),
        Err(ArchiveError::LimitExceeded(_))
    ));
}

#[test]
fn a_changed_file_or_too_many_entries_is_an_error() {
    let source = create_tree(&FILE_PATHS);
    let manifest = build_manifest(source.path(), ENTRIES_MAX, hash_file).unwrap();
    std::fs::write(source.path().join("lib-2"), "longer than it was").unwrap();
    let error = write_contents(source.path(), &manifest, |_| true, &mut io::sink()).unwrap_err();
    assert!(error.to_string().contains("lib-2"), "{error}");
    // The directory has more entries than the limit.
    let entries_max = 3;
    assert!(matches!(
        build_manifest(source.path(), entries_max, hash_file),
        Err(ArchiveError::LimitExceeded(_))
    ));
}

#[test]
fn invalid_manifests_are_rejected() {
    // All contents have the same hash, so files of different lengths conflict.
    let content_id_of_len = |len| ContentId { sha256: [7; 32], len };
    let file_of_len = |len| EntryKind::File { content: content_id_of_len(len), executable: false };
    let link = |target: &[u8]| EntryKind::Link(target.to_vec());
    let invalid_manifests: [&[(&[u8], EntryKind)]; 10] = [
        &[(b"../a", file_of_len(1))],
        &[(b"/a", file_of_len(1))],
        &[(b"a/./b", file_of_len(1))],
        &[(b"", EntryKind::Directory)],
        &[(b"a\0", file_of_len(1))],
        &[(b"a", file_of_len(1)), (b"a", file_of_len(1))],
        &[(b"a", file_of_len(1)), (b"a/b", file_of_len(1))],
        &[(b"a", link(b"/etc")), (b"a/b", file_of_len(1))],
        &[(b"a", file_of_len(1)), (b"b", file_of_len(2))],
        &[(b"a", link(b""))],
    ];
    for entries in invalid_manifests {
        let to_entry =
            |(path, kind): &(&[u8], EntryKind)| Entry { path: path.to_vec(), kind: kind.clone() };
        let entries: Vec<Entry> = entries.iter().map(to_entry).collect();
        assert!(Manifest::new(entries.clone()).is_err(), "{entries:?}");
    }
    let file_entry = |path: &[u8]| Entry { path: path.to_vec(), kind: file_of_len(1) };
    // Encode the manifest directly, since `Manifest::new` would sort the entries.
    let unsorted_manifest_bytes =
        minicbor::to_vec([vec![file_entry(b"b"), file_entry(b"a")]]).unwrap();
    assert!(matches!(Manifest::from_bytes(&unsorted_manifest_bytes), Err(ManifestError::Order(_))));
}

#[test]
fn shared_contents_are_read_from_the_archives_that_follow() {
    let file = |path: &str, data: &[u8]| {
        let content = ContentId { sha256: Manifest::hash_of(data), len: data.len() as u64 };
        Entry { path: path.into(), kind: EntryKind::File { content, executable: false } }
    };
    let stream_of = |manifest: Result<Manifest, ManifestError>, data: &[u8]| {
        [&Manifest::stream_prefix(&manifest.unwrap().to_bytes()), data].concat()
    };
    let shared_files = [file("z", b"large"), file("a", b"large")];
    let main = stream_of(Manifest::with_shared_files(vec![file("m", b"s")], &shared_files), b"s");
    let shared = stream_of(Manifest::new(vec![file("0", b"x"), file("1", b"large")]), b"xlarge");
    let target = tempfile::tempdir().unwrap();
    unpack(&[&main[..], &shared].concat()[..], target.path(), MANIFEST_BYTES_MAX).unwrap();
    let read = |name| std::fs::read_to_string(target.path().join(name)).unwrap();
    assert_eq!(["a", "m", "z"].map(read), ["large", "s", "large"]);
    let without_shared = unpack(&main[..], &target.path().join("part"), MANIFEST_BYTES_MAX);
    assert!(matches!(without_shared, Err(ArchiveError::Stream(_))), "{without_shared:?}");
}

fn scan(root: &Path, mode: ScanMode) -> Result<DirectoryArchive, ArchiveError> {
    DirectoryArchive::scan(root, mode, &|_, _| {})
}

#[test]
fn ranges_of_two_archives_have_the_same_id_only_if_they_have_the_same_data() {
    const RANGE_BYTES: usize = 3 << 20;
    let source = tempfile::tempdir().unwrap();
    let mut data: Vec<u8> = (0..3 * CHUNK_BYTES + 5).map(|index| (index / 4_099) as u8).collect();
    let [before, after] = [0, 1].map(|change| {
        data[2 * CHUNK_BYTES as usize + 1] ^= change;
        std::fs::write(source.path().join("m"), &data).unwrap();
        let archive = scan(source.path(), ScanMode::Output).unwrap();
        let manifest = archive.manifest();
        let ids = manifest.range_ids(&manifest.to_bytes(), RANGE_BYTES as u64);
        let stream = [archive.prefix(), &data].concat();
        assert_eq!(ids.len(), stream.len().div_ceil(RANGE_BYTES));
        ids.into_iter().zip(stream.chunks(RANGE_BYTES).map(Vec::from)).collect::<Vec<_>>()
    });
    let same: Vec<_> = before.iter().zip(&after).filter(|(old, new)| old.0 == new.0).collect();
    // The first range has the manifest, and four overlap the changed chunk.
    assert_eq!(same.len(), before.len() - 5);
    assert!(same.iter().all(|(old, new)| old.1 == new.1));
}

#[test]
fn a_changed_file_changes_only_its_own_segments() {
    let source = tempfile::tempdir().unwrap();
    let write = |name: &str, data: &[u8]| std::fs::write(source.path().join(name), data).unwrap();
    let mut large: Vec<u8> = (0..2 * CHUNK_BYTES + 5).map(|index| (index / 4_099) as u8).collect();
    write("m", &large);
    (0..200u8).for_each(|index| write(&format!("s{index:03}"), &[index; 100_000]));
    write("empty", b"");
    let before = scan(source.path(), ScanMode::Output).unwrap();
    large[CHUNK_BYTES as usize + 1] ^= 1;
    write("m", &large);
    write("s100-new", b"inserted");
    let after = scan(source.path(), ScanMode::Output).unwrap();
    let is_new = |segment: &&Segment| before.segments().iter().all(|old| old.id != segment.id);
    assert!(after.segments().len() > 8, "{}", after.segments().len());
    assert_eq!(after.segments().iter().filter(is_new).count(), 2);
    let mut stream = after.prefix().to_vec();
    for (position, segment) in after.segments().iter().enumerate() {
        let mut data = after.read_segment(position).unwrap();
        assert_eq!(stream.len() as u64, after.prefix().len() as u64 + segment.offset);
        stream.extend_from_slice(&data);
        assert!(segment.verify(&data));
        data[0] ^= 1;
        assert!(!segment.verify(&data));
    }
    StreamReader::open(&stream[..], 1 << 20).unwrap().verify_remaining().unwrap();
    // Pieces of any size pass the same bytes.
    let contents = bytes::Bytes::from(stream).split_off(after.prefix().len());
    let mut filter = SegmentFilter::new(after.segments(), &[1, 2, 5]);
    let pieces = contents.chunks(3_000_001).flat_map(|it| filter.select(&contents.slice_ref(it)));
    let expected = [1, 2, 5].map(|position| after.read_segment(position).unwrap());
    assert!(pieces.collect::<Vec<_>>().concat() == expected.concat() && filter.is_finished());
}

#[test]
fn an_upload_follows_links_that_leave_it_and_refuses_what_a_download_would_lose() {
    let base = tempfile::tempdir().unwrap();
    let root = base.path().join("snapshot");
    std::fs::create_dir(&root).unwrap();
    std::fs::write(base.path().join("blob"), "weights").unwrap();
    std::fs::write(root.join("config"), "{}").unwrap();
    let link = |target: &Path, name| std::os::unix::fs::symlink(target, root.join(name)).unwrap();
    link("../blob".as_ref(), "model");
    link(&root.join("config"), "alias");
    let kinds = |mode| -> Vec<EntryKind> {
        let archive = scan(&root, mode).unwrap();
        archive.manifest().entries().iter().map(|entry| entry.kind.clone()).collect()
    };
    let [alias, _, model] = kinds(ScanMode::Upload).try_into().unwrap();
    assert_eq!(alias, EntryKind::Link(b"config".into()));
    assert!(matches!(model, EntryKind::File { content, .. } if content.len == 7));
    assert_eq!(kinds(ScanMode::Output)[2], EntryKind::Link(b"../blob".into()));
    link("nowhere".as_ref(), "broken");
    let error = scan(&root, ScanMode::Upload).unwrap_err();
    assert!(error.to_string().ends_with("broken"), "{error}");
}
