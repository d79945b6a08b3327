use super::*;
use std::os::unix::fs::{PermissionsExt, symlink};

const JOB: Layout = &[Entry::TreeWith("#.#", "#.out"), Entry::FileInPrivate("keep")];
const LAYOUT: Layout = &[
    Entry::Directory("logs", &[Entry::Directory("#", JOB)]),
    Entry::Directory("trash|cache", &[Entry::Tree("<4>")]),
    Entry::File("store"),
];

/// Creates files, and directories for the paths that end in a slash. All users can list them.
fn create(root: &Path, paths: &[&str]) {
    for relative_path in paths {
        let (directory, name) = relative_path.rsplit_once('/').unwrap_or(("", relative_path));
        fs::create_dir_all(root.join(directory)).unwrap();
        for ancestor in Path::new(directory).ancestors() {
            set_mode(&root.join(ancestor), 0o755);
        }
        if !name.is_empty() {
            fs::write(root.join(relative_path), "text").unwrap();
        }
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn relative(root: &Path, paths: &[PathBuf]) -> Vec<String> {
    let to_text = |path: &PathBuf| path.strip_prefix(root).unwrap().display().to_string();
    let mut texts: Vec<String> = paths.iter().map(to_text).collect();
    texts.sort();
    texts
}

#[test]
fn patterns_match_whole_canonical_names() {
    for (pattern, matching, others) in [
        ("#.#", &["0.1", "812.10"][..], &["01.1", "1.01", "1.", "1.1.1", "+1.1", "1.x", ""][..]),
        ("<4>|<4>.now", &["00af", "00af.now"], &["00AF", "00a", "00afa", "00af.new", "00aé"]),
        ("a | b*.c", &["a", "b.c", "b.c.c"], &["ab", "b.cd", " a"]),
    ] {
        matching.iter().for_each(|name| assert!(matches(pattern, name), "{name}"));
        others.iter().for_each(|name| assert!(!matches(pattern, name), "{name}"));
    }
}

#[test]
fn a_purge_removes_what_the_survey_lists_and_keeps_similar_names() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let foreign = [
        "logs/2024/",
        "logs/2025/keep",
        "logs/2026/01/a",
        "logs/2026/1.5/",
        "logs/2026/12.24/notes",
        "thesis.tex",
        "trash/old/a",
    ];
    create(root, &foreign);
    create(root, &["logs/8/0.1/0.out", "logs/8/keep", "logs/2026/0.1/0.out", "trash/00af/a/b"]);
    create(root, &["store"]);
    set_mode(&root.join("logs/8"), 0o711);
    let expected = survey(root, LAYOUT).unwrap();
    assert_eq!(relative(root, &expected.own), ["logs/2026/0.1", "logs/8", "store", "trash/00af"]);
    assert!(expected.own.iter().all(|path| path.exists()), "a survey changes nothing");
    assert_eq!(purge(root, LAYOUT, &mut remove_entry).unwrap(), expected);
    assert!(expected.own.iter().all(|path| !path.exists()));
    assert_eq!(expected.foreign.len(), foreign.len());
    foreign.iter().for_each(|path| assert!(root.join(path).exists(), "{path}"));
}

#[test]
fn only_a_private_directory_is_removed_and_symlinks_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let path_of = |name: &str| directory.path().join(name);
    create(directory.path(), &["shared/store", "own/store", "linked/store", "disk/00af/a"]);
    for name in ["own", "linked", "disk"] {
        set_mode(&path_of(name), 0o700);
    }
    symlink(path_of("linked"), path_of("link")).unwrap();
    symlink(path_of("disk"), path_of("shared/cache")).unwrap();
    for name in ["shared", "own", "link/", "missing"] {
        purge(&path_of(name), LAYOUT, &mut remove_entry).unwrap();
    }
    for name in ["shared/cache", "link"] {
        assert_eq!(fs::read_dir(path_of(name)).unwrap().count(), 0, "{name}");
    }
    assert!(!path_of("own").exists() && !path_of("shared/store").exists());
}

#[test]
fn a_new_installation_needs_its_own_names() {
    for (paths, conflict) in [
        (&["datasets/a", "data/a", "cache/lost+found/", "logs/"][..], None),
        (&["logs/2026/"], Some("logs/2026")),
        (&["trash/old/a"], Some("trash/old")),
        (&["store"], Some("store")),
        (&["cache"], Some("cache")),
    ] {
        let directory = tempfile::tempdir().unwrap();
        create(directory.path(), paths);
        let actual = match check_names_are_free(directory.path(), LAYOUT) {
            Err(OwnershipError::Foreign { entry, .. }) => Some(entry),
            result => result.map(|()| None).unwrap(),
        };
        assert_eq!(actual, conflict.map(|path| directory.path().join(path)));
    }
}
