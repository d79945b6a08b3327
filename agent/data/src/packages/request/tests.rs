//! Tests of reading a job's package file and Python options.

use super::*;

const PROJECT_SECTION: &str =
    "[project]\nname = \"a\"\nversion = \"1\"\ndependencies = [\"six\"]\n";
const BUILD_SYSTEM_SECTION: &str = "[build-system]\nrequires = [\"setuptools\"]\n";
const EXTRAS_AND_GROUPS: &str = "[project.optional-dependencies]\nGPU_x = [\"torch[opt]==2.6\"]\n\
    all = [\"A[gpu-x,all]\", \"wandb\"]\n\
    [dependency-groups]\ntest = [\"pytest\"]\ndev = [\"ruff\", {include-group = \"test\"}]\n";

/// Writes these files, given as names and contents, and reads the first as the *package file*: the
/// file that lists a job's Python packages.
fn read_with_options(
    files: &[(&str, &str)],
    options: &PythonOptions,
) -> Result<RequestedPackages, PackageFailure> {
    let code_dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(code_dir.path().join(name), text).unwrap();
    }
    let (package_file, _) = files[0];
    RequestedPackages::read(code_dir.path(), package_file, options, &Variables::new())
}

/// Like `read_with_options`, with the default options.
fn read_packages(files: &[(&str, &str)]) -> Result<RequestedPackages, PackageFailure> {
    read_with_options(files, &PythonOptions::default())
}

fn read_pyproject(text: &str) -> RequestedPackages {
    read_packages(&[("pyproject.toml", text)]).unwrap()
}

fn options_with_extra_and_group(extra: &str, group: &str) -> PythonOptions {
    PythonOptions { extras: vec![extra.into()], groups: vec![group.into()], ..Default::default() }
}

#[test]
fn only_a_project_that_is_a_package_gets_an_editable_install() {
    let packages = read_pyproject(PROJECT_SECTION);
    assert_eq!(
        (packages.format, packages.requirement_lines),
        (DependencyFormat::ProjectDependencies, vec!["six".into()])
    );
    let packages = read_pyproject(&format!("\u{feff}{PROJECT_SECTION}{BUILD_SYSTEM_SECTION}"));
    assert_eq!(
        (packages.format, packages.requirement_lines),
        (DependencyFormat::PackageProject, vec!["-e .".into()])
    );
    let packages = read_pyproject(&format!(
        "{PROJECT_SECTION}{BUILD_SYSTEM_SECTION}[tool.uv]\npackage = false\n"
    ));
    assert_eq!(
        (packages.format, packages.projects),
        (DependencyFormat::ProjectDependencies, vec![])
    );
}

#[test]
fn only_dependencies_and_build_system_change_a_projects_cache_key() {
    let original_key_parts = read_pyproject(PROJECT_SECTION).cache_key_parts;
    assert_eq!(
        read_pyproject(&(PROJECT_SECTION.replace("\"1\"", "\"2\"") + "[tool.ruff]\n# a"))
            .cache_key_parts,
        original_key_parts
    );
    assert_ne!(
        read_pyproject(&PROJECT_SECTION.replace("six", "six>1")).cache_key_parts,
        original_key_parts
    );
    assert_ne!(
        read_pyproject(&format!("{PROJECT_SECTION}{BUILD_SYSTEM_SECTION}")).cache_key_parts,
        original_key_parts
    );
}

#[test]
fn extras_and_groups_are_expanded_for_pip() {
    let requirement_lines_of = |text: &str| {
        let packages = read_with_options(
            &[("pyproject.toml", text)],
            &options_with_extra_and_group("all", "dev"),
        );
        packages.unwrap().requirement_lines.join(" ")
    };
    assert_eq!(
        requirement_lines_of(&format!("{PROJECT_SECTION}{EXTRAS_AND_GROUPS}")),
        "six wandb torch[opt]==2.6 ruff pytest"
    );
    assert_eq!(
        requirement_lines_of(&format!(
            "{PROJECT_SECTION}{EXTRAS_AND_GROUPS}{BUILD_SYSTEM_SECTION}"
        )),
        "-e .[all] ruff pytest"
    );
}

#[test]
fn an_unknown_extra_or_group_is_refused_and_the_known_ones_are_listed() {
    let text = format!("{PROJECT_SECTION}{EXTRAS_AND_GROUPS}");
    let error_message =
        |options| read_with_options(&[("pyproject.toml", &text)], &options).unwrap_err().message;
    assert_eq!(
        error_message(options_with_extra_and_group("gpu", "dev")),
        "pyproject.toml has no extra gpu; it has: GPU_x, all"
    );
    assert!(
        error_message(options_with_extra_and_group("all", "doc"))
            .starts_with("pyproject.toml has no dependency group doc")
    );
}

/// `preinstall` lists the requirements that are installed before those of the package file. It
/// inherits that file's pinned versions and package indexes.
#[test]
fn preinstall_inherits_the_pins_and_indexes_of_the_package_file() {
    let read_preinstall = |line: &str| {
        let options = PythonOptions { preinstall: vec![line.into()], ..Default::default() };
        let files = [("r.txt", "-i https://a\ntorch[opt]==2.6\nflash-attn")];
        read_with_options(&files, &options).map(|packages| packages.preinstall.unwrap())
    };
    let torch_preinstall = read_preinstall("torch").unwrap();
    assert_eq!(torch_preinstall.requirement_lines, ["-i https://a", "torch"]);
    assert_eq!(
        (torch_preinstall.version_constraints, torch_preinstall.replaces_index),
        (vec!["torch==2.6".into()], true)
    );
    assert_eq!(read_preinstall("-i https://b").unwrap().requirement_lines, ["-i https://b"]);
    assert!(
        read_preinstall("-e .")
            .unwrap_err()
            .message
            .contains("cannot contain the editable install -e .")
    );
}

/// A file `specifies_index` if it names any package index, and `replaces_index` if that index is
/// used instead of the default one.
#[test]
fn replaced_and_additional_indexes_are_detected() {
    for (section, replaces_index, specifies_index) in [
        ("[tool.uv.sources]\nb = { path = \"libs/b\" }", false, false),
        ("[[tool.uv.index]]\nurl = \"https://b\"", false, true),
        ("[[tool.uv.index]]\nurl = \"https://b\"\ndefault = true", true, true),
    ] {
        let packages = read_pyproject(&format!("{PROJECT_SECTION}{section}\n"));
        let actual =
            (packages.uv_required_by.is_some(), packages.replaces_index, packages.specifies_index);
        // Each of these sections requires uv.
        assert_eq!(actual, (true, replaces_index, specifies_index), "{section}");
    }
    for (requirements, uv_toml, replaces_index, specifies_index) in [
        ("--no-index\n-f wheels", "", false, false),
        ("--extra-index-url=https://a", "", false, true),
        ("-i https://a", "", true, true),
        ("six", "index-url = \"https://a\"", true, true),
    ] {
        let packages = read_packages(&[("r.txt", requirements), ("uv.toml", uv_toml)]).unwrap();
        assert_eq!(
            (packages.replaces_index, packages.specifies_index),
            (replaces_index, specifies_index),
            "{requirements}"
        );
    }
}

#[test]
fn changing_a_library_on_the_node_changes_the_cache_key() {
    let library_dir = tempfile::tempdir().unwrap();
    let library_path = library_dir.path().display();
    let pyproject =
        format!("{PROJECT_SECTION}[tool.uv.sources]\nsix = {{ path = \"{library_path}\" }}\n");
    let lock =
        format!("[[package]]\nname = \"six\"\nsource = {{ directory = \"{library_path}\" }}\n");
    let requirements = format!("six @ file://{library_path}\n");
    let pyproject_file = ("pyproject.toml", &*pyproject);
    let files = [pyproject_file, ("uv.lock", &*lock), ("r.txt", &*requirements)];
    for (content_len, package_file) in (1..).zip(files) {
        let original_key_parts =
            read_packages(&[package_file, pyproject_file]).unwrap().cache_key_parts;
        // Write a different length each time, so that the fingerprint changes even within one mtime
        // tick.
        fs::write(library_dir.path().join("a.py"), "1".repeat(content_len)).unwrap();
        assert_ne!(
            read_packages(&[package_file, pyproject_file]).unwrap().cache_key_parts,
            original_key_parts,
            "{package_file:?}"
        );
    }
}

#[test]
fn a_lock_file_that_lacks_a_dependency_is_refused() {
    let read_with_dependencies = |dependencies: &str| {
        let pyproject = format!("[project]\nname = \"a\"\ndependencies = [{dependencies}]\n");
        let lock_text =
            "[[package]]\nname = \"ruamel-yaml\"\nversion = \"1\"\nsource.registry = \"a\"";
        read_packages(&[("uv.lock", lock_text), ("pyproject.toml", &pyproject)])
    };
    let packages =
        read_with_dependencies("'Ruamel.YAML[jinja2] >=1', 'pywin32; sys_platform == \"win32\"'")
            .unwrap();
    assert_eq!(packages.version_constraints, ["ruamel-yaml==1"]);
    let message = "uv.lock is out of date with pyproject.toml: it has no six; run: uv lock";
    assert_eq!(
        read_with_dependencies("'ruamel_yaml', 'six>=1'").unwrap_err(),
        PackageFailure::job_error(message)
    );
}

#[test]
fn a_project_that_cannot_be_installed_is_refused_with_the_cause() {
    for (file, text, expected_prefix) in [
        ("pyproject.toml", "[project]\nname = a\n", "pyproject.toml line 2: "),
        ("pyproject.toml", "[project]\nname = 'a'\nname = 'b'\n", "pyproject.toml line 3: "),
        ("pyproject.toml", "[project]\n", "pyproject.toml: [project] lists no dependencies; "),
        ("uv.lock", "", "pyproject.toml cannot be read"),
    ] {
        let failure = read_packages(&[(file, text)]).unwrap_err();
        assert!(
            failure.is_job_error() && failure.message.starts_with(expected_prefix),
            "{failure:?}"
        );
    }
}
