//! Tests of the installer commands, their environment variables and the cache key.

use super::*;
use yard_common::spec::python::PythonOptions;

/// The name of an environment variable that has no effect on an installation.
const UNRELATED_VARIABLE: &str = "A";

/// Owns the values that an [`Installer`] borrows.
struct InstallerFixture {
    programs: Programs,
    packages: RequestedPackages,
    request: EnvironmentRequest,
}

impl InstallerFixture {
    fn new(format: DependencyFormat) -> InstallerFixture {
        let request = EnvironmentRequest {
            cache_directory: "/cache".into(),
            code_directory: "/code".into(),
            code_hash: [0; 32],
            package_file: "r.txt".into(),
            settings: Default::default(),
            node: "n1".into(),
            options: PythonOptions::default(),
            shim_directory: "/shim".into(),
            uv_search_path: String::new(),
        };
        InstallerFixture {
            programs: Programs {
                uv: "/usr/bin/uv".into(),
                base: Base::Python(python()),
                downloads: "/cache/downloads".into(),
            },
            packages: RequestedPackages {
                format,
                code_directory: "/code".into(),
                package_file: "r.txt".into(),
                ..RequestedPackages::default()
            },
            request,
        }
    }

    fn installer(&self, variables: &[(&str, &str)]) -> Installer<'_> {
        let pairs = variables.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        Installer::new(&self.programs, &self.packages, &self.request, pairs.collect())
    }

    fn install_command(&self, variables: &[(&str, &str)]) -> Command {
        self.installer(variables).install_command(Path::new("/cache/a"))
    }

    fn install_arguments(&self) -> String {
        let command = self.install_command(&[]);
        command.get_args().map(|argument| argument.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }
}

fn python() -> Python {
    Python { path: "/usr/bin/python3".into(), version: "3.12".into() }
}

fn variable_value(command: &Command, variable_name: &str) -> Option<String> {
    let entry = command.get_envs().find(|(name, _)| *name == variable_name);
    entry.and_then(|(_, value)| Some(value?.to_string_lossy().into_owned()))
}

#[test]
fn no_variable_redirects_an_install_out_of_the_virtual_environment() {
    let overrides = [("UV_PROJECT_ENVIRONMENT", "/home/ann/venv"), ("UV_LINK_MODE", "symlink")];
    let command = InstallerFixture::new(DependencyFormat::UvLock).install_command(&overrides);
    let actual = overrides.map(|(name, _)| variable_value(&command, name).unwrap());
    assert_eq!(actual, ["/cache/a/env", "hardlink"]);
}

#[test]
fn uv_gets_extras_and_groups_as_flags() {
    let project = tempfile::tempdir().unwrap();
    fs::write(project.path().join(PYPROJECT_FILE), "[project]\nname = 'a'\n").unwrap();
    for (format, expected_suffix) in [
        (DependencyFormat::ProjectDependencies, "-r pyproject.toml --extra=a --group=b"),
        (DependencyFormat::PackageProject, "-e .[a] --group=b"),
        (DependencyFormat::UvLock, "bin/python --extra=a --group=b"),
    ] {
        let mut fixture = InstallerFixture::new(format);
        fixture.packages.working_directory = project.path().into();
        fixture.request.options.extras.push("a".into());
        fixture.request.options.groups.push("b".into());
        assert!(
            fixture.install_arguments().ends_with(expected_suffix),
            "{}",
            fixture.install_arguments()
        );
    }
}

#[test]
fn a_wheel_is_not_reused_if_it_was_built_differently() {
    let mut fixture = InstallerFixture::new(DependencyFormat::Requirements);
    let uv_cache_directory =
        |fixture: &InstallerFixture, variables: &[(&str, &str)], installed_torch: &str| {
            let entry = tempfile::tempdir().unwrap();
            let path = format!("env/lib/python3.12/site-packages/{installed_torch}.dist-info");
            fs::create_dir_all(entry.path().join(path)).unwrap();
            let command = fixture.installer(variables).install_command(entry.path());
            variable_value(&command, "UV_CACHE_DIR").unwrap()
        };
    assert_eq!(
        uv_cache_directory(&fixture, &[(UNRELATED_VARIABLE, "1")], "torch-1"),
        "/cache/downloads/uv"
    );
    let cache_with_gpu_setting =
        |value| uv_cache_directory(&fixture, &[("HOROVOD_GPU", value)], "torch-1");
    assert_ne!(cache_with_gpu_setting("1"), cache_with_gpu_setting("2"));
    // Without build isolation, a wheel is built against the packages that are already installed.
    fixture.request.options.no_build_isolation = true;
    assert_ne!(
        uv_cache_directory(&fixture, &[], "torch-1"),
        uv_cache_directory(&fixture, &[], "torch-2")
    );
    // A package outside the job's code may have changed, so uv must refresh its cache.
    fixture.packages.requirements.has_external_package = true;
    assert!(fixture.install_arguments().ends_with("-r r.txt --no-build-isolation --refresh"));
}

#[test]
fn the_cache_key_covers_packages_and_build_settings_but_not_credentials() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("c.txt"), "six==1").unwrap();
    let mut fixture = InstallerFixture::new(DependencyFormat::Requirements);
    fixture.packages.working_directory = directory.path().into();
    fixture.packages.cache_key_parts.push("a @ git+https://${TOKEN}@host/a@${REF}".into());
    let key_parts = |name: &str, value: &str| {
        let variables =
            [("TOKEN", "t0"), ("REF", "main"), ("PIP_CONSTRAINT", "c.txt"), (name, value)];
        fixture.installer(&variables).cache_key_parts()
    };
    let baseline_key_parts = key_parts(UNRELATED_VARIABLE, "1");
    // Credentials are not part of the key.
    assert_eq!(key_parts("TOKEN", "t1"), baseline_key_parts);
    assert_eq!(key_parts("UV_INDEX_OWN_PASSWORD", "t1"), baseline_key_parts);
    // This variable sets only the version of the job's own project, which is cached separately.
    assert_eq!(key_parts("UV_DYNAMIC_VERSIONING_BYPASS", "1.2"), baseline_key_parts);
    // Other variables in a requirement, and build settings such as DeepSpeed's, are part of it.
    assert_ne!(key_parts("REF", "next"), baseline_key_parts);
    assert_ne!(key_parts("DS_BUILD_OPS", "1"), baseline_key_parts);
    let key_parts_with_login =
        |login: &str| key_parts("PIP_INDEX_URL", &format!("https://{login}@own/simple"));
    assert_eq!(key_parts_with_login("ann:1"), key_parts_with_login("ann:2"));
    fs::write(directory.path().join("c.txt"), "six==2").unwrap();
    assert_ne!(key_parts(UNRELATED_VARIABLE, "1"), baseline_key_parts);
}

#[test]
fn a_killed_installer_is_reported_as_killed_and_not_as_a_job_error() {
    let cache_entry = tempfile::tempdir().unwrap();
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "kill -9 $$"]);
    let fixture = InstallerFixture::new(DependencyFormat::Requirements);
    let failure = fixture.installer(&[]).run(shell, cache_entry.path()).unwrap_err();
    assert_eq!(failure.cause, FailureCause::Killed, "{failure:?}");
}
