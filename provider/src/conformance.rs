//! `yard provider test`: checks a driver against the provider contract, with one real VM.
//!
//! The VM is tagged with a random cluster id. So the VM joins no cluster, and the test touches no
//! VM of a real cluster.
//!
//! - `vm_report`: the facts that the VM prints on its console, and whether a node could run there

mod vm_report;

use crate::config::Config;
use crate::driver::{Driver, DriverContext, NewVm, VmKey, VmState};
use crate::error::{invalid_request_error, transient_error};
use crate::first_boot::{self, BOOT_MARKER};
use crate::text;
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use vm_report::{Outcome, Requirements, VmReport};
use yard_common::id::ClusterId;
use yard_common::spec::closest_match;
use yard_core::provision::{
    CapacityType, FirstBootInputs, Offering, ProviderError, ProviderFailureKind,
    generate_machine_name,
};
use zeroize::Zeroizing;

/// The first delay between two tries of a step. It doubles after each try.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The longest delay between two tries. Azure's rate limit allows one request per VM at this
/// interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The pool of the VM, unless the options name one.
const DEFAULT_POOL: &str = "yard-test";
/// The most addresses to which the VM tests its outbound access.
const OUTBOUND_TARGETS_MAX: usize = 8;
/// How much of the end of the console output an error quotes.
const CONSOLE_QUOTE_BYTES_MAX: usize = 300;

/// Which VM the test creates, and how it checks that VM.
#[derive(Debug)]
pub struct Options {
    /// The pool whose settings in the configuration apply; `None` for the driver's defaults.
    pub pool: Option<String>,
    /// The VM's machine type.
    pub shape: String,
    /// The VM's zone; `None` for the default zone.
    pub zone: Option<String>,
    /// The VM's image; `None` for the image in the configuration.
    pub image: Option<String>,
    /// Whether to create a spot VM.
    pub is_spot: bool,
    /// Whether to check that the VM boots and runs its first-boot data.
    pub should_check_boot: bool,
    /// Whether GPUs without a working driver fail the test.
    pub should_check_gpus: bool,
    /// The addresses, as `HOST:PORT`, to which the VM must be able to open a TCP connection.
    pub outbound_targets: Vec<String>,
    /// How long each step may take.
    pub step_timeout: Duration,
}

/// Checks that the configuration has settings for the pool, so that a typo does not silently test
/// the defaults.
///
/// # Errors
/// If the configuration has no TOML table for the pool; the message names the fix.
pub fn validate_pool_name(config: &Config, pool: &str) -> Result<(), String> {
    // `None` means that the driver passes pool names to an external program, so any may be valid.
    let Some(pool_names) = config.driver_settings.configured_pool_names() else { return Ok(()) };
    if pool == DEFAULT_POOL || pool_names.contains(&pool) {
        return Ok(());
    }
    let alternatives = match closest_match(pool, pool_names.iter().copied()) {
        Some(similar_name) => format!("write --pool {similar_name}, or "),
        None if pool_names.is_empty() => String::new(),
        None => format!("name one of {}, or ", pool_names.join(", ")),
    };
    Err(format!(
        "--pool {pool} has no effect: the configuration has no table [{}.pools.{pool}]; \
         {alternatives}omit --pool to test the default settings",
        config.driver_name
    ))
}

/// Checks the values of `--outbound`.
///
/// # Errors
/// If a value is not `HOST:PORT`, or there are too many; the message names the fix.
pub fn validate_outbound_targets(targets: &[String]) -> Result<(), String> {
    if targets.len() > OUTBOUND_TARGETS_MAX {
        return Err(format!("too many --outbound addresses; pass at most {OUTBOUND_TARGETS_MAX}"));
    }
    let is_valid = |target: &str| {
        target.rsplit_once(':').is_some_and(|(host, port)| {
            url::Host::parse(host).is_ok() && port.parse::<u16>().is_ok_and(|port| port > 0)
        })
    };
    match targets.iter().find(|target| !is_valid(target)) {
        Some(target) => {
            Err(format!("invalid --outbound {target:?}; write HOST:PORT, such as pypi.org:443"))
        }
        None => Ok(()),
    }
}

/// One run of the test.
pub struct ConformanceTest {
    driver: Arc<dyn Driver>,
    /// A second instance of the driver. It shares no memory with the first, so it simulates a
    /// restart of the provider service.
    restarted_driver: Arc<dyn Driver>,
    vm: NewVm,
    step_timeout: Duration,
    /// How long a new VM may take to appear in the driver's results.
    visibility_delay: Duration,
    /// Prints a line about a step.
    print_progress: fn(&str),
    should_check_boot: bool,
    /// A fake coordinator that never responds. With the `local` driver, the machine's agent
    /// connects to it, which proves that the machine has booted.
    fake_coordinator: TcpListener,
    /// The connection of that agent. It is kept open, because the agent would otherwise exit.
    agent_connection: OnceLock<TcpStream>,
    requirements: Requirements,
}

impl ConformanceTest {
    /// Prepares the test, and creates the driver but no VM.
    /// `print_progress` receives a line for each step.
    ///
    /// # Errors
    /// If the driver's prerequisites are missing.
    pub fn new(
        config: &Config,
        context: &DriverContext,
        options: Options,
        print_progress: fn(&str),
    ) -> Result<ConformanceTest, ProviderError> {
        let listen_error =
            |error| invalid_request_error(format!("cannot listen on loopback: {error}"));
        let listener = TcpListener::bind("127.0.0.1:0").map_err(listen_error)?;
        listener.set_nonblocking(true).map_err(listen_error)?;
        let coordinator_addresses =
            vec![listener.local_addr().map_err(listen_error)?.to_string().into()];
        let name = generate_machine_name("yard-test", rand::random());
        let first_boot_data = first_boot::conformance_user_data(
            &name,
            &config.coordinators,
            &options.outbound_targets,
            &config.first_boot,
        )?;
        let zone = options.zone.map(Into::into);
        let vm = NewVm {
            key: VmKey { cluster: ClusterId::from_u128(rand::random()), name, zone: zone.clone() },
            pool: options.pool.as_deref().unwrap_or(DEFAULT_POOL).into(),
            offering: Offering { shape: options.shape.into(), zone, fallback_capacity_type: None },
            capacity_type: if options.is_spot {
                CapacityType::Spot
            } else {
                CapacityType::Dedicated
            },
            first_boot_inputs: FirstBootInputs {
                coordinator_addresses,
                vm_image: options.image.map(Into::into),
                ..FirstBootInputs::default()
            },
            // A dummy that has the format of a join token.
            token: Zeroizing::new(format!("yard-join-{0:032}.{0:064}.{0:064}", 1)),
            first_boot_data,
        };
        Ok(ConformanceTest {
            driver: config.driver_settings.create_driver(context)?,
            restarted_driver: config.driver_settings.create_driver(context)?,
            vm,
            step_timeout: options.step_timeout,
            visibility_delay: Duration::from_millis(
                config.driver_settings.polling_settings().visibility_delay_ms,
            ),
            print_progress,
            should_check_boot: options.should_check_boot,
            fake_coordinator: listener,
            agent_connection: OnceLock::new(),
            requirements: Requirements::of_program(
                &context.program,
                &config.first_boot,
                options.should_check_gpus,
            ),
        })
    }

    /// The name of the VM.
    #[must_use]
    pub fn vm_name(&self) -> &str {
        &self.vm.key.name
    }

    /// Runs the steps that need no VM.
    ///
    /// # Errors
    /// The error of the first step that fails.
    pub async fn run_preflight(&self) -> Result<(), ProviderError> {
        let driver = &self.driver;
        let key = &self.vm.key;
        self.run_step("the credentials can list VMs", async || self.expect_listed(&[]).await)
            .await?;
        self.run_step("the shape has CPUs and memory", async || {
            let amounts = driver.describe_shape(&self.vm.offering.shape).await?.amounts;
            require(amounts.cpu_milli > 0 && amounts.memory_bytes > 0, &amounts)
        })
        .await?;
        self.run_step("an unknown shape is invalid", async || {
            match driver.describe_shape("no-such-shape").await {
                Err(error) if error.kind == ProviderFailureKind::Invalid => Ok(()),
                Err(other_error) => Err(other_error),
                Ok(unexpected_description) => require(false, &unexpected_description),
            }
        })
        .await?;
        self.run_step("a VM that does not exist is not found, and can be deleted", async || {
            self.expect_absent_and_deletable(key).await
        })
        .await
    }

    /// Runs the steps that create and use the VM. [`ConformanceTest::delete_vm`] must follow, even
    /// after an error.
    ///
    /// # Errors
    /// The error of the first step that fails.
    pub async fn run_vm_steps(&self) -> Result<(), ProviderError> {
        let driver = &self.driver;
        let key = &self.vm.key;
        self.run_step(&format!("create {}", key.name), async || driver.create(&self.vm).await)
            .await?;
        self.run_step("create can be repeated after a restart", async || {
            self.restarted_driver.create(&self.vm).await
        })
        .await?;
        self.run_step("the VM runs", async || self.expect_running().await).await?;
        self.run_step("create can be repeated while it runs", async || {
            driver.create(&self.vm).await
        })
        .await?;
        self.run_step("it is listed exactly once", async || self.expect_listed(&[&key.name]).await)
            .await?;
        self.run_step("another cluster can neither see nor delete it", async || {
            self.expect_absent_and_deletable(&VmKey {
                cluster: ClusterId::from_u128(rand::random()),
                ..key.clone()
            })
            .await?;
            self.expect_running().await
        })
        .await?;
        if self.should_check_boot {
            self.run_step("it boots and runs its first-boot data", async || {
                self.expect_booted().await
            })
            .await?;
            self.check_vm_report().await?;
        } else {
            (self.print_progress)("skipped  it boots and runs its first-boot data");
            (self.print_progress)("skipped  it reports its software, GPUs, disks and network");
        }
        self.run_step("it can be rebooted", async || {
            driver.reboot(key).await?;
            self.expect_running().await
        })
        .await?;
        let boot_log =
            self.run_step("its boot log can be read", async || driver.boot_log(key).await).await?;
        if boot_log.trim().is_empty() {
            (self.print_progress)(
                "warning  the boot log is empty, so it cannot explain a VM that does not join",
            );
        }
        Ok(())
    }

    /// Deletes the VM, and checks that it is gone. Set `may_be_invisible` if the steps that create
    /// the VM did not finish: the cloud may not list the VM yet, so its absence counts only after
    /// the driver's visibility delay.
    ///
    /// # Errors
    /// If the VM may still exist.
    pub async fn delete_vm(&self, may_be_invisible: bool) -> Result<(), ProviderError> {
        let driver = &self.restarted_driver;
        let key = &self.vm.key;
        let delay = if may_be_invisible { self.visibility_delay } else { Duration::ZERO };
        let absence_trusted_at = Instant::now() + delay;
        self.run_step("delete it", async || driver.delete(key).await).await?;
        self.run_step("it is gone", async || {
            let state = driver.get_state(key).await?;
            if exists(&state) && state != VmState::Deleting {
                driver.delete(key).await?;
            }
            require_eventually(!exists(&state) && Instant::now() >= absence_trusted_at, &state)
        })
        .await?;
        self.run_step("delete can be repeated", async || self.driver.delete(key).await).await?;
        self.run_step("it is no longer listed", async || self.expect_listed(&[]).await).await
    }

    /// Checks that the VM is neither found nor listed, and that deleting it succeeds.
    async fn expect_absent_and_deletable(&self, key: &VmKey) -> Result<(), ProviderError> {
        let state_and_listed_vms =
            (self.driver.get_state(key).await?, self.driver.list(key.cluster).await?);
        require(state_and_listed_vms == (VmState::NotFound, Vec::new()), &state_and_listed_vms)?;
        self.driver.delete(key).await
    }

    async fn expect_running(&self) -> Result<(), ProviderError> {
        match self.driver.get_state(&self.vm.key).await? {
            VmState::Failed(error) | VmState::Terminated { error: Some(error), .. } => {
                Err(invalid_request_error(error.message))
            }
            state @ VmState::NotFound => require_eventually(false, &state),
            state => require(state == VmState::Running, &state),
        }
    }

    /// Checks that the VM has booted. Its state does not show that: a cloud reports a VM as running
    /// long before it boots, and even if it never does.
    async fn expect_booted(&self) -> Result<(), ProviderError> {
        self.expect_running().await?;
        // A machine of the `local` driver has no cloud-init and prints no marker, but its agent
        // connects.
        if let Ok((stream, _)) = self.fake_coordinator.accept() {
            self.agent_connection.get_or_init(|| stream);
            return Ok(());
        }
        let console = text::redact_tokens(&self.driver.boot_log(&self.vm.key).await?);
        if console.contains(BOOT_MARKER) || VmReport::find(&console).is_some() {
            return Ok(());
        }
        let console_summary = summarize_console(&console);
        Err(transient_error(format!(
            "the VM has not printed \"{BOOT_MARKER}\", and its console {console_summary}; check \
             that the image has cloud-init and a serial console, or pass --no-boot-check"
        )))
    }

    /// Waits for the VM's report, and prints its findings. Fails if a node could not run on the VM.
    async fn check_vm_report(&self) -> Result<(), ProviderError> {
        let step_name = "it reports its software, GPUs, disks and network";
        if self.agent_connection.get().is_some() {
            (self.print_progress)(&format!(
                "skipped  {step_name}: the driver starts the agent without first-boot data"
            ));
            return Ok(());
        }
        let read_report = async || {
            self.expect_running().await?;
            let console = text::redact_tokens(&self.driver.boot_log(&self.vm.key).await?);
            let report = VmReport::find(&console).ok_or_else(|| {
                transient_error(format!(
                    "the VM has printed no report, and its console {}; check that the image has \
                     systemd and Python 3.6 or later, and that cloud-init finishes",
                    summarize_console(&console)
                ))
            })?;
            Ok((report, self.driver.describe_shape(&self.vm.offering.shape).await?))
        };
        let (report, shape_resources) = self.run_step(step_name, read_report).await?;
        let findings = report.evaluate(&self.requirements, shape_resources.gpu_count);
        findings.iter().for_each(|finding| (self.print_progress)(&finding.to_string()));
        if findings.iter().any(|finding| finding.outcome == Outcome::Failed) {
            return Err(invalid_request_error(
                "this VM would not work as a node; each FAILED line above names the fix",
            ));
        }
        Ok(())
    }

    /// Checks that exactly the `expected_names` are listed. If more than one VM is listed, the step
    /// fails without a retry.
    async fn expect_listed(&self, expected_names: &[&str]) -> Result<(), ProviderError> {
        let listed_vms = self.driver.list(self.vm.key.cluster).await?;
        let names: Vec<&str> =
            listed_vms.iter().filter(|vm| exists(&vm.state)).map(|vm| &*vm.name).collect();
        require(names.len() <= 1, &names)?;
        require_eventually(names == expected_names, &names)
    }

    /// Runs a step and prints its outcome. Until the step's timeout, retries the step after errors
    /// that the provider service would retry.
    async fn run_step<T>(
        &self,
        name: &str,
        try_step: impl AsyncFn() -> Result<T, ProviderError>,
    ) -> Result<T, ProviderError> {
        let mut poll_interval = POLL_INTERVAL_MIN;
        let mut last_error = Box::from("no answer");
        let retry_loop = async {
            loop {
                match try_step().await {
                    Err(ProviderError {
                        kind: ProviderFailureKind::Transient | ProviderFailureKind::Throttled,
                        message,
                    }) => last_error = message,
                    result => return result,
                }
                sleep(poll_interval).await;
                // Report the wait only once per step: when the interval is about to reach its
                // maximum.
                if poll_interval < POLL_INTERVAL_MAX && poll_interval * 2 >= POLL_INTERVAL_MAX {
                    (self.print_progress)(&format!("waiting  {name}: {last_error}"));
                }
                poll_interval = POLL_INTERVAL_MAX.min(poll_interval * 2);
            }
        };
        let result = timeout(self.step_timeout, retry_loop).await;
        let result = result
            .unwrap_or_else(|_| Err(invalid_request_error(format!("timed out: {last_error}"))));
        (self.print_progress)(&format!(
            "{:8} {name}",
            if result.is_ok() { "ok" } else { "FAILED" }
        ));
        result
    }
}

/// Describes the end of the console output, to follow the words "its console".
fn summarize_console(console: &str) -> String {
    match text::tail(console.trim(), CONSOLE_QUOTE_BYTES_MAX) {
        "" => "is empty".into(),
        console_tail => format!("ends with {console_tail:?}"),
    }
}

fn exists(state: &VmState) -> bool {
    !matches!(state, VmState::NotFound | VmState::Terminated { .. })
}

/// Fails the step unless `is_satisfied`. The error quotes the driver's `response`.
fn require(is_satisfied: bool, response: &dyn std::fmt::Debug) -> Result<(), ProviderError> {
    if is_satisfied {
        Ok(())
    } else {
        Err(invalid_request_error(format!("the driver answered {response:?}")))
    }
}

/// Like [`require`], but its error is transient, so the step is retried.
fn require_eventually(
    is_satisfied: bool,
    response: &dyn std::fmt::Debug,
) -> Result<(), ProviderError> {
    require(is_satisfied, response).map_err(|error| transient_error(error.message))
}
