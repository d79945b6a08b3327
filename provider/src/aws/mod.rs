//! The `aws` driver: EC2 instances in one region.
//!
//! - `settings`, `credentials`: the configuration, keys and signatures
//! - `request`, `response`: what is sent, and what the answers mean
//! - `check`: `yard pool check`
//!
//! EC2 chooses the ID of an instance, so it is found by its tags, and a client token makes its
//! creation idempotent. It is gone when it is `terminated`, or still unknown after `visibility_ms`.

mod check;
mod credentials;
mod request;
mod response;
mod settings;

use crate::check::Report;
use crate::cloud::cache::Cache;
use crate::cloud::http::{Http, Response};
use crate::cloud::settings::{Endpoint, missing};
use crate::cloud::{self, CLUSTER_TAG, MACHINE_TAG, PAGES_MAX};
use crate::config::{Context, DriverSettings};
use crate::driver::{Driver, ListedVm, NewVm, VmKey, VmState};
use crate::error::{invalid, transient};
use credentials::Credentials;
use reqsign_aws_v4::{Credential, RequestSigner};
use request::Form;
use response::{Answer, Image, Instance, InstanceType, Subnet, code};
use settings::Settings;
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{PoolCheck, ProviderError, Resources};
use yard_runtime::config::Section;

pub(crate) fn read(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)?))
}

impl DriverSettings for Settings {
    fn open(&self, _: &Context) -> Result<Arc<dyn Driver>, ProviderError> {
        if let Credentials::Keys { file, profile } = &self.credentials {
            credentials::keys(file, profile)?;
        }
        Ok(Arc::new(Aws {
            settings: self.clone(),
            http: Http::new()?,
            credential: Cache::default(),
        }))
    }

    fn runs_machines_here(&self) -> bool {
        false
    }

    fn notices(&self) -> Option<&'static str> {
        Some("ec2")
    }

    fn pool_tables(&self) -> Option<Vec<&str>> {
        Some(self.vms.names())
    }

    fn metadata_host(&self) -> Option<&str> {
        match &self.credentials {
            Credentials::InstanceRole(endpoint) => Some(endpoint.host()),
            Credentials::Keys { .. } => None,
        }
    }

    fn polling(&self) -> reconcile::Settings {
        self.polling
    }
}

struct Aws {
    settings: Settings,
    http: Http,
    credential: Cache<Credential>,
}

/// A request to an AWS service.
struct Post<'a> {
    endpoint: &'a Endpoint,
    service: &'a str,
    action: &'static str,
    headers: &'a [(&'a str, &'a str)],
    body: String,
}

impl Aws {
    /// Credentials of the configured account. With those of another, every VM would seem gone.
    async fn credential(&self) -> Result<Credential, ProviderError> {
        let fetch = async {
            let fetched = self.settings.credentials.fetch(&self.http).await?;
            let form = Form::of(&[
                ("Filter.1.Name", "owner-id"),
                ("Filter.1.Value.1", &self.settings.account),
            ]);
            let groups = self.call_as(&fetched.0, "DescribeSecurityGroups", form).await?;
            if groups.security_group_info.item.iter().any(|it| it.owner_id == self.settings.account)
            {
                Ok(fetched)
            } else {
                Err(invalid(format!(
                    "the credentials do not belong to account {}, or it has no VPC in {}",
                    self.settings.account, self.settings.region
                )))
            }
        };
        self.credential.get(fetch).await
    }

    async fn post(
        &self,
        credential: &Credential,
        post: Post<'_>,
    ) -> Result<Response, ProviderError> {
        let url = post.endpoint.url("", &[]);
        let signer = RequestSigner::new(post.service, &self.settings.region);
        let headers =
            credentials::sign(&signer, credential, &url, post.headers, &post.body).await?;
        let request =
            self.http.request(reqwest::Method::POST, url).headers(headers).body(post.body);
        self.http.send(post.action, request).await
    }

    async fn call_as(
        &self,
        credential: &Credential,
        action: &'static str,
        form: Form,
    ) -> Result<Answer, ProviderError> {
        let head = format!("Action={action}&Version=2016-11-15");
        let body =
            url::form_urlencoded::Serializer::for_suffix(head, 0).extend_pairs(form.0).finish();
        let headers = &[("content-type", "application/x-www-form-urlencoded; charset=utf-8")];
        let post =
            Post { endpoint: &self.settings.endpoint, service: "ec2", action, headers, body };
        response::parse(action, &self.post(credential, post).await?)
    }

    async fn call(&self, action: &'static str, form: Form) -> Result<Answer, ProviderError> {
        match self.call_as(&self.credential().await?, action, form.clone()).await {
            // The keys may have been rotated.
            Err(error) if matches!(code(&error), "AuthFailure" | "RequestExpired") => {
                self.credential.clear().await;
                self.call_as(&self.credential().await?, action, form).await
            }
            result => result,
        }
    }

    /// The instances that have all of these tags.
    async fn instances(&self, tags: &[(&str, &str)]) -> Result<Vec<Instance>, ProviderError> {
        let mut form = Form::of(&[("MaxResults", "1000")]);
        let mut all = Vec::new();
        for (at, (key, value)) in (1..).zip(tags) {
            form.set(format!("Filter.{at}.Name"), format!("tag:{key}"));
            form.set(format!("Filter.{at}.Value.1"), value);
        }
        for _ in 0..PAGES_MAX {
            let page = self.call("DescribeInstances", form.clone()).await?;
            let found = page.reservation_set.item.into_iter().flat_map(|it| it.instances_set.item);
            all.extend(
                found.filter(|it| tags.iter().all(|(key, value)| it.tag(key) == Some(value))),
            );
            if page.next_token.is_empty() {
                return Ok(all);
            }
            form.set("NextToken", page.next_token);
        }
        Err(transient(format!("DescribeInstances: more than {PAGES_MAX} pages")))
    }

    /// The instances of a machine, terminated ones last. A client token is valid in one zone only,
    /// so there can be two if `subnets` changed between two attempts.
    async fn find(&self, key: &VmKey) -> Result<Vec<Instance>, ProviderError> {
        let mut all = self
            .instances(&[(CLUSTER_TAG, &key.cluster.to_string()), (MACHINE_TAG, &key.name)])
            .await?;
        all.sort_by_key(Instance::is_terminated);
        Ok(all)
    }

    async fn id(&self, key: &VmKey) -> Result<String, ProviderError> {
        let first = self.find(key).await?.into_iter().next();
        first.map(|it| it.instance_id).ok_or_else(|| cloud::no_such_vm(key))
    }

    async fn instance_type(&self, name: &str) -> Result<InstanceType, ProviderError> {
        let mut answer =
            self.call("DescribeInstanceTypes", Form::of(&[("InstanceType.1", name)])).await?;
        answer
            .instance_type_set
            .item
            .pop()
            .ok_or_else(|| invalid(format!("no instance type {name}")))
    }

    async fn image(&self, vm: &NewVm) -> Result<Image, ProviderError> {
        let id = self.settings.vms.of(&vm.pool).common.image(vm)?;
        let mut answer = self.call("DescribeImages", Form::of(&[("ImageId.1", id)])).await?;
        answer
            .images_set
            .item
            .pop()
            .ok_or_else(|| invalid(format!("{} has no image {id}", self.settings.region)))
    }

    /// The first of the pool's subnets in the VM's zone.
    async fn subnet(&self, vm: &NewVm) -> Result<Subnet, ProviderError> {
        let ids = &self.settings.vms.of(&vm.pool).subnets;
        let mut form = Form::default();
        if ids.is_empty() {
            return Err(missing("subnets", &vm.pool));
        }
        form.list("SubnetId", ids);
        let mut all = self.call("DescribeSubnets", form).await?.subnet_set.item;
        all.sort_by_key(|subnet| ids.iter().position(|id| *id == subnet.subnet_id));
        let zones = all.iter().map(|it| &*it.availability_zone).collect::<Vec<_>>().join(", ");
        let zone = vm.key.zone.as_deref().unwrap_or_default();
        let found = all
            .into_iter()
            .find(|it| ["", &it.availability_zone, &it.availability_zone_id].contains(&zone));
        found.ok_or_else(|| invalid(format!("`subnets` has none in zone {zone}, only in {zones}")))
    }
}

#[tonic::async_trait]
impl Driver for Aws {
    fn account(&self) -> String {
        format!("aws:{}/{}", self.settings.account, self.settings.region)
    }

    async fn describe(&self, shape: &str) -> Result<Resources, ProviderError> {
        Ok(self.instance_type(shape).await?.resources())
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        if !self.find(&vm.key).await?.is_empty() {
            return Ok(());
        }
        let (image, subnet, kind) = tokio::try_join!(
            self.image(vm),
            self.subnet(vm),
            self.instance_type(&vm.offering.shape)
        )?;
        let form =
            request::run_instances(vm, self.settings.vms.of(&vm.pool), &image, &subnet, &kind)?;
        match self.call("RunInstances", form).await {
            // An earlier call created it, with the settings of that time.
            Err(error) if code(&error).starts_with("Idempotent") => Ok(()),
            result => result.map(drop),
        }
    }

    async fn get(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        Ok(self.find(key).await?.first().map_or(VmState::NotFound, Instance::state))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        let all = self.instances(&[(CLUSTER_TAG, &cluster.to_string())]).await?;
        let listed = all.iter().filter_map(|it| {
            let zone = Some(it.placement.availability_zone.as_str().into());
            Some(ListedVm { name: it.tag(MACHINE_TAG)?.into(), zone, state: it.state() })
        });
        Ok(listed.collect())
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        for instance in self.find(key).await?.iter().filter(|it| !it.is_terminated()) {
            self.call("TerminateInstances", Form::of(&[("InstanceId.1", &instance.instance_id)]))
                .await?;
        }
        Ok(())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call("RebootInstances", Form::of(&[("InstanceId.1", &self.id(key).await?)]))
            .await
            .map(drop)
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        let id = self.id(key).await?;
        let get = |latest| {
            self.call("GetConsoleOutput", Form::of(&[("InstanceId", &id), ("Latest", latest)]))
        };
        let mut text = match get("true").await {
            // Only Nitro instances have their latest output.
            Err(error) if code(&error) == "UnsupportedOperation" => get("false").await?.output,
            result => result?.output,
        };
        text.retain(|c| !c.is_whitespace());
        let bytes = data_encoding::BASE64.decode(text.as_bytes());
        let bytes =
            bytes.map_err(|error| invalid(format!("the console output is not base64: {error}")))?;
        Ok(String::from_utf8_lossy(&bytes).into())
    }

    async fn check(&self, pool: &PoolCheck, vms: &[NewVm], report: &mut Report) {
        self.check_pool(pool, vms, report).await;
    }
}
