//! `yard pool check` for images on Azure.

use super::response::{hardware, size_capability};
use super::{AzureDriver, COMPUTE_API_VERSION, request};
use crate::check::CheckReport;
use crate::cloud::JsonExt;
use crate::cloud::image::check_image;
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use serde_json::Value;
use yard_core::provision::ProviderError;

impl AzureDriver {
    /// Fetches the description of an image, which is named by a URN or an ID.
    pub(super) async fn fetch_image(&self, image_name: &str) -> Result<Value, ProviderError> {
        let reference = request::image_reference(image_name)?;
        let region_path = format!("{}/locations/{}", self.compute_path, self.settings.location);
        let [publisher, offer, sku, version] =
            ["publisher", "offer", "sku", "version"].map(|key| reference[key].str_or_empty());
        // An image without a publisher was given as a resource ID or a gallery image ID.
        if publisher.is_empty() {
            let path = if reference["id"].is_string() {
                image_name.into()
            } else {
                format!("{region_path}{image_name}")
            };
            let api_version = if image_name.to_lowercase().contains("galleries/") {
                "2023-07-03"
            } else {
                COMPUTE_API_VERSION
            };
            let url = self.url(path.trim_end_matches("/versions/latest"), api_version, &[]);
            return self.api.get("getting an image", url).await;
        }
        let path = format!(
            "{region_path}/publishers/{publisher}/artifacttypes/vmimage/offers/{offer}/skus/\
             {sku}/versions"
        );
        let versions =
            self.api.get("listing images", self.url(&path, COMPUTE_API_VERSION, &[])).await?;
        let newest_match = versions
            .array_items()
            .map(|listed_version| listed_version["name"].str_or_empty())
            .filter(|name| version == "latest" || *name == version)
            .max_by_key(|name| version_numbers(name));
        let version = newest_match.ok_or_else(|| {
            invalid_request_error(format!(
                "no image {image_name}; list them with: az vm image list --all -p {publisher}"
            ))
        })?;
        let url = self.url(&format!("{path}/{version}"), COMPUTE_API_VERSION, &[]);
        self.api.get("getting an image", url).await
    }
}

fn version_numbers(version: &str) -> Vec<u64> {
    version.split('.').map(|number| number.parse().unwrap_or_default()).collect()
}

/// Reports whether a VM of this size can boot from the image, and use its GPUs.
pub(super) fn check_image_for_size(
    vm: &NewVm,
    size: &Value,
    image_name: &str,
    image: &Value,
    report: &mut CheckReport,
) {
    let properties = &image["properties"];
    let generation = properties["hyperVGeneration"].str_or_empty();
    // A list such as `V1,V2`.
    let size_generations = size_capability(size, "HyperVGenerations").str_or_empty();
    if !size_generations.is_empty() && !size_generations.contains(generation) {
        let shape = &vm.offering.shape;
        let problem = format!("{image_name} is of generation {generation}");
        let requirement = format!("{shape} needs an image of generation {size_generations}");
        return report.add_failure("image", format!("{problem}, but {requirement}"));
    }
    let architecture = properties["architecture"].str_or_empty();
    check_image(vm, &hardware(size), image_name, architecture, report);
}
