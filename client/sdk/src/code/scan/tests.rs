//! Tests which files are uploaded, with real directories and the real `git` program.

use super::*;
use std::process::Command;
use std::time::Duration;

fn scan_directory(root: &Path) -> CodeBundle {
    scan(root, &GeneratedFiles::new()).unwrap()
}

/// The paths of the uploaded files and symlinks, separated by spaces.
fn uploaded_paths(bundle: &CodeBundle) -> String {
    let files = bundle.manifest.entries().iter().filter(|entry| entry.kind != EntryKind::Directory);
    files.map(|entry| String::from_utf8_lossy(&entry.path)).collect::<Vec<_>>().join(" ")
}

fn write_files(root: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        let path = root.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
}

/// Creates an empty file for each of the space-separated names.
fn touch(root: &Path, names: &str) {
    names.split(' ').for_each(|name| write_files(root, &[(name, "")]));
}

fn temp_dir_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), files);
    root
}

fn git(root: &Path, arguments: &str) -> String {
    let author = ["-c", "user.name=a", "-c", "user.email=a@b"];
    let output = Command::new("git")
        .args(author)
        .args(arguments.split(' '))
        .current_dir(root)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "git {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn yardignore_takes_precedence_over_gitignore() {
    let root = temp_dir_with(&[
        (".gitignore", "*.ckpt\ndata/\n"),
        (".yardignore", "!small.ckpt\nnotes\n"),
    ]);
    touch(
        root.path(),
        ".env lib/__pycache__/a.pyc lib/a.py lib/large.ckpt small.ckpt data/a notes",
    );
    std::os::unix::fs::symlink("../x", root.path().join("away")).unwrap();
    std::os::unix::fs::symlink("data/a", root.path().join("input")).unwrap();
    let bundle = scan_directory(root.path());
    assert_eq!(
        uploaded_paths(&bundle),
        ".env .gitignore .yardignore away input lib/a.py small.ckpt"
    );
    // Each symlink gets a warning, since its target is not uploaded.
    assert_eq!(bundle.warnings.len(), 2, "{:?}", bundle.warnings);
    assert_eq!(bundle.code.files, 8, "the count of files includes the directory `lib`");
    assert_eq!(bundle.code.bytes, 31);
    assert_eq!(
        bundle.summary().unwrap(),
        "left out of the code: data/ (.gitignore:2), notes (.yardignore:2), \
         lib/large.ckpt (.gitignore:1)"
    );
}

#[yard_test::needs("git")]
#[test]
fn tracked_files_are_uploaded_even_if_gitignore_matches_them() {
    let root = temp_dir_with(&[(".gitignore", "data/\n*.bin\nvendor/\n")]);
    let root = root.path();
    let submodule = root.join("vendor/lib");
    touch(root, "data/labels data/big src/data/__init__.py src/a.bin src/b.bin");
    write_files(
        &submodule,
        &[(".gitignore", "*.txt"), ("kept.txt", ""), ("log.txt", ""), ("c.bin", "")],
    );
    for arguments in ["init -q", "add -f kept.txt", "commit -qm a"] {
        git(&submodule, arguments);
    }
    git(root, "init -q");
    git(root, "add -f data/labels src/data src/a.bin vendor/lib");
    let bundle = scan_directory(root);
    assert_eq!(
        uploaded_paths(&bundle),
        ".gitignore data/labels src/a.bin src/data/__init__.py vendor/lib/.gitignore \
         vendor/lib/c.bin vendor/lib/kept.txt"
    );
    assert_eq!(
        bundle.summary().unwrap(),
        "left out of the code: part of data/ (.gitignore:1), src/b.bin (.gitignore:2), \
         vendor/lib/log.txt (vendor/lib/.gitignore:1)"
    );

    let subdirectory_bundle = scan_directory(&root.join("src"));
    assert_eq!(uploaded_paths(&subdirectory_bundle), "a.bin data/__init__.py");
    assert_eq!(
        subdirectory_bundle.summary().unwrap(),
        "left out of the code: b.bin (../.gitignore:2)"
    );

    write_files(root, &[(".yardignore", "labels\nsrc/\nvendor\n")]);
    let bundle = scan_directory(root);
    assert_eq!(uploaded_paths(&bundle), ".gitignore .yardignore");
    for line in ["data/labels (.yardignore:1, tracked", "src/ (.yardignore:2, tracked"] {
        assert!(bundle.listing().contains(line), "{}", bundle.listing());
    }
}

#[test]
fn a_virtual_environment_is_uploaded_only_if_it_is_included() {
    let root = temp_dir_with(&[(".yardignore", "!kept/\n")]);
    touch(root.path(), "env/pyvenv.cfg env/lib/a.py kept/pyvenv.cfg");
    assert_eq!(uploaded_paths(&scan_directory(root.path())), ".yardignore kept/pyvenv.cfg");
}

#[test]
fn negated_yardignore_rules_include_paths_inside_excluded_directories() {
    let rules = "runs/\n!data/a.csv\n!data/deep/**/*.txt\n!runs/best/\n!*.json\n";
    let root = temp_dir_with(&[(".gitignore", "data/\n.venv/\n"), (".yardignore", rules)]);
    touch(root.path(), "data/a.csv data/b.csv data/deep/x/y/c.txt data/deep/d.txt data/deep/e");
    touch(root.path(), "runs/best/w runs/last/w .venv/lib/meta.json");
    let bundle = scan_directory(root.path());
    assert_eq!(
        uploaded_paths(&bundle),
        ".gitignore .yardignore data/a.csv data/deep/d.txt data/deep/x/y/c.txt runs/best/w"
    );
    let [warning] = &bundle.warnings[..] else { panic!("{:?}", bundle.warnings) };
    assert!(warning.starts_with(".yardignore:5: the line does not include .venv/lib/meta.json"));
}

#[yard_test::needs("git")]
#[test]
fn patterns_select_the_same_files_as_in_git() {
    let patterns = "{a,b}.txt\nx{\n*.py[cod]\n/top\nlogs/*\n!logs/keep\nn[[:digit:]]\n**/gen/*.c\n\
                    \\#h\nspace\\ \ndir/\n!dir/in\nout/**\nq?\nm[!a]\nc # d\n";
    let root = temp_dir_with(&[(".gitignore", patterns), ("sub/.gitignore", "!*.pyc\n/own")]);
    let root = root.path();
    touch(root, "a.txt {a,b}.txt x{ a.pyc sub/a.pyc top sub/top logs/a logs/keep n1 nx c own");
    touch(
        root,
        "gen/a.c sub/gen/a.c gen/x/a.c #h dir/in sub/dir out/a/b q1 q12 ma mb sub/own local",
    );
    write_files(root, &[("space ", ""), ("space", "")]);
    git(root, "init -q");
    write_files(root, &[(".git/info/exclude", "local")]);
    let expected = git(root, "ls-files --others --exclude-standard");
    assert_eq!(uploaded_paths(&scan_directory(root)), expected.trim().replace('\n', " "));
}

#[yard_test::needs("git")]
#[test]
fn a_repository_that_git_cannot_read_gets_a_warning() {
    let root = temp_dir_with(&[(".git", "gitdir: missing"), (".gitignore", "a"), ("a", "")]);
    let warnings = scan_directory(root.path()).warnings;
    assert!(warnings[0].contains("cannot list the files that git tracks"), "{warnings:?}");
}

#[test]
fn credentials_are_refused_unless_yardignore_names_them() {
    let root = temp_dir_with(&[(".env", "HF_TOKEN=abc")]);
    let refusal = scan(root.path(), &GeneratedFiles::new()).map(drop).unwrap_err();
    assert!(refusal.message.contains("credentials") && refusal.fix.contains("!/.env"));
    for rule in [".env", "!/.env"] {
        write_files(root.path(), &[(".yardignore", rule)]);
        assert_eq!(scan_directory(root.path()).warnings, [""; 0], "{rule}");
    }
}

#[yard_test::needs("git")]
#[test]
fn revision_is_marked_as_dirty_if_the_upload_differs_from_the_commit() {
    let root = temp_dir_with(&[("a", "1"), (".gitignore", "out")]);
    let root = root.path();
    for arguments in ["init -q", "add .", "commit -qm a"] {
        git(root, arguments);
    }
    let revision = || scan_directory(root).code.revision;
    let clean_revision = revision();
    assert_eq!(clean_revision.len(), 40);
    write_files(root, &[("out", "2")]);
    assert_eq!(revision(), clean_revision, "the file is not uploaded");
    // A plain `git status` would lock the index to record the file's new mtime, and leave the lock
    // behind if it were killed. So the index must stay unchanged.
    let read_index = || std::fs::read(root.join(".git/index")).unwrap();
    let original_index = read_index();
    let file = std::fs::File::open(root.join("a")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
    assert_eq!(revision(), clean_revision, "only the mtime has changed");
    assert!(read_index() == original_index, "git must not write the index");
    for (name, text) in [("new", "2"), (".yardignore", "a\n.yardignore"), ("a", "2")] {
        write_files(root, &[(name, text)]);
        assert_eq!(revision(), format!("{clean_revision}+"), "{name}");
        std::fs::remove_file(root.join(name)).unwrap();
    }
}

#[test]
fn links_to_uploaded_files_stay_inside_the_upload() {
    let top = temp_dir_with(&[("p/.gitignore", "data/"), ("p/data/x", ""), ("p/c/a", "")]);
    let (top, root) = (top.path(), top.path().join("p"));
    std::os::unix::fs::symlink("p", top.join("alias")).unwrap();
    let cases = [
        ("c/absolute", root.join("c/a"), "a".into()),
        ("c/root", root.clone(), "..".into()),
        ("through_alias", top.join("alias/c"), "c".into()),
        ("dangling", root.join("out/new"), "out/new".into()),
        ("out_and_in", "../p/c/a".into(), "c/a".into()),
        // On shared storage, these still reach their files.
        ("excluded", root.join("data/x"), root.join("data/x")),
        ("outside", root.join("../q"), root.join("../q")),
    ];
    for (name, target, _) in &cases {
        std::os::unix::fs::symlink(target, root.join(name)).unwrap();
    }
    let bundle = scan_directory(&root);
    for (name, _, expected) in &cases {
        let line = format!("  {name} -> {}\n", expected.display());
        assert!(bundle.listing().contains(&line), "{line}{}", bundle.listing());
    }
    assert_eq!(bundle.warnings.len(), 2, "{:?}", bundle.warnings);
}

#[test]
fn symlink_target_resolves_only_within_the_directory() {
    let leads_outside = |path: &str, link_text: &str| {
        resolve_link_target(Path::new(path), Path::new(link_text)).is_none()
    };
    assert!(!leads_outside("a/b", "../c") && !leads_outside("a", "./b/../c"));
    assert!(
        leads_outside("a", "../c") && leads_outside("a/b", "../../c") && leads_outside("a", "/etc")
    );
}

#[test]
fn recently_modified_file_is_hashed_again() {
    let root = temp_dir_with(&[("a", "1")]);
    let path = root.path().join("a");
    let cache_path = root.path().join("cache");
    let compute_hash = || hash_file(&path);
    let mut cache = HashCache::load(Some(cache_path.clone()));
    let metadata = path.metadata().unwrap();
    let first_hash = cache.get_or_hash(b"a", &metadata, compute_hash).unwrap();
    cache.save();
    // The file was modified just now, so its hash was not cached.
    let mut cache = HashCache::load(Some(cache_path));
    let mut read_count = 0;
    let counting_hash = || {
        read_count += 1;
        compute_hash()
    };
    assert_eq!(cache.get_or_hash(b"a", &metadata, counting_hash).unwrap(), first_hash);
    assert_eq!(read_count, 1);
}
