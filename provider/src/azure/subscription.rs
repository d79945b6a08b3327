//! Detects that an Azure subscription is not allowed to use a VM size or spot VMs. Azure refuses
//! such a request with `SkuNotAvailable`, which is also its code for a temporary shortage.

use super::AzureDriver;
use crate::check::CheckReport;
use crate::cloud::JsonExt;
use crate::driver::NewVm;
use crate::error::CloudError;
use serde_json::Value;
use yard_core::provision::{CapacityType, ProviderError, ProviderFailureKind};

/// The offers (Azure's word for types of subscription) without spot VMs: free trials, and student,
/// partner and Visual Studio benefits.
const OFFERS_WITHOUT_SPOT: &[&str] =
    &["FreeTrial", "AzureForStudents", "DreamSpark", "AzurePass", "MPN", "MSDN"];

impl AzureDriver {
    /// Returns a message with the cause and the fix if the subscription's offer has no spot VMs.
    async fn find_spot_problem(&self) -> Result<Option<String>, ProviderError> {
        let path = format!("/subscriptions/{}", self.settings.subscription);
        let url = self.url(&path, "2022-12-01", &[]);
        let subscription = self.api.get("getting the subscription", url).await?;
        // A quota ID has the form `FreeTrial_2014-09-01`.
        let quota_id = subscription["subscriptionPolicies"]["quotaId"].str_or_empty();
        let offer = quota_id.split('_').next().unwrap_or_default();
        Ok(OFFERS_WITHOUT_SPOT.contains(&offer).then(|| {
            format!(
                "subscriptions of the offer {offer} have no spot VMs; upgrade to pay-as-you-go, \
                 or use a pool without --spot"
            )
        }))
    }

    /// Reports a subscription that has no spot VMs.
    pub(super) async fn check_spot_is_offered(&self, report: &mut CheckReport) {
        match self.find_spot_problem().await {
            Ok(None) => {}
            Ok(Some(problem)) => report.add_failure("subscription", problem),
            Err(error) => report.add_warning(
                "subscription",
                format!("not checked whether it has spot VMs: {}", error.message),
            ),
        }
    }

    /// Corrects the error of a create call if its cause is the subscription, not a shortage. The
    /// kind `Quota` makes the pool skip the shape in all zones, and still try its fallback. `size`
    /// is Azure's description of the VM's size.
    pub(super) async fn explain_create_error(
        &self,
        CloudError { code, error }: CloudError,
        vm: &NewVm,
        size: &Value,
    ) -> ProviderError {
        if code != "SkuNotAvailable" {
            return error;
        }
        let explained = |kind, cause: String| ProviderError {
            kind,
            message: format!("{cause} (SkuNotAvailable)").into(),
        };
        if let Some(restriction) = find_restriction(vm, size) {
            let is_regional = restriction["type"] == "Location";
            let kind = if is_regional { ProviderFailureKind::Quota } else { error.kind };
            return explained(kind, describe_restriction(vm, restriction));
        }
        if vm.capacity_type == CapacityType::Spot
            && let Ok(Some(problem)) = self.find_spot_problem().await
        {
            return explained(ProviderFailureKind::Quota, problem);
        }
        error
    }
}

/// The restriction that keeps the subscription from using a size in the VM's region or zone.
pub(super) fn find_restriction<'a>(vm: &NewVm, size: &'a Value) -> Option<&'a Value> {
    size["restrictions"].array_items().find(|restriction| {
        let mut zones = restriction["restrictionInfo"]["zones"].array_items();
        restriction["type"] == "Location"
            || zones.any(|zone| zone.as_str() == vm.key.zone.as_deref())
    })
}

pub(super) fn describe_restriction(vm: &NewVm, restriction: &Value) -> String {
    let place = match &vm.key.zone {
        Some(zone) if restriction["type"] != "Location" => format!("zone {zone}"),
        _ => "this region".into(),
    };
    format!(
        "{} is restricted for this subscription in {place}: {}; upgrade a trial subscription, \
         request access from Azure support, or choose another size or location",
        vm.offering.shape,
        restriction["reasonCode"].str_or_empty()
    )
}
