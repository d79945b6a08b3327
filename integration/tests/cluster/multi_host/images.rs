//! Images over a network: gangs in them, and a registry that dies.

use super::hosts::{Hosts, USER};
use super::mpi::ring;
use crate::images::{FAILED, Jobs, entries, private};
use crate::world::image::{Image, Layer, tool};
use crate::world::network::Network;
use crate::world::registry::{Registry, once};
use crate::world::{await_true, installed};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Parts of Open MPI that it would do without, and that bring many libraries.
const SPARED: [&str; 6] = ["ofi", "psm", "ucx", "openib", "romio", "netlink"];

/// Hosts that trust a registry on the machine of the user.
fn start(count: u8) -> (Hosts, Registry) {
    let mut registry = Registry::at(&Network::address(USER));
    let hosts = Hosts::start_with(count, &registry.trust());
    registry.start();
    Jobs(&hosts.home).log_in(&registry);
    (hosts, registry)
}

/// A layer with these files of this machine, and the libraries that they need.
fn with_libraries(paths: &[String]) -> Layer {
    let needed = tool("ldd", &paths.iter().map(String::as_str).collect::<Vec<_>>());
    let is_file = |word: &&str| word.starts_with('/') && !word.ends_with(':');
    let needed = needed.split_whitespace().filter(is_file);
    let all: BTreeSet<&str> = needed.chain(paths.iter().map(String::as_str)).collect();
    let add = |layer: Layer, path: &str| {
        layer.file(&path[1..], 0o755, fs::read(path).expect("the machine has it"))
    };
    all.into_iter().fold(Layer::new(), add)
}

/// An image with one library of MPI, and `ring`.
fn with_mpi(hosts: &Hosts, library: &str) -> Image {
    let program = ring(hosts, library).display().to_string();
    let mut files = vec![program.clone()];
    if library == "openmpi" {
        let info = tool("ompi_info", &["--path", "pkglibdir", "--parsable"]);
        let parts = info.trim().rsplit(':').next().expect("it names a folder");
        let parts = entries(Path::new(parts)).into_iter().map(|it| it.display().to_string());
        files.extend(parts.filter(|path| SPARED.iter().all(|name| !path.contains(name))));
        files.extend(["/usr/bin/orterun", "/usr/bin/orted"].map(String::from));
    }
    let mut layer = with_libraries(&files);
    if library == "openmpi" {
        layer = layer.link("usr/bin/mpirun", "orterun");
    }
    let layer = layer.file("usr/bin/ring", 0o755, fs::read(program).expect("it was built"));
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
    let mut served = Vec::new();
    for library in ["mpich", "openmpi"] {
        let image = with_mpi(&hosts, library);
        let field = private(&registry.put(&format!("{library}:1"), &image));
        let job = format!(
            "{field}\nnodes: 2\nranks_per_node: 2\nresources: {{cpus: 0.2, memory: 512MiB}}\n\
             launch: mpi\nretry: none\ncommand: [ring]\n"
        );
        let ran = hosts.run(&job).ok();
        let expected = (0..4).map(|rank| format!("[r{rank}] rank {rank} of 4: ring 10, all 10"));
        assert_eq!(sorted(&ran.out), expected.collect::<Vec<_>>(), "{library}: {ran}");
        let mut new = once(&image, "1");
        new.retain(|request| !served.contains(request));
        assert_eq!(registry.asked(), new, "{library}");
        served.push(format!("GET {}", image.layers[0].digest));
    }
}

#[test]
fn a_layer_goes_on_where_it_was_when_its_registry_died() {
    let (hosts, mut registry) = start(1);
    let jobs = Jobs(&hosts.home);
    jobs.output(&private(&registry.put("app:base", &Image::busybox())), "true");
    let image = Image::busybox().with_tar(Layer::new().noise("large", 6 << 20).tar());
    let field = private(&registry.put("app:1", &image));
    let layer = &image.layers[1];
    // As slow as needed to meet it in the middle.
    hosts.network.limit(USER, 1);
    let job = jobs.submit(&field, "true");
    await_true("a part of the layer has come", || {
        let store = entries(&hosts.home.path("n1/agent/cache/images/0"));
        let parts = store.iter().filter(|entry| !entry.join("whole").exists());
        parts.filter_map(|entry| entry.join("blob").metadata().ok()).any(|it| it.len() > 100_000)
    });
    await_true("`why` tells how far it is", || {
        hosts.yard(&["why", &job]).run().out.contains("of 7.")
    });
    registry.kill();
    hosts.network.limit(USER, 1_000);
    jobs.fails(&job, FAILED, "does not respond");

    registry.start();
    registry.requests();
    assert_eq!(jobs.output(&field, "wc -c </large"), format!("{}\n", 6 << 20));
    let mut asked = registry.requests();
    asked.retain(|request| request.method == "GET" && request.name == layer.digest);
    let [rest] = &asked[..] else { panic!("{asked:?}") };
    assert!(rest.status == 206 && rest.bytes < layer.bytes.len() - 100_000, "{rest:?}");
}

#[test]
#[ignore = "slow: needs an image of Debian with PyTorch"]
fn ranks_of_torch_add_up_their_numbers_in_an_image_of_debian() {
    let debian = installed("images/debian.tar");
    let (hosts, mut registry) = start(2);
    let script = include_str!("../../../../examples/allreduce/with_torch.py");
    let image = Image::empty().with_tar(fs::read(debian).expect("scripts/test has made it"));
    let image = image.with(Layer::new().text("app/with_torch.py", script));
    let field = private(&registry.put("torch:1", &image));
    let job = format!(
        "{field}\nnodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nlaunch: torch\nretry: none\n\
         command: python3 /app/with_torch.py\n"
    );
    fs::write(hosts.home.work().join("job.yaml"), job).expect("a file can be written");
    let job = hosts.yard(&["submit", "job.yaml"]).ok().out.trim().to_string();
    // On a busy machine gigabytes take longer than one command of a test may.
    let has_ended = |_| hosts.yard(&["wait", &job, "--timeout", "50s"]).run().code != 124;
    assert!((0..4).any(has_ended), "{}", hosts.yard(&["why", &job]).run());
    let out = Jobs(&hosts.home).end(&job);
    let expected = [0, 1].map(|rank| format!("[r{rank}] rank {rank} of 2: the sum is 3"));
    assert_eq!(sorted(&out), expected);
    assert_eq!(registry.asked(), once(&image, "1"));
}
