//! Container images on several hosts: gangs that run in an image, and a registry that dies.

use super::hosts::{MultiHostCluster, USER_MACHINE};
use super::mpi::build_ring_program;
use crate::exit_code;
use crate::images::{CLUSTER_FAULT_CAUSE, JobRunner, directory_entries, private_image_field};
use crate::world::image::{Image, Layer, run_tool};
use crate::world::network::Network;
use crate::world::registry::{Registry, requests_of_one_pull};
use crate::world::{await_true, installed_path};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Optional Open MPI components that are left out of the image, because they need many libraries.
const OMITTED_MPI_COMPONENTS: [&str; 6] = ["ofi", "psm", "ucx", "openib", "romio", "netlink"];

/// Starts a registry on `USER_MACHINE`, where the test itself runs, and starts hosts that trust the
/// registry.
fn start_hosts_and_registry(host_count: u8) -> (MultiHostCluster, Registry) {
    let mut registry = Registry::new(&Network::address(USER_MACHINE));
    let hosts = MultiHostCluster::start_with_settings(host_count, &registry.trust_settings());
    registry.start();
    JobRunner(&hosts.home).store_credentials(&registry);
    (hosts, registry)
}

/// Builds a layer with these local files, and the shared libraries that they need.
fn layer_with_libraries(paths: &[String]) -> Layer {
    let ldd_output = run_tool("ldd", &paths.iter().map(String::as_str).collect::<Vec<_>>());
    let is_library_path = |token: &&str| token.starts_with('/') && !token.ends_with(':');
    let libraries = ldd_output.split_whitespace().filter(is_library_path);
    let files: BTreeSet<&str> = libraries.chain(paths.iter().map(String::as_str)).collect();
    let add_file = |layer: Layer, path: &str| {
        let relative_path = &path[1..];
        layer.file(relative_path, 0o755, fs::read(path).expect("the file exists"))
    };
    files.into_iter().fold(Layer::new(), add_file)
}

/// Builds an image with one MPI library and the test program `ring`.
fn image_with_mpi(hosts: &MultiHostCluster, library: &str) -> Image {
    let program = build_ring_program(hosts, library).display().to_string();
    let mut files = vec![program.clone()];
    if library == "openmpi" {
        let info = run_tool("ompi_info", &["--path", "pkglibdir", "--parsable"]);
        let component_directory =
            info.trim().rsplit(':').next().expect("ompi_info prints a directory");
        let components = directory_entries(Path::new(component_directory))
            .into_iter()
            .map(|path| path.display().to_string());
        files.extend(
            components
                .filter(|path| OMITTED_MPI_COMPONENTS.iter().all(|name| !path.contains(name))),
        );
        files.extend(["/usr/bin/orterun", "/usr/bin/orted"].map(String::from));
    }
    let mut layer = layer_with_libraries(&files);
    if library == "openmpi" {
        layer = layer.symlink("usr/bin/mpirun", "orterun");
    }
    let layer =
        layer.file("usr/bin/ring", 0o755, fs::read(program).expect("the program was built"));
    Image::busybox().with_uncompressed_layer(layer.into_tar())
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
fn gang_uses_the_mpi_of_its_image_and_pulls_each_layer_once() {
    let (hosts, mut registry) = start_hosts_and_registry(2);
    let mut cached_layer_requests = Vec::new();
    for library in ["mpich", "openmpi"] {
        let image = image_with_mpi(&hosts, library);
        let image_field = private_image_field(&registry.put_image(&format!("{library}:1"), &image));
        let job_yaml = format!(
            "{image_field}\nnodes: 2\nranks_per_node: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\n\
             launch: mpi\nretry: none\ncommand: [ring]\n"
        );
        let result = hosts.yard_run_command(&job_yaml).run_ok();
        let expected = (0..4).map(|rank| format!("[r{rank}] rank {rank} of 4: ring 10, all 10"));
        assert_eq!(
            sorted_lines(&result.stdout),
            expected.collect::<Vec<_>>(),
            "{library}: {result}"
        );
        let tag = "1";
        let mut expected_requests = requests_of_one_pull(&image, tag);
        expected_requests.retain(|request| !cached_layer_requests.contains(request));
        assert_eq!(registry.take_request_summaries(), expected_requests, "{library}");
        // Both images have the same first layer, so the second job does not request it.
        cached_layer_requests.push(format!("GET {}", image.layers[0].digest));
    }
}

#[test]
fn a_layer_that_was_pulled_before_a_power_cut_is_intact_afterwards() {
    let (mut hosts, registry) = start_hosts_and_registry(1);
    let text = "weights ".repeat(1_000);
    let image = Image::busybox().with_layer(Layer::new().text_file("model", &text));
    let image_field = private_image_field(&registry.put_image("app:1", &image));
    for _ in 0..2 {
        let job_yaml = format!("{image_field}\nretry: none\ncommand: [cat, /model]");
        assert_eq!(hosts.yard_run_command(&job_yaml).run_ok().stdout, text);
        hosts.power_cycle_host(1);
    }
}

#[test]
fn layer_download_resumes_after_the_registry_restarts() {
    let (hosts, mut registry) = start_hosts_and_registry(1);
    let jobs = JobRunner(&hosts.home);
    jobs.run(&private_image_field(&registry.put_image("app:base", &Image::busybox())), "true");
    let image = Image::busybox()
        .with_uncompressed_layer(Layer::new().random_file("large", 6 << 20).into_tar());
    let image_field = private_image_field(&registry.put_image("app:1", &image));
    let layer = &image.layers[1];
    // Throttle the registry to 1 Mbit/s, so that it can be killed in the middle of the download.
    hosts.network.limit_bandwidth(USER_MACHINE, 1);
    let job = jobs.submit(&image_field, "true");
    await_true("part of the layer is downloaded", || {
        let cache_entries = directory_entries(&hosts.home.path("n1/agent/cache/images/0"));
        // A complete cache entry has a marker file named `whole`.
        let incomplete_entries = cache_entries.iter().filter(|entry| !entry.join("whole").exists());
        incomplete_entries
            .filter_map(|entry| entry.join("blob").metadata().ok())
            .any(|metadata| metadata.len() > 100_000)
    });
    // The progress reads "<done> of <total>", and this image's total starts with "7.".
    await_true("`yard why` shows the download's progress", || {
        hosts.yard(&["why", &job]).run().stdout.contains("of 7.")
    });
    registry.kill();
    hosts.network.limit_bandwidth(USER_MACHINE, 1_000);
    jobs.assert_fails(&job, CLUSTER_FAULT_CAUSE, "does not respond");

    registry.start();
    // Discard the requests so far.
    registry.take_requests();
    assert_eq!(jobs.run(&image_field, "wc -c </large"), format!("{}\n", 6 << 20));
    let mut layer_requests = registry.take_requests();
    layer_requests.retain(|request| request.method == "GET" && request.reference == layer.digest);
    let [resumed_request] = &layer_requests[..] else { panic!("{layer_requests:?}") };
    assert!(
        resumed_request.status == 206
            && resumed_request.response_bytes < layer.bytes.len() - 100_000,
        "{resumed_request:?}"
    );
}

#[test]
#[ignore = "slow: needs an image of Debian with PyTorch"]
fn torch_all_reduce_runs_in_a_debian_image() {
    let debian_archive = installed_path("images/debian.tar");
    let (hosts, mut registry) = start_hosts_and_registry(2);
    let script = include_str!("../../../../examples/allreduce/with_torch.py");
    let image = Image::empty()
        .with_uncompressed_layer(fs::read(debian_archive).expect("scripts/test built the image"));
    let image = image.with_layer(Layer::new().text_file("app/with_torch.py", script));
    let image_field = private_image_field(&registry.put_image("torch:1", &image));
    let job_yaml = format!(
        "{image_field}\nnodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nlaunch: torch\n\
         retry: none\ncommand: python3 /app/with_torch.py\n"
    );
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string();
    // On a busy machine, pulling gigabytes can exceed the timeout of a single test command.
    let finishes_within_timeout =
        |_| hosts.yard(&["wait", &job, "--timeout", "50s"]).run().exit_code != exit_code::TIMED_OUT;
    assert!((0..4).any(finishes_within_timeout), "{}", hosts.yard(&["why", &job]).run());
    let stdout = JobRunner(&hosts.home).await_success(&job);
    let expected = [0, 1].map(|rank| format!("[r{rank}] rank {rank} of 2: the sum is 3"));
    assert_eq!(sorted_lines(&stdout), expected);
    let tag = "1";
    assert_eq!(registry.take_request_summaries(), requests_of_one_pull(&image, tag));
}
