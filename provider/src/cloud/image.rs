//! Chooses the image of a VM, and finds known mismatches between an image and a shape.

use super::settings::{KeyValue, missing_setting};
use crate::check::CheckReport;
use crate::driver::{Architecture, NewVm};
use yard_core::provision::{MachineResources, ProviderError};
use yard_runtime::config::Section;

/// The most entries of the setting `images`.
const IMAGES_MAX: usize = 64;
/// NVIDIA GPUs older than Turing, which the open kernel modules do not support.
const PRE_TURING_MODELS: &[&str] = &["k80", "m60", "p4", "p40", "p100", "v100"];
/// NVIDIA GPUs that only the open kernel modules support.
const OPEN_MODULE_MODELS: &[&str] = &["gh200", "b200", "b300", "gb200", "gb300", "rtxpro"];
/// NVIDIA GPUs that need the GRID driver for virtual GPUs. Azure offers the A10 only as a virtual
/// GPU. AWS's A10G is a whole device.
const VIRTUAL_GPU_MODELS: &[&str] = &["a10"];
const AMD_MODELS: &[&str] = &["mi25", "mi300x", "radeon", "v620", "v710"];
/// The name prefixes of the distributions' own images on AWS, Azure and Google Cloud.
const STOCK_IMAGE_PREFIXES: &[&str] = &[
    "ubuntu/images/",
    "ubuntu-minimal/images/",
    "al2023-ami-",
    "amzn2-ami-",
    "canonical:",
    "debian:",
    "redhat:",
    "projects/ubuntu-os-cloud/",
    "projects/debian-cloud/",
    "projects/rocky-linux-cloud/",
    "projects/rhel-cloud/",
];

/// The properties of a shape that decide which images suit it.
#[derive(Clone, Debug)]
pub(crate) struct Hardware {
    pub(crate) architecture: Architecture,
    /// The GPU model, as jobs request it; `None` without GPUs.
    pub(crate) gpu_model: Option<Box<str>>,
}

impl Hardware {
    pub(crate) fn new(architecture: Architecture, resources: MachineResources) -> Hardware {
        let gpu_model = (resources.gpu_count > 0).then_some(resources.gpu_model);
        Hardware { architecture, gpu_model }
    }
}

/// The settings `image` and `images`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Images {
    default: Option<String>,
    /// Images by shape, GPU model or architecture. A later entry overrides an earlier one.
    entries: Vec<KeyValue>,
}

impl Images {
    /// Overrides these settings with the keys that are set in `section`. The provider's section of
    /// the configuration is applied first, and then a pool's section.
    pub(crate) fn override_from(&mut self, section: &mut Section<'_>) {
        section.describe_next_key(
            "Image with cloud-init and a GPU driver, for pools without --vm-image",
        );
        if let Some(image) = section.optional::<String>("image", "the cloud's name for an image") {
            self.default = (!image.is_empty()).then(|| image.trim().into());
            // `image` in a pool's section overrides the `images` of the provider's section. The
            // `images` of the same section are added below, and override `image`.
            self.entries.clear();
        }
        section.describe_next_key("Images by shape, GPU model or architecture; override `image`");
        for entry in section.list::<KeyValue>("images", IMAGES_MAX, "\"v100=IMAGE\"") {
            let KeyValue(_, image) = &entry;
            if image.is_empty() {
                let fix = "write an image after the =, or remove the entry";
                section.report_invalid("images", &entry.to_string(), "the image is missing", fix);
            }
            self.entries.push(entry);
        }
    }

    /// The VM's image. In order of precedence: the pool's `--vm-image`, the entry of `images` for
    /// the shape, for the GPU model or for the architecture, and finally `image`.
    pub(crate) fn select<'a>(
        &'a self,
        vm: &'a NewVm,
        hardware: &Hardware,
    ) -> Result<&'a str, ProviderError> {
        let find = |matches: &dyn Fn(&str) -> bool| {
            let entry = self.entries.iter().rfind(|KeyValue(key, _)| matches(key));
            entry.map(|KeyValue(_, image)| image.as_str())
        };
        let gpu_model = hardware.gpu_model.as_deref().unwrap_or_default();
        let pool_image = vm.first_boot_inputs.vm_image.as_deref();
        pool_image
            .or_else(|| find(&|key| key.eq_ignore_ascii_case(&vm.offering.shape)))
            .or_else(|| find(&|key| key.eq_ignore_ascii_case(gpu_model)))
            .or_else(|| find(&|key| Architecture::parse(key) == Some(hardware.architecture)))
            .or(self.default.as_deref())
            .ok_or_else(|| missing_setting("image", &vm.pool))
    }
}

/// Reports whether an image suits the shape of `vm`. `image_architecture` is the image's CPU
/// architecture as the cloud spells it, or empty if the cloud reports none.
pub(crate) fn check_image(
    vm: &NewVm,
    hardware: &Hardware,
    image_name: &str,
    image_architecture: &str,
    report: &mut CheckReport,
) {
    let shape = &vm.offering.shape;
    let fix = |key: &str| {
        if vm.first_boot_inputs.vm_image.is_some() {
            "change the pool's --vm-image".into()
        } else {
            format!("set images = [\"{key}=IMAGE\"] in the provider's configuration")
        }
    };
    let architecture = hardware.architecture;
    if Architecture::parse(image_architecture).is_some_and(|found| found != architecture) {
        let architecture_name = architecture.catalog_name();
        let problem = format!(
            "{shape} needs a Linux image for {architecture_name}, which {image_name} is not"
        );
        return report.add_failure("image", format!("{problem}; {}", fix(architecture_name)));
    }
    if let Some(model) = hardware.gpu_model.as_deref() {
        if AMD_MODELS.contains(&model) {
            let problem = format!("{shape} has AMD GPUs, but agents detect only NVIDIA GPUs");
            return report.add_warning("shape", problem);
        }
        if let Some(cause) = gpu_driver_problem(image_name, model) {
            let problem = format!("{image_name} cannot drive the {model} of {shape}");
            return report.add_warning("image", format!("{problem}: {cause}; {}", fix(model)));
        }
    }
    report.add_pass("image", format!("{shape}: {image_name}"));
}

/// The NVIDIA driver of an image.
#[derive(Clone, Copy)]
enum GpuDriver {
    Absent,
    Open,
    Proprietary,
}

/// Infers the GPU driver from the name of an image that a cloud or a distribution publishes.
/// `None` for other images.
fn known_gpu_driver(image_name: &str) -> Option<GpuDriver> {
    let name = image_name.to_lowercase();
    let has_any = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let is_azure_hpc = has_any(&[":ubuntu-hpc:", ":almalinux-hpc:", ":azurelinux-hpc:"]);
    let is_stock = STOCK_IMAGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if (is_azure_hpc && has_any(&["rocm"])) || (is_stock && !has_any(&["gpu", "nvidia"])) {
        Some(GpuDriver::Absent)
    } else if (is_azure_hpc && has_any(&["v100"])) || has_any(&["proprietary nvidia driver"]) {
        Some(GpuDriver::Proprietary)
    } else if is_azure_hpc || has_any(&["oss nvidia driver", "/ubuntu-accelerator-"]) {
        Some(GpuDriver::Open)
    } else {
        None
    }
}

/// Why an image's GPU driver does not work with a GPU model; `None` if no problem is known.
fn gpu_driver_problem(image_name: &str, model: &str) -> Option<&'static str> {
    match known_gpu_driver(image_name)? {
        GpuDriver::Absent => Some("it has no NVIDIA driver"),
        _ if VIRTUAL_GPU_MODELS.contains(&model) => Some("this GPU needs NVIDIA's GRID driver"),
        GpuDriver::Open => PRE_TURING_MODELS
            .contains(&model)
            .then_some("this GPU needs NVIDIA's proprietary driver"),
        GpuDriver::Proprietary => {
            OPEN_MODULE_MODELS.contains(&model).then_some("this GPU needs NVIDIA's open driver")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_images_are_matched_with_gpu_families() {
        let aws_open = "Deep Learning Base OSS Nvidia Driver GPU AMI (Ubuntu 22.04) 20260101";
        let aws_proprietary = "Deep Learning Base Proprietary Nvidia Driver AMI (Amazon Linux 2)";
        let google = "projects/ubuntu-os-accelerator-images/global/images/family/\
                      ubuntu-accelerator-2204-amd64-with-nvidia-580";
        for (image, model, expected_word) in [
            ("microsoft-dsvm:ubuntu-hpc:2204:latest", "h100", None),
            ("microsoft-dsvm:ubuntu-hpc:2204:latest", "v100", Some("proprietary")),
            ("microsoft-dsvm:ubuntu-hpc:2204:latest", "a10", Some("GRID")),
            ("microsoft-dsvm:ubuntu-hpc:2204-v100:latest", "v100", None),
            ("microsoft-dsvm:ubuntu-hpc:2204-rocm:latest", "h100", Some("no NVIDIA driver")),
            ("Canonical:ubuntu-24_04-lts:server:latest", "t4", Some("no NVIDIA driver")),
            (aws_open, "a10g", None),
            (aws_open, "v100", Some("proprietary")),
            (aws_proprietary, "b200", Some("open")),
            ("ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04", "l4", Some("no NVIDIA driver")),
            ("al2023-ami-ecs-gpu-hvm-2023", "l4", None),
            (google, "l4", None),
            (google, "p100", Some("proprietary")),
            ("our-own-image", "a10", None),
        ] {
            match (gpu_driver_problem(image, model), expected_word) {
                (Some(problem), Some(word)) => assert!(problem.contains(word), "{problem}"),
                (problem, _) => assert_eq!(problem, expected_word, "{image} on {model}"),
            }
        }
    }
}
