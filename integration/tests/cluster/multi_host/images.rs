//! Container images on several hosts: gangs that run in an image, and a registry that dies.

use super::hosts::{Hosts, USER};
use super::mpi::ring;
use crate::exit_code;
use crate::images::{FAILED, Jobs, entries, private};
use crate::world::image::{Image, Layer, tool};
use crate::world::network::Network;
use crate::world::registry::{Registry, once};
use crate::world::{await_true, installed};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Optional Open MPI components that are left out of the image, because they need many libraries.
const SPARED: [&str; 6] = ["ofi", "psm", "ucx", "openib", "romio", "netlink"];

/// Starts a registry on the user's machine, and hosts that trust it.
fn start(host_count: u8) -> (Hosts, Registry) {
    let mut registry = Registry::at(&Network::address(USER));
    let hosts = Hosts::start_with(host_count, &registry.trust());
    registry.start();
    Jobs(&hosts.home).log_in(&registry);
    (hosts, registry)
}

/// Builds a layer with these files of the test machine, and the shared libraries that they need.
fn with_libraries(paths: &[String]) -> Layer {
    let ldd_output = tool("ldd", &paths.iter().map(String::as_str).collect::<Vec<_>>());
    let is_library_path = |word: &&str| word.starts_with('/') && !word.ends_with(':');
    let libraries = ldd_output.split_whitespace().filter(is_library_path);
    let files: BTreeSet<&str> = libraries.chain(paths.iter().map(String::as_str)).collect();
    let add_file = |layer: Layer, path: &str| {
        let relative_path = &path[1..];
        layer.file(relative_path, 0o755, fs::read(path).expect("the file exists"))
    };
    files.into_iter().fold(Layer::new(), add_file)
}

/// Builds an image with one MPI library and the test program `ring`.
fn with_mpi(hosts: &Hosts, library: &str) -> Image {
    let program = ring(hosts, library).display().to_string();
    let mut files = vec![program.clone()];
    if library == "openmpi" {
        let info = tool("ompi_info", &["--path", "pkglibdir", "--parsable"]);
        let component_directory =
            info.trim().rsplit(':').next().expect("ompi_info prints a directory");
        let components = entries(Path::new(component_directory))
            .into_iter()
            .map(|path| path.display().to_string());
        files.extend(components.filter(|path| SPARED.iter().all(|name| !path.contains(name))));
        files.extend(["/usr/bin/orterun", "/usr/bin/orted"].map(String::from));
    }
    let mut layer = with_libraries(&files);
    if library == "openmpi" {
        layer = layer.link("usr/bin/mpirun", "orterun");
    }
    let layer =
        layer.file("usr/bin/ring", 0o755, fs::read(program).expect("the program was built"));
    Image::busybox().with_tar(layer.tar())
}

fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
fn ranks_find_each_other_by_the_mpi_of_their_image_which_the_registry_serves_once() {
    let (hosts, mut registry) = start(2);
    let mut cached_layer_requests = Vec::new();
    for library in ["mpich", "openmpi"] {
        let image = with_mpi(&hosts, library);
        let image_field = private(&registry.put(&format!("{library}:1"), &image));
        let job_yaml = format!(
            "{image_field}\nnodes: 2\nranks_per_node: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\n\
             launch: mpi\nretry: none\ncommand: [ring]\n"
        );
        let result = hosts.run(&job_yaml).ok();
        let expected = (0..4).map(|rank| format!("[r{rank}] rank {rank} of 4: ring 10, all 10"));
        assert_eq!(sorted(&result.out), expected.collect::<Vec<_>>(), "{library}: {result}");
        let mut expected_requests = once(&image, "1");
        expected_requests.retain(|request| !cached_layer_requests.contains(request));
        assert_eq!(registry.asked(), expected_requests, "{library}");
        // Both images have the same first layer, so the second job does not request it.
        cached_layer_requests.push(format!("GET {}", image.layers[0].digest));
    }
}

#[test]
fn a_layer_goes_on_where_it_was_when_its_registry_died() {
    let (hosts, mut registry) = start(1);
    let jobs = Jobs(&hosts.home);
    jobs.output(&private(&registry.put("app:base", &Image::busybox())), "true");
    let image = Image::busybox().with_tar(Layer::new().noise("large", 6 << 20).tar());
    let image_field = private(&registry.put("app:1", &image));
    let layer = &image.layers[1];
    // Throttle the registry to 1 Mbit/s, so that it can be killed in the middle of the download.
    hosts.network.limit(USER, 1);
    let job = jobs.submit(&image_field, "true");
    await_true("part of the layer is downloaded", || {
        let store = entries(&hosts.home.path("n1/agent/cache/images/0"));
        let incomplete_entries = store.iter().filter(|entry| !entry.join("whole").exists());
        incomplete_entries
            .filter_map(|entry| entry.join("blob").metadata().ok())
            .any(|metadata| metadata.len() > 100_000)
    });
    await_true("`yard why` shows the download's progress", || {
        hosts.yard(&["why", &job]).run().out.contains("of 7.")
    });
    registry.kill();
    hosts.network.limit(USER, 1_000);
    jobs.fails(&job, FAILED, "does not respond");

    registry.start();
    // Discard the requests so far.
    registry.requests();
    assert_eq!(jobs.output(&image_field, "wc -c </large"), format!("{}\n", 6 << 20));
    let mut layer_requests = registry.requests();
    layer_requests.retain(|request| request.method == "GET" && request.name == layer.digest);
    let [resumed_request] = &layer_requests[..] else { panic!("{layer_requests:?}") };
    assert!(
        resumed_request.status == 206 && resumed_request.bytes < layer.bytes.len() - 100_000,
        "{resumed_request:?}"
    );
}

#[test]
#[ignore = "slow: needs an image of Debian with PyTorch"]
fn ranks_of_torch_add_up_their_numbers_in_an_image_of_debian() {
    let debian = installed("images/debian.tar");
    let (hosts, mut registry) = start(2);
    let script = include_str!("../../../../examples/allreduce/with_torch.py");
    let image = Image::empty().with_tar(fs::read(debian).expect("scripts/test built the image"));
    let image = image.with(Layer::new().text("app/with_torch.py", script));
    let image_field = private(&registry.put("torch:1", &image));
    let job_yaml = format!(
        "{image_field}\nnodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nlaunch: torch\n\
         retry: none\ncommand: python3 /app/with_torch.py\n"
    );
    fs::write(hosts.home.work().join("job.yaml"), job_yaml).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).ok().out.trim().to_string();
    // On a busy machine, pulling gigabytes can exceed the timeout of a single test command.
    let has_ended =
        |_| hosts.yard(&["wait", &job, "--timeout", "50s"]).run().code != exit_code::TIMED_OUT;
    assert!((0..4).any(has_ended), "{}", hosts.yard(&["why", &job]).run());
    let stdout = Jobs(&hosts.home).end(&job);
    let expected = [0, 1].map(|rank| format!("[r{rank}] rank {rank} of 2: the sum is 3"));
    assert_eq!(sorted(&stdout), expected);
    assert_eq!(registry.asked(), once(&image, "1"));
}
